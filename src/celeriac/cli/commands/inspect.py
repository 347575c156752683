"""Query workers: ping, active, stats, ..."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click
from msgspec import to_builtins

from celeriac._core.control.commands import Command
from celeriac._core.model.errors import NotFound
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.failure import EXIT_CONFIG, EXIT_FAILED, CommandError
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output import as_data
from celeriac.cli.remote import (
    NodeReplies,
    RemoteOptions,
    broadcast_command,
    check_reachable,
    error_of,
    is_for_scripts,
    print_count,
    print_for_scripts,
    print_json,
    remote_group,
    warn_missing_replies,
)

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_DOC = "Query the state of workers without changing it."

_EPILOG = """
\b
Examples:
  celeriac -A proj inspect ping                  check which nodes are online
  celeriac -A proj inspect active                list running tasks, with age and process id
  celeriac -A proj inspect stats -d w1@box --json
  celeriac -A proj inspect query_task ID         find the node that has this task
  celeriac -A proj inspect stack ID              show where this running task is now
  celeriac -A proj inspect registered rate_limit

\b
Exit code: 0 success, 1 a node reported an error, 69 no nodes replied.
For stack also: 1 the task is not running, 78 its worker cannot show stacks.
"""

_TASKS = {
    "active": "No tasks are running.",
    "reserved": "No tasks are reserved.",
    "scheduled": "No scheduled tasks were found.",
}
"""Commands that return task lists, with the text shown when the list is empty."""


def _run(invocation: Invocation, command: Command, arguments: dict[str, Any], remote: RemoteOptions) -> int:
    app = load_app(invocation)
    if command.name == "stack":
        return _stack(app, arguments["task_id"], remote)

    if command.name in _TASKS and not remote.wants_json and not is_for_scripts():
        arguments = {**arguments, "safe": True}
    received = broadcast_command(app, command.name, arguments, remote)

    if remote.wants_json:
        print_json(received)
    elif is_for_scripts():
        print_for_scripts(invocation, received)
        if not invocation.quiet:
            print_count(received)
    else:
        _show(invocation, command, received)
    warn_missing_replies(invocation, received, remote)
    return received.exit_code


inspect = remote_group("inspect", _DOC, _EPILOG, _run)


def _stack(app: Celeriac, task_id: str, remote: RemoteOptions) -> int:
    from celeriac.cli.output.task import echo_lines, stack_lines

    check_reachable(app, remote)
    try:
        found = app._celeriac.operations.tasks.stack(task_id, timeout_s=remote.timeout_s)
    except NotFound as exc:
        raise CommandError(f"{exc.message}.", "`celeriac -A APP inspect active` lists the running tasks.") from exc
    except NotImplementedError as exc:
        hint = "On the worker's machine, SIGUSR1 makes it log the stacks of all its threads."
        raise CommandError(f"{exc}.", hint, EXIT_CONFIG) from exc

    if remote.wants_json:
        click.echo(as_data.dump({"id": task_id, **to_builtins(found)}))
    else:
        echo_lines(stack_lines(found))
    return 0 if found.stacks else EXIT_FAILED


def _show(invocation: Invocation, command: Command, received: NodeReplies) -> None:
    failed = {node: error for node, answer in received.answers.items() if (error := error_of(answer))}
    for node, error in failed.items():
        click.echo(f"{escape_controls(node)}: {click.style('error', fg='red')}: {escape_controls(error)}", err=True)

    answers = {node: answer for node, answer in received.answers.items() if node not in failed}
    if command.name in _TASKS:
        _show_tasks(invocation, command, answers)
        return

    if command.name == "query_task":
        answers = {node: _summarize_tasks(answer) for node, answer in answers.items()}
    elif command.name == "active_queues":
        answers = {node: [queue.get("name") for queue in answer] for node, answer in answers.items()}

    for node, answer in answers.items():
        text = answer.get("ok") if isinstance(answer, dict) and set(answer) == {"ok"} else None
        if text is not None and "\n" not in str(text):
            click.echo(f"{click.style(escape_controls(node), bold=True)}: {escape_controls(str(text))}")
            continue
        click.echo(f"{click.style(escape_controls(node), bold=True)}:")
        for line in _lines(answer if text is None else str(text)):
            click.echo(f"  {escape_controls(line)}")


def _show_tasks(invocation: Invocation, command: Command, answers: dict[str, Any]) -> None:
    if not any(answers.values()):
        click.echo(_TASKS[command.name])
        return

    from celeriac.cli.output.nodes import show_scheduled, show_tasks
    from celeriac.cli.output.tables import make_display

    display = make_display(invocation)
    if command.name == "scheduled":
        # Nodes that consume from the same queue report the same tasks.
        unique = {entry["request"]["id"]: entry for entries in answers.values() for entry in entries}
        show_scheduled(display, sorted(unique.values(), key=lambda entry: str(entry["eta"])))
    else:
        show_tasks(display, [task for tasks in answers.values() for task in tasks], command.name == "active")


def _summarize_tasks(answer: dict[str, Any]) -> Any:
    return {task_id: f"{state} {info.get('name')}" for task_id, (state, info) in answer.items()} or "no matching tasks"


def _lines(value: Any) -> Iterator[str]:
    """Format nested data as indented lines, one per value."""
    if isinstance(value, dict):
        for name, item in value.items():
            if isinstance(item, (dict, list)) and item:
                yield f"{name}:"
                yield from (f"  {line}" for line in _lines(item))
            else:
                yield f"{name}: {_plain(item)}"
    elif isinstance(value, list):
        for item in value:
            if isinstance(item, dict):
                yield ", ".join(f"{name}: {_plain(one)}" for name, one in item.items())
            else:
                yield _plain(item)
        if not value:
            yield "-"
    else:
        yield from str(value).splitlines()


def _plain(value: Any) -> str:
    if value is None or value in ({}, []):
        return "-"
    return f"{value:.3f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
