"""Serve the web console."""

from __future__ import annotations

import logging
from contextlib import closing
from typing import Any

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, load_tasks
from celeriac.cli.serving import read_access, server_options
from celeriac.web.security import serve

_EPILOG = """
\b
Examples:
  celeriac -A proj console
  celeriac -A proj console --read-only
  CELERY_CONSOLE_TOKEN=... celeriac -A proj console --host 0.0.0.0 --allow-host tasks.internal

The charts and the list of tasks need the task history: on SQLite it is on, elsewhere start workers with --task-history.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@server_options(5555)
@click.pass_obj
def console(invocation: Invocation, /, **params: Any) -> int:
    """Serve the web console: tasks, queues, workers, schedules and dead letters."""
    access = read_access(params)
    from celeriac.console import console_app  # imports Starlette

    def announce(url: str) -> None:
        if not invocation.quiet:
            click.echo(f"Console at {url}", err=True)

    with closing(load_app(invocation)) as app, cwd_in_path():
        load_tasks(app)  # first, to report an import error with a hint
        _print_actions(invocation)
        serve(console_app(app, access=access), params["host"], params["port"], access=access, on_listening=announce)
    return 0


def _print_actions(invocation: Invocation) -> None:
    """Log each action to standard error, unless the app has set up logging itself."""
    log = logging.getLogger("celeriac.console")
    if invocation.quiet:
        return
    log.setLevel(log.level or logging.INFO)
    if not log.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("[%(asctime)s] %(message)s"))
        log.addHandler(handler)
