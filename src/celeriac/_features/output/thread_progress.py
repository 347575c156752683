"""`Task.progress` on a thread without the task's context, such as one on which a library calls a callback."""

from __future__ import annotations

import logging
from collections.abc import Callable
from weakref import WeakSet

from celeriac._client.protocols import TaskLike
from celeriac._core.model.runs.context import leave_run, set_current_run
from celeriac._core.model.runs.only_slot import run_of_thread
from celeriac._features.output.run import output_of

log = logging.getLogger("celeriac.worker")

_warned_tasks: WeakSet[TaskLike] = WeakSet()


def report_from_thread(task: TaskLike, store: Callable[[], None]) -> None:
    """Call `store` within the run that this thread works for, if that is a call of `task`. Otherwise warn, once per task."""
    run = run_of_thread()
    if run is None or run.task is not task or run.is_copy:
        _warn(task)
        return

    with output_of(run).body_lock:
        if not run.in_body:  # the outcome may be stored by now, and must not be overwritten
            return
        token = set_current_run(run)
        try:
            store()
        finally:
            leave_run(token)


def _warn(task: TaskLike) -> None:
    if task in _warned_tasks:
        return
    _warned_tasks.add(task)
    log.warning(
        "%s: progress() stores nothing on a thread that cannot tell which call it works for, because the running "
        "call has not started it, or the process has several slots. Give the thread the task's context, as in "
        "executor.submit(contextvars.copy_context().run, work)",
        task.name,
        extra={"action": "progress_dropped"},
    )
