"""The run that a task is in now, as its worker reports it. `app.operations.tasks` offers this."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.model.errors import NotFound, OperationalError
from celeriac._core.model.runs.inspection import LogLine, TaskStack
from celeriac.operations.connections import Connections
from celeriac.operations.monitoring.workers import ActiveTask, WorkerOperations

STACK_TIMEOUT_S = 5.0
"""The default wait for a stack. A worker gives up on the task's process after about three seconds."""
_LOG_TIMEOUT_S = 2.0
_UNSUPPORTED = "it runs Celery"


class CurrentRun(Struct, frozen=True, kw_only=True):
    """The run that a task is in now."""

    task: ActiveTask
    """The call, its worker, its process and its start."""
    running_s: float | None
    log: Sequence[LogLine]
    """The last lines that it has logged or printed, oldest first."""
    log_note: str
    """A sentence that says which lines are kept, or why there are none."""

    def as_dict(self) -> dict[str, Any]:
        """Return the run as data for JSON."""
        process = {"worker": self.task.worker, "pid": self.task.pid, "started_at": self.task.started_at}
        return process | {"running_s": self.running_s, "log": list(map(asdict, self.log)), "log_note": self.log_note}


class _LogAnswer(Struct, frozen=True):
    log: list[LogLine]
    log_level: str | None


def find_active(connections: Connections, task_id: str, timeout_s: float | None = None) -> ActiveTask | None:
    """Return a task if a worker says that it is running it."""
    return next(
        (each for each in WorkerOperations(connections).running(timeout_s=timeout_s) if each.id == task_id), None
    )


def current_run(connections: Connections, task: ActiveTask) -> CurrentRun:
    """Ask the worker of a running task for its log lines."""
    # Celery's workers know this command too, so a page that repeats it puts no errors into their logs.
    answer = _ask(connections, task.worker, "query_task", {"ids": [task.id]}, _LOG_TIMEOUT_S)
    entry = answer.get(task.id) if isinstance(answer, dict) else None
    # The answer is like ``{task_id: ["active", info]}``. The `info` of a Celery worker lacks the fields of
    # `_LogAnswer`.
    state, info = entry or (None, None)

    log: Sequence[LogLine] = ()
    if state != "active":
        note = "The worker did not send the log lines, or the task has just ended."
    else:
        try:
            found = msgspec.convert(info, _LogAnswer)
        except msgspec.ValidationError:
            note = f"This worker keeps no log lines: {_UNSUPPORTED}."
        else:
            log = found.log
            note = f"This worker logs from level {found.log_level} on; --loglevel changes that."
            if found.log_level is None:
                note = "This worker keeps no log lines, because task_log_lines_max is 0."

    running_s = None if task.started_at is None else max(0.0, time.time() - task.started_at)
    return CurrentRun(task=task, running_s=running_s, log=log, log_note=note)


def read_stack(connections: Connections, task: ActiveTask, timeout_s: float) -> TaskStack:
    """Ask the worker of a running task for its stack. The errors are those of `TaskOperations.stack`."""
    answer = _ask(connections, task.worker, "stack", {"task_id": task.id}, timeout_s)
    if answer is msgspec.UNSET:
        raise OperationalError(f"the worker {task.worker} did not send the stack within {timeout_s:g} s")
    if answer is None:
        return TaskStack((), "The task has just ended.", task.worker, task.pid)
    try:
        return msgspec.convert(answer, TaskStack)
    except msgspec.ValidationError:
        if "KeyError" in str(answer):  # the reply to an unknown command
            raise NotImplementedError(f"the worker {task.worker} cannot show stacks: {_UNSUPPORTED}") from None
        raise OperationalError(f"the worker {task.worker} could not read the stack: {str(answer)[:200]}") from None


def terminate_and_keep(connections: Connections, task: ActiveTask, timeout_s: float) -> None:
    """Ask the worker of a running task to stop and keep it. The errors are those of `TaskOperations.terminate_and_keep`."""
    answer = _ask(connections, task.worker, "terminate_and_keep", {"task_id": [task.id]}, timeout_s)
    if answer is msgspec.UNSET:
        raise OperationalError(f"the worker {task.worker} did not answer within {timeout_s:g} s; it may still do so")
    if isinstance(answer, dict) and "error" in answer:
        error = str(answer["error"])
        if "KeyError" in error:  # the reply to an unknown command
            raise NotImplementedError(f"the worker {task.worker} cannot keep a terminated task: {_UNSUPPORTED}")
        raise NotImplementedError(error)
    if not_terminated([task.id], [answer]):
        raise NotFound("task_id", "the task has just ended")


def not_terminated(ids: Iterable[str], answers: Iterable[object]) -> list[str]:
    """Return the ids that no worker has named in its answer to a request to terminate them.

    An answer is like ``{"ok": "terminate: order-7, order-8"}``.
    """
    texts = [str(answer.get("ok")).removeprefix("terminate: ") for answer in answers if isinstance(answer, dict)]
    named = {each for text in texts for each in text.split(", ")}
    # An id may itself contain ", ". The answer was then split within that id, so all its parts are looked for.
    return [each for each in ids if not named.issuperset(each.split(", "))]


def _ask(connections: Connections, worker: str, command: str, arguments: dict[str, Any], timeout_s: float) -> Any:
    """Send a command to one worker. Return its answer, or `msgspec.UNSET` if none has come, since None is an answer."""
    return connections.ask_workers(command, arguments, timeout_s, only=worker).get(worker, msgspec.UNSET)
