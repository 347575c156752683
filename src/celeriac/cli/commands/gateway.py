"""Serve an HTTP interface for calling tasks."""

from __future__ import annotations

from collections.abc import Sequence

import click

from celeriac.cli import params as cli_params
from celeriac.cli.command import OverridableCommand
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, load_tasks
from celeriac.cli.serving import ServerOptions, read_access, server_options
from celeriac.web.security import serve

_EPILOG = """
\b
Examples:
  celeriac -A proj gateway --expose proj.add,proj.mul
  curl 'localhost:8008/tasks/proj.add?wait=10' -d '{"args": [2, 3]}'
  CELERY_GATEWAY_TOKEN=... celeriac -A proj gateway --expose 'proj.*' --host 0.0.0.0 --allow-host tasks.internal

The gateway describes its endpoints at /openapi.json.
"""


@click.command(cls=OverridableCommand, epilog=_EPILOG)
@click.option(
    "--expose",
    type=cli_params.NAMES,
    multiple=True,
    metavar="A,B",
    help="Tasks that clients may call, as names or patterns such as 'proj.*'.",
)
@click.option("--tracebacks", is_flag=True, help="Include the traceback in the result of a failed task.")
@click.option(
    "--key-ttl",
    type=click.IntRange(min=1),
    default=86400,
    show_default=True,
    metavar="SECONDS",
    help="How long an Idempotency-Key is remembered.",
)
@server_options(8008)
@click.pass_obj
def gateway(
    invocation: Invocation, /, expose: Sequence[Sequence[str]], tracebacks: bool, key_ttl: int, server: ServerOptions
) -> int:
    """Serve an HTTP and JSON interface for calling tasks, reading results and cancelling tasks."""
    access = read_access(server)
    patterns = [name for names in expose for name in names]
    if not patterns and not access.read_only:
        raise CommandError("No task is exposed.", "Name the tasks that clients may call with --expose.", EXIT_USAGE)

    from celeriac.web.gateway import exposed_tasks, gateway_app  # imports Starlette

    app = load_app(invocation)
    with cwd_in_path():
        load_tasks(app)  # first, to report an import error with a hint
        names = list(exposed_tasks(app, patterns))

        def announce(url: str) -> None:
            if not invocation.quiet:
                click.echo(f"Gateway at {url} for: {', '.join(names) or 'results only'}", err=True)

        asgi_app = gateway_app(app, names, access=access, tracebacks=tracebacks, key_ttl_s=key_ttl)
        serve(asgi_app, server.host, server.port, access=access, on_listening=announce)
    return 0
