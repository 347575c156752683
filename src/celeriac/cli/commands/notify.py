"""Send an event to a durable task."""

from __future__ import annotations

from typing import Any

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_FAILED
from celeriac.cli.invocation import Invocation, load_tasks, notice, using_app
from celeriac.cli.output import as_data
from celeriac.cli.params import NAME, JsonType

_EPILOG = """
\b
Examples:
  celeriac -A proj notify ID approval '{"by": "ann"}'
  celeriac -A proj notify ID paid --key payment-4711    safe to repeat

\b
Exit code: 0 the task has the event; 1 it is unknown or over, or an event with this name and key was sent before;
2 the value does not fit the type that the task waits for.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task_id", metavar="ID")
@click.argument("name", type=NAME)
@click.argument("value", metavar="[JSON]", required=False, type=JsonType(object, '\'"yes"\' or \'{"by": "ann"}\''))
@click.option("--key", metavar="KEY", help="Do not send the event if one with this name and key was sent before.")
@click.option("--force", is_flag=True, help="Also send a value that does not fit the type that the task waits for.")
@click.option("--json", "wants_json", is_flag=True, help="Print a JSON object.")
@click.pass_obj
def notify(
    invocation: Invocation, /, task_id: str, name: str, value: Any, key: str | None, force: bool, wants_json: bool
) -> int:
    """Send the event NAME to the durable task ID, which receives the value from wait_for.

    The task keeps each event until a wait reads it, so without --key a second command sends a second event.
    """
    with using_app(invocation) as app:
        load_tasks(app)  # to know which are durable
        warning = app._celeriac.operations.tasks.event_warning(task_id, name, value)
        is_accepted = app._celeriac.operations.tasks.notify(task_id, name, value, key=key, force=force)

    if wants_json:
        click.echo(as_data.dump({"id": task_id, "name": name, "accepted": is_accepted}))
    elif is_accepted:
        click.echo(f"Sent the event {name!r}.")
    elif key is None:
        click.echo("Not sent: the task is over.")
    else:
        click.echo(f"Not sent: the event {name!r} with the key {key!r} was sent before, or the task is over.")

    if is_accepted and warning:
        notice(invocation, warning)
    return 0 if is_accepted else EXIT_FAILED
