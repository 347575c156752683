"""Serve the web console."""

from __future__ import annotations

import logging
import pkgutil
import secrets
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from celeriac.cli.command import OverridableCommand
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.invocation import Invocation, load_tasks, using_app
from celeriac.cli.serving import ServerOptions, read_access, server_options
from celeriac.web.security import is_loopback, serve

_EPILOG = """
\b
Examples:
  celeriac -A proj console
  celeriac -A proj console --read-only
  CELERY_CONSOLE_TOKEN=... celeriac -A proj console --host 0.0.0.0 --allow-host tasks.internal
  celeriac -A proj console --user-header X-Forwarded-User --trusted-proxy 127.0.0.1 --authorize proj.access:role

The charts and the list of tasks need the task history: on SQLite it is on, elsewhere start workers with --task-history.
"""


@click.command(cls=OverridableCommand, epilog=_EPILOG)
@server_options(5555)
@click.option("--user-header", metavar="NAME", help="Header in which a proxy names the user who has logged in.")
@click.option(
    "--trusted-proxy",
    metavar="ADDRESS",
    multiple=True,
    help="IP address or network of a proxy that may send --user-header. May be repeated.",
)
@click.option(
    "--authorize",
    metavar="MODULE:FUNCTION",
    help="Function of a user and an action that returns 'none', 'read' or 'write'.",
)
@click.option("--metrics-token", metavar="SECRET", help="Secret that opens only /metrics, for Prometheus.")
@click.pass_obj
def console(
    invocation: Invocation,
    /,
    server: ServerOptions,
    user_header: str | None,
    trusted_proxy: Sequence[str],
    authorize: str | None,
    metrics_token: str | None,
) -> int:
    """Serve the web console: tasks, queues, workers, schedules and dead letters."""
    access = read_access(server, user_header=user_header, trusted_proxies=trusted_proxy, metrics_token=metrics_token)
    if access.metrics_token and not (access.token or access.user_header or is_loopback(server.host)):
        access = replace(access, token=secrets.token_urlsafe())  # only for scraping: nobody can open the pages

    from celeriac.console import console_app  # imports Starlette

    def announce(url: str) -> None:
        if not invocation.quiet:
            click.echo(f"Console at {url}", err=True)

    with using_app(invocation) as app:
        load_tasks(app)  # first, to report an import error with a hint
        _print_actions(invocation)
        asgi_app = console_app(app, access=access, authorize=_import_authorize(authorize))
        serve(asgi_app, server.host, server.port, access=access, on_listening=announce)
    return 0


def _import_authorize(name: str | None) -> Any:
    if name is None:
        return None
    advice = "Name a function as MODULE:FUNCTION, such as proj.access:role."
    try:
        found = pkgutil.resolve_name(name)
    except (ImportError, AttributeError, ValueError) as exc:
        raise CommandError(f"--authorize {name} cannot be imported: {exc}", advice, EXIT_USAGE) from exc
    if found is None:  # which would let everyone write
        raise CommandError(f"--authorize {name} is None.", advice, EXIT_USAGE)
    return found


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
