"""List open and failed workflows, or show one."""

from __future__ import annotations

import time
from contextlib import closing
from functools import partial

import click
import msgspec

from celeriac._core.model.advice.shell import quote
from celeriac._core.model.states import PENDING
from celeriac._core.monitoring.history.workflows import WorkflowState
from celeriac.cli.admin import paging_options, print_history_hint, print_next_page, read_pages
from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, suggest_command
from celeriac.cli.output import as_data
from celeriac.cli.output.text import counted, one_line
from celeriac.operations import FailedStep, WorkflowGraph, WorkflowPage
from celeriac.operations.state_words import count_states, state_word

_EPILOG = """
\b
Examples:
  celeriac -A proj workflows
  celeriac -A proj workflows --state failed --json
  celeriac -A proj workflows --state open --before 1h    started over an hour ago
  celeriac -A proj workflows ID

\b
Exit code: 0, or 1 if nothing is known about ID.
"""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task_id", metavar="[ID]", required=False)
@click.option("--state", type=click.Choice(["open", "failed"]), help="List only these.")
@paging_options("List those that started before this time.")
@click.option("--dismiss", is_flag=True, help="Remove the workflow ID from the list. Its failures stay.")
@click.option("--json", "wants_json", is_flag=True, help="Print JSON.")
@click.pass_obj
def workflows(
    invocation: Invocation,
    /,
    task_id: str | None,
    state: WorkflowState | None,
    before_at: float | None,
    limit: int,
    dismiss: bool,
    wants_json: bool,
) -> int:
    """List open and failed workflows, the newest first. The list needs the task history.

    With the ID that sending a workflow returned, or that of any of its tasks, show its steps and those that have failed.
    """
    if task_id is None:
        if dismiss:
            raise CommandError("--dismiss needs an id.", "Pass the id of a listed workflow.", EXIT_USAGE)
        _list_workflows(invocation, state, before_at, limit, wants_json=wants_json)
    elif state or before_at is not None:
        raise CommandError(
            "An id and filters cannot be combined.", "Pass either an id, or --state and --before.", EXIT_USAGE
        )
    elif dismiss:
        _dismiss_workflow(invocation, task_id, wants_json=wants_json)
    else:
        _show_workflow(invocation, task_id, wants_json=wants_json)
    return 0


def _list_workflows(
    invocation: Invocation, state: WorkflowState | None, before_at: float | None, limit: int, *, wants_json: bool
) -> None:
    with closing(load_app(invocation)) as app, cwd_in_path():
        read = partial(app._celeriac.operations.workflows.list, state)
        pages = read_pages(lambda size, at: read(limit=size, before_at=at), limit, before_at)
    listed = [each for page in pages for each in page.workflows]
    found = WorkflowPage(listed, pages[-1].next_before_at, pages[0].has_history)
    if wants_json:
        click.echo(as_data.dump(msgspec.to_builtins(found)))
    if not found.has_history:
        print_history_hint()
    if not wants_json:
        _show_list(invocation, found, state)


def _dismiss_workflow(invocation: Invocation, task_id: str, *, wants_json: bool) -> None:
    with closing(load_app(invocation)) as app, cwd_in_path():
        app._celeriac.operations.workflows.dismiss(task_id)
        click.echo(as_data.dump({"dismissed": task_id}) if wants_json else f"Dismissed {task_id}.")


def _show_workflow(invocation: Invocation, task_id: str, *, wants_json: bool) -> None:
    with closing(load_app(invocation)) as app, cwd_in_path():
        found = app._celeriac.operations.workflows.graph(task_id)
    if wants_json:
        click.echo(as_data.dump(msgspec.to_builtins(found)))
    if not found.has_history:
        print_history_hint()
    # An unknown id gives a graph of one pending task without a name. `states` counts the tasks by state.
    if found.states == {PENDING: 1} and not found.name:
        raise CommandError(
            f"No workflow was found for {task_id}.", f"`{suggest_command('why ID')}` searches more of the queues."
        )
    if not wants_json:
        _show_graph(invocation, found)


def _show_list(invocation: Invocation, page: WorkflowPage, state: str | None) -> None:
    from celeriac.cli.output.tables import format_duration

    now = time.time()
    for each in page.workflows:
        progress = f"{each.succeeded:,}{f' of {each.total:,}' if each.total else ''} succeeded"
        ages = f"started {format_duration(now - each.started_at)} ago, changed {format_duration(now - each.updated_at)} ago"
        click.echo(
            f"{click.style(each.id, bold=True)}  {each.state:6}  {each.name}  {progress}, {ages}",
            color=invocation.color,
        )
        if each.failed:
            more = f" (and {each.failed_count - 1} more)" if each.failed_count > 1 else ""
            click.secho(f"    {_describe(each.failed[0])}{more}", fg="red", color=invocation.color)

    if not page.workflows and page.next_before_at is None:
        click.echo(f"No {state or 'open or failed'} workflows.")
    print_next_page(page.next_before_at)


def _show_graph(invocation: Invocation, graph: WorkflowGraph) -> None:
    from rich.text import Text

    from celeriac.cli.output.tables import make_display, table

    title = f"{'Group of ' if graph.is_group else ''}{graph.name or 'Unknown name'}"
    click.echo(f"{title}: a workflow of {counted(graph.total, 'task')}{'' if graph.is_complete else ', not all shown'}")

    rows = table(("step", True), ("id", False), ("task", False), ("state", False))
    failed = {step.id for step in graph.failed}
    # A node of the graph is one task, or is *folded* and stands for several equal ones. `folded` then has their number
    # by state. `column` is the node's distance from the start of the workflow.
    for node in graph.nodes:
        word = count_states(node.folded) or state_word(node.state)
        state = Text(f"{word} <- failed here", style="red") if node.id in failed and not node.folded else Text(word)
        shown_id = f"{sum(node.folded.values()):,} more" if node.folded else node.id
        rows.add_row(str(node.column + 1), Text(shown_id, no_wrap=True), Text(node.name or "?"), state)
    make_display(invocation, time.time()).console.print(rows)

    for step in graph.failed:
        click.secho(
            f"{_describe(step)}{'' if step.can_retry else ' (its message was not kept)'}",
            fg="red",
            color=invocation.color,
        )
    if kept := [quote(step.id) for step in graph.failed if step.can_retry]:
        click.echo(f"Retry with: {suggest_command('retry ' + ' '.join(kept))}")


def _describe(step: FailedStep) -> str:
    return f"{step.name or 'unknown step'}[{step.id}]: {one_line(step.error)}"
