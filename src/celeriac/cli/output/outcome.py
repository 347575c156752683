"""Formatting of a task's result as text, JSON and an exit code."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from celeriac._core.model.errors import TimeoutError as ResultTimeoutError
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.states import PENDING, READY_STATES, SUCCESS
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.failure import EXIT_FAILED, EXIT_NOT_YET
from celeriac.cli.invocation import suggest_command
from celeriac.cli.output.as_data import dump
from celeriac.cli.output.text import one_line
from celeriac.result.diagnosis import Diagnosis

if TYPE_CHECKING:
    from celeriac.result import AsyncResult

_DIAGNOSIS_WAIT_S = 5.0
_BAR_CHARS = 20


class ResultSnapshot(Struct, frozen=True):
    """A snapshot of a task's state and result."""

    id: str
    state: str
    value: Any
    """The return value, or the exception."""
    traceback: str | None
    date_done: datetime | None

    @property
    def exit_code(self) -> int:
        """0 if the task succeeded, 1 if it failed, 75 if it has not finished."""
        if self.state == SUCCESS:
            return 0
        return EXIT_FAILED if self.state in READY_STATES else EXIT_NOT_YET


def read_result(result: AsyncResult[Any], wait_s: float | None = None) -> ResultSnapshot:
    """Read a result, first waiting up to `wait_s` seconds for it if given."""
    if wait_s is not None:
        with suppress(ResultTimeoutError):
            result.get(timeout=wait_s, propagate=False)

    state = str(result.state)
    traceback = result.traceback
    date_done = result.date_done
    return ResultSnapshot(
        id=str(result.id),
        state=state,
        value=result.result,
        traceback=None if traceback is None else str(traceback),
        date_done=date_done if isinstance(date_done, datetime) else None,
    )


def reason_for_delay(result: AsyncResult[Any]) -> str:
    """Return a sentence that says why the task has no result yet, or an empty string if that is not known."""
    # Calling a `Diagnosis` waits at most the given time for the reason, which is a clause such as "it is delayed".
    reason = Diagnosis(result.app, (result.id,), destination=result.destination)(_DIAGNOSIS_WAIT_S)
    return reason and escape_controls(f"{reason[0].upper()}{reason[1:]}.")


def print_result(answer: ResultSnapshot, with_traceback: bool) -> None:
    """Print the result as text: a value or a traceback to standard output, everything else to standard error."""
    if answer.state == SUCCESS:
        click.echo(
            escape_controls(answer.value if isinstance(answer.value, str) else repr(answer.value), keeps_lines=True)
        )
        return
    if with_traceback and answer.traceback:
        click.echo(escape_controls(answer.traceback.rstrip("\n"), keeps_lines=True))
    if answer.state not in READY_STATES:
        click.echo(escape_controls(_format_not_ready(answer), keeps_lines=True), err=True)
        return
    click.echo(escape_controls(f"{answer.state}: {_format_error(answer.value)}"), err=True)
    if answer.traceback and not with_traceback:
        click.echo(f"To see the traceback: {suggest_command(f'result {answer.id} --traceback')}", err=True)


def _format_not_ready(answer: ResultSnapshot) -> str:
    if answer.state == PENDING:
        return f"{answer.id} has no result: the task is waiting, running or unknown, or its result was deleted."
    meta = "" if answer.value is None else f" {answer.value!r}"
    return f"{answer.id} is not ready: {answer.state}{meta}"


def format_state(state: str, value: Any) -> str:
    """Format an intermediate state with its metadata."""
    if value is None:
        return state
    return f"{state}  {_format_error(value) if isinstance(value, BaseException) else repr(value)}"


def format_progress(progress: Progress) -> str:
    """Format progress as one line, with a bar if the total is known: ``[#####---------------]  25%  1/4  Reading``."""
    message = one_line(progress.message, len(progress.message))
    if progress.percent is None:
        return f"{progress.done:.12g}  {message}".rstrip()
    bar = "#" * int(progress.percent * _BAR_CHARS / 100)
    counts = f"{progress.done:.12g}/{progress.total:.12g}"
    return f"[{bar:-<{_BAR_CHARS}}] {int(progress.percent):3}%  {counts}  {message}".rstrip()


def _format_error(error: Any) -> str:
    if isinstance(error, BaseException):
        text = str(error)
        return f"{type(error).__name__}: {text}" if text else type(error).__name__
    return repr(error)


def as_json(answer: ResultSnapshot) -> str:
    """Format a result as one JSON object, using `repr` for values that JSON cannot represent."""
    failed = isinstance(answer.value, BaseException)
    return dump(
        {
            "id": answer.id,
            "state": answer.state,
            "ready": answer.state in READY_STATES,
            "result": _format_error(answer.value) if failed else answer.value,
            "traceback": answer.traceback,
            "date_done": None if answer.date_done is None else answer.date_done.isoformat(),
        },
        indent=None,
    )
