"""What a task reports while it runs: custom states and the values of its stream. The modules load on first use."""

from __future__ import annotations

from typing import Any

from celeriac._core.model.context import get_current_run, get_worker_run, is_in_dry_run
from celeriac._core.model.ids import as_text


def emit(value: Any, *, task_id: str | None = None) -> None:
    """Add a value to the output stream of the running task, which `AsyncResult.stream` reads.

    The call does not wait for the store, so coroutines can make it too. The value is stored within about 0.1 s, and
    before the task's outcome. An outage fails no task. A task that is called as a plain function
    writes to the stream of the calling task, or nowhere if there is none.

    Args:
        value: Anything that the result serializer can encode.
        task_id: The task whose stream gets the value, such as the caller of this one.

    Raises:
        EncodeError: The value cannot be serialized, or is larger than ``result_stream_bytes_max``.
        ImproperlyConfigured: The app has no state store.
        RuntimeError: No task is running in this thread or process, or it is a batch task.
        ValueError: `task_id` is not the id of a task.
    """
    from celeriac._features.output.run import output_of  # imported lazily: most programs do not emit

    run = get_worker_run()
    innermost_run = get_current_run()
    if innermost_run is None or (run is not None and run.is_copy):
        raise RuntimeError(
            "emit() needs a running task; call it in the task's own process, and start a thread with "
            "asyncio.to_thread or contextvars.copy_context().run"
        )
    if innermost_run.task._celeriac.policy.batch is not None:
        raise RuntimeError("emit() cannot tell the calls of a batch task apart; return the values, or use a plain task")
    if run is None or is_in_dry_run():
        return
    target = run.context.id if task_id is None else as_text(task_id)
    if not isinstance(target, str) or not target:
        raise ValueError(f"task_id: expected the id of a task, not {task_id!r}")
    output_of(run).emit(target, value)
