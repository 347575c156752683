"""Delete waiting messages from the queues."""

from __future__ import annotations

from typing import Any

import click

from celeriac.cli import params as cli_params
from celeriac.cli.admin import open_operations
from celeriac.cli.command import CliCommand
from celeriac.cli.confirm import confirm
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output.text import counted

_EPILOG = """
\b
Examples:
  celeriac -A proj purge            ask for confirmation
  celeriac -A proj purge -f         skip the confirmation
  celeriac -A proj purge -Q mail

Running tasks and dead letters are not deleted (see `celeriac failures delete`). A durable task that waits ends without
its clean-up.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.option("-f", "--force", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "-Q", "--queues", type=cli_params.NAMES, metavar="A,B", help="Queues to purge. [default: all configured queues]"
)
@click.option("-X", "--exclude-queues", type=cli_params.NAMES, metavar="A,B", help="Queues to skip.")
@click.pass_obj
def purge(invocation: Invocation, /, **params: Any) -> int:
    """Delete all ready and delayed messages from the queues. This cannot be undone."""
    app = load_app(invocation)
    chosen = {name: params[name] for name in ("queues", "exclude_queues") if params[name]}
    names = app.worker_config(**chosen).queues  # those that a worker with these options would consume from
    queues = open_operations(app).queues
    waiting = {depth.queue: depth.waiting for depth in queues.list()}
    if not params["force"]:
        total = sum(waiting.get(name, 0) for name in names)
        confirm(f"Permanently delete {counted(total, 'message')} from {', '.join(names)}?", "-f")
    count = sum(queues.purge(name) for name in names)
    click.echo(f"Deleted {counted(count, 'message')} from {', '.join(names)}.")
    _report_skipped({name: number for name, number in waiting.items() if number and name not in names}, params)
    return 0


def _report_skipped(others: dict[str, int], params: dict[str, Any]) -> None:
    """Report non-empty queues that were skipped because the app does not configure them."""
    if others and not params["queues"] and not params["exclude_queues"]:
        click.echo(
            f"Skipped queues that the app does not configure: {', '.join(others)}. Purge them with -Q.", err=True
        )
