"""One task as text and as plain data: its times, its log lines and its stack."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click
from msgspec import to_builtins
from msgspec.structs import asdict

from celeriac._core.logs.format import on_one_line
from celeriac._core.model.iso import moment_at
from celeriac._core.model.shell import quote
from celeriac.cli.invocation import suggest_command
from celeriac.cli.output.outcome import format_progress
from celeriac.cli.output.tables import format_duration
from celeriac.cli.output.text import counted

if TYPE_CHECKING:
    from celeriac.operations import CurrentRun, JournalEntry, JournalView, LogLine, TaskAttempt, TaskDetails, TaskStack

_CALLED_MAX = 3
_STEP_OUTCOMES = {
    "value": "done",
    "error": "raised",
    "timeout": "timed out",
    "cancelled": "cancelled",
    "abandoned": "abandoned",
}


def echo_lines(lines: Iterable[str]) -> None:
    """Print text that comes from tasks, with its terminal control characters escaped."""
    for text in lines:
        click.echo("\n".join(on_one_line(line.expandtabs()) for line in text.split("\n")))


def suggest_stack(task_id: str) -> None:
    """Print the command that shows the stack of a running task."""
    click.echo(f"See where it is with: {suggest_command(f'inspect stack {quote(task_id)}')}", err=True)


def suggest_workflow(task_id: str) -> None:
    """Print the command that shows the workflow of a task."""
    click.echo(f"Show the workflow with: {suggest_command(f'workflows {quote(task_id)}')}", err=True)


def task_to_dict(task: TaskDetails) -> dict[str, Any]:
    """Return all that is known about a task. Times are POSIX seconds."""
    return {
        **{name: getattr(task, name) for name in ("id", "name", "state", "queue", "args", "kwargs", "parent_id")},
        "is_group": task.is_group,
        "kind": task.why.kind,
        "reason": task.why.sentence,
        "sent_at": task.sent_at,
        "running": task.running and task.running.as_dict(),
        "progress": to_builtins(task.progress),
        "result": to_builtins(task.result),
        "journal": to_builtins(task.journal),
        "attempts": [_attempt_to_dict(each) for each in task.attempts],
    }


def _attempt_to_dict(attempt: TaskAttempt) -> dict[str, Any]:
    names = ("state", "worker", "release", "pid", "started_at", "ended_at", "runtime_s", "outcome", "traceback")
    run = {name: getattr(attempt.run, name) for name in names}
    return {"number": attempt.number, **run, "log": list(map(asdict, attempt.run.log))}


def task_lines(task: TaskDetails) -> Iterator[str]:
    """Yield all that is known about a task, with its newest run last."""
    result = task.result
    yield from _facts(
        ("Group of" if task.is_group else "Task", task.name),
        ("Id", task.id),
        ("State", f"{task.state}. {task.why.sentence}"),
        ("Progress", task.progress and format_progress(task.progress)),
        ("Queue", task.queue),
        ("Arguments", " ".join(filter(None, (task.args, task.kwargs)))),
        ("Sent", _date_time(task.sent_at)),
        ("Sent by", task.parent_id),
        ("Result", result and result.text),
    )
    if result is not None and result.traceback and not task.attempts:
        yield _indented(result.traceback)
    if task.journal is not None:
        yield from _journal_lines(task.journal)
    for attempt in task.attempts:
        run = attempt.run
        yield f"\nAttempt {attempt.number}: {run.state}"
        yield from _facts(
            ("Started", _date_time(run.started_at)),
            ("Ended", _date_time(run.ended_at)),
            ("Runtime", run.runtime_s is not None and f"{run.runtime_s:.3f} s"),
            ("Waited", run.wait_s is not None and f"{run.wait_s:.3f} s"),
            ("CPU time", run.cpu_s is not None and f"{run.cpu_s:.3f} s"),
            ("Memory", run.memory_growth_bytes is not None and f"{run.memory_growth_bytes / 2**20:+.1f} MB"),
            ("Worker", _process(run.worker, run.pid)),
            ("Release", run.release),
            ("Outcome", run.outcome),
        )
        yield from _log_lines(run.log)
        if run.traceback:
            yield _indented(run.traceback)
    if task.running is not None:
        yield f"\nAttempt {len(task.attempts) + 1}: RUNNING"
        yield from running_lines(task.running)


def _journal_lines(journal: JournalView) -> Iterator[str]:
    if journal.steps:
        yield "\nSteps:"
    elif journal.has_expired_steps:
        yield "\nThe task has succeeded, and its steps have expired (result_expires)."
    else:
        yield "\nNo step has been recorded."
    for step in journal.steps:
        yield f"  {_date_time(step.started_at)}  {step.kind:8}  {step.name}: {_step_state(step)}"
        if step.text is not None:
            yield f"    {_text_label(step)}: {on_one_line(step.text)}"
        if ids := step.task_ids:
            yield f"    Tasks: {', '.join(ids[:_CALLED_MAX])}{', ...' if ids[_CALLED_MAX:] else ''}"
    if journal.events:
        yield "Unread events:"
    for event in journal.events:
        yield f"  {_date_time(event.at)}  {event.name}: {on_one_line(event.text or '')}"
        if event.refusal:
            yield f"    Passed over: {on_one_line(event.refusal)}"


def _step_state(step: JournalEntry) -> str:
    if step.ended_at is not None:
        return f"{_STEP_OUTCOMES[step.outcome or 'value']} after {step.ended_at - step.started_at:,.3f} s"
    if step.has_failed:
        return "failed"
    if step.outcome is not None:
        retried = f" after retry {step.retries}" if step.retries else ""
        return f"{_STEP_OUTCOMES[step.outcome]}{retried}, not yet recorded for good"
    if step.retry:
        return f"waits for retry {step.retry}, until {_date_time(step.until_at)}"
    state = f"not finished, in retry {step.retries}" if step.retries else "not finished"
    return state if step.until_at is None else f"{state}, until {_date_time(step.until_at)}"


def _text_label(step: JournalEntry) -> str:
    if step.outcome == "error":
        return "Error"
    if step.outcome is None:
        return "Cursor"
    return f"Event {step.events[0]}" if step.events else "Value"


def running_lines(run: CurrentRun, sent_at: float | None = None, lines_max: int | None = None) -> Iterator[str]:
    """Yield the start, the process and the last log lines of the run that a task is in."""
    yield from _facts(
        ("Sent", _date_time(sent_at)),
        ("Started", _date_time(run.task.started_at)),
        ("Running for", run.running_s is not None and format_duration(run.running_s)),
        ("Worker", _process(run.task.worker, run.task.pid)),
    )
    yield from _log_lines(run.log[-lines_max:] if lines_max else run.log)
    if not run.log:
        yield f"No log lines. {run.log_note}"


def stack_lines(found: TaskStack) -> Iterator[str]:
    """Yield a task's stack in the format of a traceback."""
    yield from _facts(("Worker", _process(found.worker, found.pid)))
    if found.note:
        yield found.note
    for stack in found.stacks:
        yield f"\n{stack.title}, most recent call last:"
        for frame in stack.frames:
            yield f'  File "{frame.file}", line {frame.line}, in {frame.function}'
            if frame.source:
                yield f"    {frame.source}"


def _log_lines(log: Sequence[LogLine]) -> Iterator[str]:
    if log:
        yield f"Log, after {counted(log[0].number - 1, 'earlier line')}:" if log[0].number > 1 else "Log:"
    for line in log:
        yield _indented(f"{datetime.fromtimestamp(line.at).astimezone():%H:%M:%S} {line.level:7} {line.text}")


def _facts(*facts: tuple[str, object]) -> Iterator[str]:
    return (f"{label + ':':13}{value}" for label, value in facts if value)


def _indented(text: str) -> str:
    return "  " + text.rstrip().replace("\n", "\n  ")


def _process(worker: str, pid: int | None) -> str:
    return worker if pid is None else f"{worker}, process {pid}"


def _date_time(at: float | None) -> str | None:
    return None if at is None else moment_at(at, None).isoformat(timespec="seconds")
