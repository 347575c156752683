"""Send an event to a durable task."""

from __future__ import annotations

from typing import Any

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_FAILED
from celeriac.cli.invocation import Invocation, load_tasks, notice, using_app
from celeriac.cli.output import as_data
from celeriac.cli.params import DURATION, NAME, JsonType
from celeriac.operations.tasks.event_checks import TYPED_EVENT_WAIT_S

_EPILOG = """
\b
Examples:
  celeriac -A proj notify ID approval '{"by": "ann"}'
  celeriac -A proj notify ID paid --key payment-4711    safe to repeat

\b
Exit code: 0 the task has taken the event, or it is stored for the task; 1 the task is unknown, is over or ends without
the event, or an event with this name and key was sent before; 2 the value does not fit, the task has refused it, or
the value is not stored because the task has yet to read another one with this key.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task_id", metavar="ID")
@click.argument("name", type=NAME)
@click.argument("value", metavar="[JSON]", required=False, type=JsonType(object, '\'"yes"\' or \'{"by": "ann"}\''))
@click.option("--key", metavar="KEY", help="Do not send the event if one with this name and key was sent before.")
@click.option(
    "--force",
    is_flag=True,
    help="Also send a value that does not fit the type that the task waits for, or has a field that this type lacks.",
)
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=TYPED_EVENT_WAIT_S,
    metavar="SECONDS",
    help=f"Wait this long for the task to take or to refuse the event. The default is {TYPED_EVENT_WAIT_S:g}.",
)
@click.option("--json", "wants_json", is_flag=True, help="Print a JSON object.")
@click.pass_obj
def notify(
    invocation: Invocation,
    /,
    task_id: str,
    name: str,
    value: Any,
    key: str | None,
    force: bool,
    wait_s: float,
    wants_json: bool,
) -> int:
    """Send the event NAME to the durable task ID, which receives the value from wait_for.

    The task keeps each event until a wait reads it, so without --key a second command sends a second event. If the task
    refuses the value, the command shows its reason, and a corrected value may have the same key.
    """
    with using_app(invocation) as app:
        load_tasks(app)  # to know which are durable
        tasks = app._celeriac.operations.tasks
        outcome = tasks.send_typed_event(task_id, name, value, key=key, force=force, wait_s=wait_s)

    if wants_json:
        click.echo(
            as_data.dump({"id": task_id, "name": name, "accepted": outcome.is_accepted, "status": outcome.status})
        )
    elif outcome.status == "taken":
        click.echo(f"The task has taken the event {name!r}.")
    elif outcome.status == "stored":
        click.echo(f"The event {name!r} is stored, and the task has not taken it yet.")
    elif outcome.status == "dropped":
        click.echo(f"Not taken: the task has ended without the event {name!r}, or another one has taken its place.")
    elif key is None:
        click.echo("Not sent: the task is over.")
    else:
        click.echo(f"Not sent: the event {name!r} with the key {key!r} was sent before, or the task is over.")

    if outcome.warning:
        notice(invocation, outcome.warning)
    return 0 if outcome.is_accepted else EXIT_FAILED
