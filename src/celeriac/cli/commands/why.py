"""Explain why a task has not finished.

The answer is a `Reason`, which has a kind and a sentence. For a task that is running or has ended, the command also
reads its `Timeline`, the record of its runs, to show the current run or the failure.
"""

from __future__ import annotations

from contextlib import closing
from typing import Any

import click
from msgspec import to_builtins

from celeriac._core.model.advice.shell import quote
from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_FAILED
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app, load_tasks, suggest_command
from celeriac.cli.output import as_data
from celeriac.cli.output.task import (
    echo_lines,
    failure_lines,
    running_lines,
    suggest_action,
    suggest_stack,
    suggest_workflow,
)
from celeriac.operations import Reason, Timeline

_EPILOG = """
\b
Examples:
  celeriac -A proj why ID
  celeriac -A proj why ID --json

\b
Exit code: 0 the task was found, 1 nothing is known about it.
"""

_LOG_LINES_MAX = 5
_KINDS_WITH_DETAILS = frozenset({"running", "finished", "dead_letter"})
_REMEDIES = {
    "paused": ("Resume the queue with", "queues resume {queue}"),
    "task_paused": ("Resume it with", "queues resume --task {task}"),
    "no_worker": ("Start one with", "worker -Q {queue}"),
    "dead_letter": ("Retry it with", "retry {id}"),
    "in_order": ("Show that task with", "task {id}"),
    "earlier_step": ("Ask about that task with", "why {id}"),
}
"""By kind of reason: an introduction and a command, which is filled in from the message that was found."""


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("task_id", metavar="ID")
@click.option("--json", "wants_json", is_flag=True, help="Print the reason as a JSON object.")
@click.pass_obj
def why(invocation: Invocation, /, task_id: str, wants_json: bool) -> int:
    """Explain why the task ID has not finished.

    It may be running, suspended, delayed, paused, held back by a limit, without a worker, unknown to the workers, a dead
    letter, behind earlier tasks with its key, or waiting for an earlier step of its workflow, which may have failed.
    For a task that has failed, it names the step, the call and the error.
    """
    with closing(load_app(invocation)) as app, cwd_in_path():
        load_tasks(app)  # for their limits
        operations = app._celeriac.operations
        reason = operations.tasks.why(task_id)
        timeline = operations.timelines.read(task_id) if reason.kind in _KINDS_WITH_DETAILS else None

    if wants_json:
        click.echo(as_data.dump(_to_dict(task_id, reason, timeline)))
    else:
        click.echo(reason.sentence)
        if timeline is not None:
            _echo_details(timeline)
        _suggest_remedy(task_id, reason, timeline)

    return EXIT_FAILED if reason.kind in {"not_found", "not_searched"} else 0


def _to_dict(task_id: str, reason: Reason, timeline: Timeline | None) -> dict[str, Any]:
    data: dict[str, Any] = {"id": task_id, "kind": reason.kind, "reason": reason.sentence}
    if reason.failed_id:
        data["failed_step"] = reason.failed_id
    if reason.first_id:
        data["first_of_key"] = reason.first_id

    if timeline is not None and timeline.failure is not None:
        data["failure"] = to_builtins(timeline.failure)
    if timeline is not None and timeline.task.running is not None:
        data["sent_at"] = timeline.task.sent_at
        data["running"] = timeline.task.running.as_dict()
    return data


def _echo_details(timeline: Timeline) -> None:
    task = timeline.task
    if task.running is not None:
        echo_lines(running_lines(task.running, task.sent_at, _LOG_LINES_MAX))
    elif timeline.failure is not None:
        echo_lines(failure_lines(timeline.failure))


def _suggest_remedy(task_id: str, reason: Reason, timeline: Timeline | None) -> None:
    """Print the command that would help the task on, or that tells more about it, if there is one."""
    # This is the task's own message. For the kind ``earlier_step``, it is that of the step for which the task waits.
    message = reason.message

    if timeline is not None and timeline.task.running is not None:
        suggest_stack(task_id)
    elif timeline is not None and task_id in timeline.kept_ids:
        # The task has failed, and is kept for a retry.
        suggest_action(timeline)
    elif reason.failed_id or reason.kind == "group":
        # `failed_id` is a failed step of the workflow, on which the task depends.
        suggest_workflow(task_id)
    elif message is not None and reason.paused_lane:
        # `paused_lane` is the task's key as it was paused, such as ``tenant=acme``.
        command = f"queues resume {quote(message.queue)} --key {quote(reason.paused_lane)}"
        click.echo(f"Resume the key with: {suggest_command(command)}", err=True)
    elif message is not None and reason.kind in _REMEDIES:
        introduction, command = _REMEDIES[reason.kind]
        # `first_id` is set if the task waits its turn behind another with the same key. That is the task to look at.
        named_id = reason.first_id or message.id
        task = min(reason.paused_tasks, default="")
        command = command.format(queue=quote(message.queue), id=quote(named_id), task=quote(task))
        click.echo(f"{introduction}: {suggest_command(command)}", err=True)
