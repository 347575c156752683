"""The command-line interface: ``celeriac -A proj worker`` or ``python -m celeriac``.

`commands/` has one module or package for each command, and the other modules are shared by the commands. Read
`program.py` first, which has the *global options*: those, such as ``-A``, that come before the name of the command.
Imports are lazy: ``--help`` loads no app, and a command never loads the dependencies of another command.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

PROGRAM = "celeriac"


def main(argv: Sequence[str] | None = None, *, prog_name: str = PROGRAM, app: Celeriac | None = None) -> int:
    """Run the command line and return its exit code.

    Args:
        argv: The arguments after the program name. Defaults to ``sys.argv[1:]``.
        prog_name: The program name shown in usage and error messages.
        app: An app to use instead of ``-A``, for programs that start their own worker.
    """
    from celeriac._core.system.interpreter import freeze_objects
    from celeriac._core.system.terminal import prepare_streams
    from celeriac.cli.streams import open_missing_streams

    # This must come first: a file or socket opened earlier would get the descriptor of a missing stream.
    open_missing_streams()
    prepare_streams()

    _patch_for_pool(sys.argv[1:] if argv is None else argv)
    from celeriac.cli.program import run

    if argv is None and app is None:
        # The modules loaded so far stay until the process exits. Scanning them in every garbage collection, above all
        # in those at exit, would take a quarter of a short command's time.
        freeze_objects()
    return run(argv, prog_name=prog_name, app=app)


def _patch_for_pool(argv: Sequence[str]) -> None:
    """Patch for gevent or eventlet before anything else is imported. Parsing the options may already import the app."""
    if "worker" in argv:
        from celeriac._core.model.errors import ImproperlyConfigured
        from celeriac._core.runtime.patching import maybe_patch_concurrency

        with suppress(ImproperlyConfigured):  # the worker command reports a missing library
            maybe_patch_concurrency(argv)
