"""Which sends wait for the end of a resource alarm (`celeriac._core.model.stores.alarms`).

A worker goes on during an alarm. If `delay()` raised there, a whole backlog of tasks that call it would fail. So a send
from a task in a worker waits. Any other sender keeps its timeout, because a person or a schedule is waiting for it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from celeriac._core.model.runs.context import Run, get_current_run
from celeriac._core.model.runs.shield import shields

ALARM_WAIT_S = 1200.0
"""How long a task's send waits. RabbitMQ takes the task back after its ``consumer_timeout``, by default 30 minutes."""


def is_in_worker(run: Run | None) -> bool:
    """Return whether a worker is running `run`, or a task that has called it, and has not ended that task."""
    while run is not None and (run.is_over or run.context.called_directly or run.context.is_eager):
        run = run.parent
    return run is not None and run.ended_by is None


def _is_caller_waiting() -> bool:
    # A send is shielded, so an interrupt is raised only once the send has given up.
    is_interrupted = isinstance(shields.mine.pending_interrupt, BaseException)
    return not is_interrupted and is_in_worker(get_current_run())


_check: ContextVar[Callable[[], bool]] = ContextVar("celeriac_is_task_waiting", default=_is_caller_waiting)


def is_task_waiting() -> bool:
    """Return whether a task in a worker is waiting for the caller's send. Ask again while the send waits."""
    return _check.get()()


def send_for_others(is_any_task_waiting: Callable[[], bool]) -> None:
    """Let `is_task_waiting` ask this function on the calling thread, which publishes the messages of other threads."""
    _check.set(is_any_task_waiting)
