"""List the durable tasks that have not finished."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing

import click
import msgspec

from celeriac._core.model.states import REVOKED, SUSPENDED
from celeriac.cli.bulk import warn_of_unreadable
from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_CONFIG, CommandError
from celeriac.cli.filters import match_option
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output import as_data
from celeriac.cli.output.text import one_line
from celeriac.operations import DurableTask
from celeriac.operations.state_words import QUEUED, RUNNING, state_word

_STATES = {"waiting": SUSPENDED, "ready": QUEUED, "running": RUNNING}
"""The state to show for each value of `DurableTask.state`.

The words differ: a task that is ``waiting`` there is shown as "suspended", and one that is ``ready`` as "waiting".
"""
_EPILOG = """
\b
Examples:
  celeriac -A proj durable
  celeriac -A proj durable --task proj.fulfil --awaits approved
  celeriac -A proj durable -n 0 --json

\b
suspended  sleeps, or waits for an event, a call, a limit or a retry
waiting    could continue now, and waits for a worker
running    is run by a worker

`celeriac task ID` shows the steps of a task, and `celeriac notify` sends it an event.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.option("--task", metavar="NAME", help="Only this task.")
@click.option("--awaits", metavar="NAME", help="Only those that wait for this event, or in this step.")
@match_option(help="Only suspended ones with all these words, or argument=value.")
@click.option(
    "-n",
    "--limit",
    metavar="N",
    type=click.IntRange(min=0),
    default=50,
    show_default=True,
    help="Maximum number; 0 for all.",
)
@click.option("--cursor", metavar="CURSOR", help="Continue after an earlier page.")
@click.option("--json", "wants_json", is_flag=True, help="Print JSON.")
@click.pass_obj
def durable(
    invocation: Invocation,
    /,
    task: str | None,
    awaits: str | None,
    search: str | None,
    limit: int,
    cursor: str | None,
    wants_json: bool,
) -> int:
    """List the unfinished durable tasks and what they wait for, the oldest first."""
    with closing(load_app(invocation)) as app, cwd_in_path():
        operations = app._celeriac.operations.durable
        try:
            if search is None:
                page = operations.list(task=task, awaits=awaits, limit=limit or None, cursor=cursor)
            else:
                page = operations.suspended(search=search, task=task, awaits=awaits, limit=limit or None, cursor=cursor)
        except NotImplementedError as exc:
            raise CommandError(str(exc), exit_code=EXIT_CONFIG) from exc
    warn_of_unreadable(page.unreadable)

    if wants_json:
        click.echo(as_data.dump(msgspec.to_builtins(page)))
        return 0

    if page.tasks:
        _show_tasks(invocation, page.tasks)
    elif page.cursor is None:
        is_filtered = any((task, awaits, search, cursor))
        click.echo("No unfinished durable task matches." if is_filtered else "No unfinished durable tasks.")

    if page.cursor is not None:
        click.echo(f"For the next page, add: --cursor {page.cursor}", err=True)
    return 0


def _show_tasks(invocation: Invocation, tasks: Sequence[DurableTask]) -> None:
    from rich.text import Text

    from celeriac.cli.output.tables import format_duration, make_display, table

    now = time.time()
    rows = table(
        ("id", False), ("task", False), ("state", False), ("waits for", False), ("since", True), ("until", True)
    )
    for each in tasks:
        wait = each.wait
        state = state_word(_STATES[each.state])
        rows.add_row(
            Text(one_line(each.id), no_wrap=True),
            Text(one_line(each.task)),
            f"{state}, {state_word(REVOKED)}" if each.is_revoked else state,
            Text("-" if wait is None else one_line(wait.text)),
            "-" if wait is None else f"{format_duration(max(0, now - wait.since_at))} ago",
            "-" if wait is None or wait.until_at is None else f"in {format_duration(max(0, wait.until_at - now))}",
        )

    make_display(invocation, now).console.print(rows)
