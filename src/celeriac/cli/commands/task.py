"""Show one task: its state, its failure and its timeline."""

from __future__ import annotations

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_FAILED
from celeriac.cli.invocation import Invocation, load_tasks, using_app
from celeriac.cli.output.task import show_task
from celeriac.operations.timeline.reading import MEMBERS_DEFAULT, MEMBERS_MAX

_EPILOG = """
\b
Examples:
  celeriac -A proj task ID
  celeriac -A proj task ID --all --traceback
  celeriac -A proj task ID --json

\b
Exit code: 0 the task was found, 1 nothing is known about it.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task_id", metavar="ID")
@click.option("--all", "wants_all", is_flag=True, help="Print every row, and up to 1,000 members of each call.")
@click.option("--traceback", "wants_traceback", is_flag=True, help="Print the whole traceback of the error too.")
@click.option("--json", "wants_json", is_flag=True, help="Print the task as a JSON object.")
@click.pass_obj
def task(invocation: Invocation, /, task_id: str, wants_all: bool, wants_traceback: bool, wants_json: bool) -> int:
    """Show all that is known about the task ID.

    That is its call, its state, its workflow, its result or what has failed or is being retried, and its timeline: the
    steps, waits and calls of a durable task, or the attempts of any other. Runs that have ended come from the task history.
    """
    with using_app(invocation) as app:
        load_tasks(app)  # for their limits
        operations = app._celeriac.operations
        members_max = MEMBERS_MAX if wants_all else MEMBERS_DEFAULT
        timeline = operations.timelines.read(task_id, fold=not wants_all, members_max=members_max)
        show_task(operations, timeline, wants_json=wants_json, wants_traceback=wants_traceback)

    found = timeline.task
    is_unknown = found.why.kind in {"not_found", "not_searched"} and not found.attempts
    return EXIT_FAILED if is_unknown else 0
