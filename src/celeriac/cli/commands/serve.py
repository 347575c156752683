"""Serve a SQLite store to other machines."""

from __future__ import annotations

import logging
from pathlib import Path

import click

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.system.processes import raise_descriptor_limit
from celeriac._core.system.signals import Signals, set_handler
from celeriac.adapters.registry import open_server
from celeriac.cli.command import DeferredRun, OverridableCommand
from celeriac.cli.failure import EXIT_CONFIG, EXIT_UNAVAILABLE, CommandError

_EPILOG = """
\b
Examples:
  celeriac serve zeromq://                           this machine only, on port 5555
  celeriac serve zeromq://:PASSWORD@0.0.0.0:5555     all machines that have the password
  celeriac serve -d /var/lib/tasks pyro://localhost/shop

Clients and workers use the same URL, with the server's host, as broker_url.
Set CELERY_SERVE_URL instead of URL to keep the password out of the process list.
"""


@click.command(cls=OverridableCommand, epilog=_EPILOG)
@click.argument("url", envvar="CELERY_SERVE_URL")
@click.option(
    "-d",
    "--directory",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    default=".",
    metavar="DIR",
    help="Keep the store NAME in DIR/NAME.db. NAME is the URL's path, or celeriac. [default: .]",
)
@click.option("--any-name", is_flag=True, help="Serve every NAME that a client asks for.")
def serve(url: str, directory: Path, any_name: bool) -> DeferredRun:
    """Serve queues and results from a SQLite file at a zeromq:// or pyro:// URL."""
    logging.basicConfig(format="[%(asctime)s: %(levelname)s] %(message)s")
    raise_descriptor_limit()  # each client needs several

    try:
        server = open_server(url, directory, any_name)
    except ImproperlyConfigured as exc:
        raise CommandError(f"Cannot serve: {exc}", "See `celeriac serve --help`.", EXIT_CONFIG) from exc
    except OSError as exc:
        hint = "Use an address of this machine and a free port."
        raise CommandError(f"Cannot listen at {mask_url(url)}: {exc}", hint, EXIT_UNAVAILABLE) from exc

    def run() -> int:
        received: list[int] = []
        for number in (Signals.SIGTERM, Signals.SIGINT):
            set_handler(number, lambda number, _: received.append(number))

        file = directory.absolute() / f"{'*' if any_name else server.address.store}.db"
        click.echo(f"Serving {file} at {server.address.location}.")
        server.run(lambda: not received)
        return 0

    return DeferredRun(run)
