"""Copy or move waiting messages to another broker."""

from __future__ import annotations

from typing import Any

import click

from celeriac.app.migrate import Body, MigrationState, QueuedMessage, migrate_tasks
from celeriac.cli import params as cli_params
from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output.text import counted

_EPILOG = """
\b
Examples:
  celeriac -A proj migrate redis://old redis://new          copy the app's queues
  celeriac -A proj migrate -a amqp://old redis://new        move them
  celeriac -A proj migrate -a -Q mail:outbox URL URL        move one queue to another name

Without -a, the messages also stay in the source, and run twice if workers consume from both.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("source")
@click.argument("destination")
@click.option("-a", "--ack-messages", is_flag=True, help="Remove each message from the source once it is copied.")
@click.option("-Q", "--queues", metavar="A,OLD:NEW", help="Queues to migrate. [default: all configured queues]")
@click.option("-T", "--tasks", type=cli_params.NAMES, metavar="A,B", help="Migrate only the tasks with these names.")
@click.option("-n", "--limit", type=click.IntRange(min=0), metavar="N", help="Stop after this many messages.")
@click.option(
    "-t",
    "--timeout",
    type=click.FloatRange(min=0),
    default=1.0,
    metavar="SECONDS",
    help="Stop after this long without a message. [default: 1]",
)
@click.option("-F", "--forever", is_flag=True, help="Keep migrating new messages until interrupted.")
@click.pass_obj
def migrate(invocation: Invocation, /, source: str, destination: str, **params: Any) -> int:
    """Copy or move the waiting messages from the broker at the URL SOURCE to the one at DESTINATION."""
    app = load_app(invocation)
    try:
        state = migrate_tasks(source, destination, app=app, callback=None if invocation.quiet else _show, **params)
    except ValueError as exc:
        raise CommandError(f"Cannot migrate: {exc}.", "See `celeriac migrate --help`.", EXIT_USAGE) from exc
    is_move = params["ack_messages"]
    click.echo(f"{'Moved' if is_move else 'Copied'} {counted(state.count, 'message')}.")
    if is_move and state.delayed:
        text = f"Delayed messages left in the source: {state.delayed:,}. Add -F to move each one when it is due."
        click.echo(text, err=True)
    return 0


def _show(state: MigrationState, body: Body, _message: QueuedMessage) -> None:
    click.echo(f"Migrating task {state.count}/{state.strtotal}: {body['task']}[{body['id']}]")
