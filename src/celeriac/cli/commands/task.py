"""Show one task: its times, attempts and log lines."""

from __future__ import annotations

from contextlib import closing

import click

from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_FAILED
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, load_tasks
from celeriac.cli.output import as_data
from celeriac.cli.output.task import echo_lines, suggest_stack, suggest_workflow, task_lines, task_to_dict

_EPILOG = """
\b
Examples:
  celeriac -A proj task ID
  celeriac -A proj task ID --json

\b
Exit code: 0 the task was found, 1 nothing is known about it.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task_id", metavar="ID")
@click.option("--json", "wants_json", is_flag=True, help="Print the task as a JSON object.")
@click.pass_obj
def task(invocation: Invocation, /, task_id: str, wants_json: bool) -> int:
    """Show all that is known about the task ID.

    That is its call, its state and its result, and for each attempt the times, the process and the last log lines.
    Attempts that have ended come from the task history.
    """
    with closing(load_app(invocation)) as app, cwd_in_path():
        load_tasks(app)  # for their limits
        found = app._celeriac.operations.tasks.describe(task_id)
    if wants_json:
        click.echo(as_data.dump(task_to_dict(found)))
    else:
        echo_lines(task_lines(found))
        if found.running is not None:
            suggest_stack(task_id)
        elif found.why.failed_id not in {None, task_id}:
            suggest_workflow(task_id)
        elif found.why.kind == "finished" and not found.attempts:
            hint = "No attempt is recorded. Except on SQLite, start workers with --task-history to record them."
            click.echo(hint, err=True)
    return EXIT_FAILED if found.why.kind in {"not_found", "not_searched"} and not found.attempts else 0
