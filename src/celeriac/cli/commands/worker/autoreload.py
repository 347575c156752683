"""The part of ``worker --autoreload`` that keeps the main process alive while the app cannot be imported."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from celeriac.cli.failure import CommandError
from celeriac.cli.invocation import Invocation
from celeriac.runtime.restart import restart_process, was_restarted


@contextmanager
def surviving_bad_code(invocation: Invocation, params: dict[str, Any]) -> Iterator[None]:
    """After a reload, report an error in the block, wait for the next change of the source, and restart.

    Errors propagate on the first start, and without ``--autoreload``.
    """
    try:
        yield
    except Exception as exc:
        if not params["autoreload"] or not was_restarted():
            raise
        from celeriac.worker.autoreload import wait_for_change

        if isinstance(exc, CommandError):
            exc.show()
        else:
            traceback.print_exc()
        click.echo("The worker takes no tasks until a source file changes again.", err=True)
        wait_for_change(invocation.workdir, params["loaded_at"], files=_files_of(exc))
        restart_process(runs_exit_handlers=True)


def _files_of(error: BaseException) -> Iterator[str]:
    """Yield the files in the tracebacks of an error and its causes. A module that failed is not in `sys.modules`."""
    link: traceback.TracebackException | None = traceback.TracebackException.from_exception(error)
    while link is not None:
        yield from (frame.filename for frame in link.stack)
        yield getattr(link, "filename", None) or ""
        link = link.__cause__ or link.__context__
