"""The command-line interface: ``celeriac -A proj worker`` or ``python -m celeriac``.

`commands/` has one module or package for each command, and the other modules are shared by the commands. Read
`program.py` first, which has the *global options*: those, such as ``-A``, that come before the name of the command.
Imports are lazy: ``--help`` loads no app, and a command never loads the dependencies of another command.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

PROGRAM = "celeriac"
_NEED_NO_APP = frozenset({"--help", "-h", "--version"})
"""A command line with no other words runs no command."""


def main(argv: Sequence[str] | None = None, *, prog_name: str = PROGRAM, app: Celeriac | None = None) -> int:
    """Run the command line and return its exit code.

    Args:
        argv: The arguments after the program name. Defaults to ``sys.argv[1:]``.
        prog_name: The program name shown in usage and error messages.
        app: An app to use instead of ``-A``, for programs that start their own worker.
    """
    from celeriac._core.system.interpreter import lasting_imports
    from celeriac._core.system.terminal import prepare_streams
    from celeriac.cli.streams import open_missing_streams

    # This must come first: a file or socket opened earlier would get the descriptor of a missing stream.
    open_missing_streams()
    prepare_streams()

    words = sys.argv[1:] if argv is None else argv
    # These modules stay until the process exits. Scanning them in every garbage collection, above all in those at
    # exit, would take a quarter of a short command's time.
    with lasting_imports() if argv is None and app is None else nullcontext():
        if not _NEED_NO_APP.issuperset(words):
            importlib.import_module("celeriac.app.exports")  # before the patch, as in a program that applies it itself
        _patch_for_pool(words)
        from celeriac.cli.program import run

    return run(argv, prog_name=prog_name, app=app)


def _patch_for_pool(argv: Sequence[str]) -> None:
    """Patch for gevent or eventlet before the app is imported, which the parsing of the options may already do."""
    if "worker" in argv:
        from celeriac._core.model.errors import ImproperlyConfigured
        from celeriac._core.runtime.patching import maybe_patch_concurrency

        with suppress(ImproperlyConfigured):  # the worker command reports a missing library
            maybe_patch_concurrency(argv)
