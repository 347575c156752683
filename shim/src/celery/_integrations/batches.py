"""Support for the tasks of the celery-batches package, whose `Strategy` needs Celery's worker.

Such a task handles many messages in one call. Here each message counts as a running task while it waits in a
`BatchBuffer`, as the messages of Celeriac's own batch tasks do. The package's function `apply_batches_task` then runs
the batch.

A `Batches` task stores the results of its messages itself. So a message never ends by returning a value, but always by
raising the exception that `_ending` returns.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Mapping, Sequence
from concurrent import futures
from functools import cache
from typing import Any, NoReturn

from celery_batches import Batches, SimpleRequest  # pyright: ignore[reportMissingImports]
from celery_batches.trace import apply_batches_task  # pyright: ignore[reportMissingImports]
from msgspec.structs import replace

from celeriac._core.model.calls.policy import BATCH_POOL, Batching, TaskPolicy
from celeriac._core.model.errors import CeleriacError, Ignore
from celeriac._core.model.runs.context import Context, Run, get_worker_run
from celeriac._core.runtime.event_loop import running_loop
from celeriac._features.batches.buffer import BatchBuffer
from celeriac.app.task_internals import TaskInternals
from celeriac.result.in_tasks import waiting

logger = logging.getLogger(__name__)

_POLL_S = 0.2
"""How often a thread that waits for its batch can be interrupted."""
_NO_LIMIT_S = 1e8
"""A time limit that is never reached. It keeps the worker's limit from failing messages that only wait."""
_SIZE_MAX = 20_000
_REQUEST_FIELDS = (
    "id", "task", "lang", "shadow", "eta", "expires", "group", "group_index", "retries", "timelimit", "root_id",
    "parent_id", "argsrepr", "kwargsrepr", "origin", "ignore_result", "stamped_headers", "stamps", "properties",
    "reply_to", "correlation_id", "hostname", "delivery_info", "args", "kwargs",
)  # fmt: skip

_starting = threading.Lock()
"""Held by a thread of an embedded worker while it may be creating a buffer or the loop."""


def adapt(task: Any) -> None:
    """Make a `Batches` task buffer its messages.

    Celeriac never calls `Strategy`, and warns of a task that has one. The package's own `Strategy` is therefore
    removed, so that only a task which overrides it gets the warning.
    """
    task._celeriac.__class__ = _Buffering
    if task.__class__.Strategy is Batches.Strategy:
        task.Strategy = None


class _Buffering(TaskInternals):
    """The worker's side of a `Batches` task."""

    task: Any
    _has_warned = False

    @property
    def policy(self) -> TaskPolicy:
        """The task's policy, changed so that a buffered message is neither acknowledged nor failed."""
        return replace(
            super().policy,
            batch=Batching(
                min(max(1, self.task.flush_every), _SIZE_MAX), self.task.flush_interval, sends_signals=False
            ),
            pool=BATCH_POOL + self.task.name,
            acks_late=True,
            reject_on_worker_lost=True,
            track_started=False,
            time_limit_s=_NO_LIMIT_S,
            soft_time_limit_s=_NO_LIMIT_S - 1,
        )

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return a coroutine that waits for the message's batch or, outside the task's pool, end the message.

        There are four cases:

        - An eager run calls the body at once.
        - In the task's pool, which has an event loop, the message waits as a coroutine.
        - In an embedded worker, the message waits on its thread, and `_wait_on_thread` raises its outcome.
        - A solo worker cannot wait, so it runs a batch of this one message.
        """
        context = self.task.request
        if context.is_eager:
            # `Batches.apply` has already built the batch, except in a workflow.
            is_batch = args and isinstance(args[0], list) and args[0] and isinstance(args[0][0], SimpleRequest)
            return super().perform(args if is_batch else ([_request_of(context, self.task)],), {})

        run = get_worker_run()
        assert run is not None
        request = _request_of(context, self.task)
        if running_loop() is not None:
            return self._add(run, request)
        if _can_wait():
            self._wait_on_thread(run, request)

        if not self._has_warned:
            self._has_warned = True
            logger.warning("Task %s gets batches of one message: a solo worker cannot buffer", self.task.name)
        raise _ending(_run_batch(self.task, [request]))

    def _wait_on_thread(self, run: Run, request: SimpleRequest) -> NoReturn:
        """Wait for the batch in an embedded worker, which starts another thread for each one that waits."""
        with _starting:
            added = asyncio.run_coroutine_threadsafe(self._add(run, request), _background_loop())
        try:
            with waiting():
                while not added.done():
                    futures.wait([added], _POLL_S)  # a longer wait would delay the task's termination
        finally:
            added.cancel()
        added.result()  # raises how the message ends

    async def _add(self, run: Run, request: SimpleRequest) -> NoReturn:
        """Wait until a batch with this request has run."""
        limits_s = (run.context.time_limit, run.context.soft_time_limit)
        wait_s = min(self.task.flush_interval, *(limit_s / 2 for limit_s in limits_s if limit_s))
        if self.batch_buffer is None:
            self.batch_buffer = self._make_buffer()
        raise _ending(*await self.batch_buffer.add(run, request, wait_s))

    def _make_buffer(self) -> BatchBuffer:
        def run_batch(requests: list[SimpleRequest]) -> list[tuple[BaseException | None]]:
            return [(_run_batch(self.task, list(requests)),)] * len(requests)  # in tuples, so that they count as values

        batching = self.policy.batch
        assert batching is not None
        return BatchBuffer(self.task, run_batch, batching.size, keeps_variables=True)


@cache
def _background_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop on which the buffers of embedded workers run."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="batch-buffers", daemon=True).start()
    return loop


def _can_wait() -> bool:
    """Return whether this run may wait for other tasks without blocking the worker."""
    try:
        waiting()  # it raises at once if no other slot could run a task, so the context need not be entered
    except RuntimeError:
        return False
    return True


def _request_of(context: Context, task: Any) -> SimpleRequest:
    fields = {**(context.headers or {}), **{name: context.get(name) for name in _REQUEST_FIELDS}}
    return SimpleRequest(
        id=context.id,
        name=task.name,
        args=context.args,
        kwargs=context.kwargs,
        delivery_info=context.delivery_info,
        hostname=context.hostname,
        ignore_result=context.ignore_result,
        reply_to=context.reply_to,
        correlation_id=context.correlation_id,
        request_dict=fields,
    )


def _run_batch(task: Any, requests: list[SimpleRequest]) -> BaseException | None:
    """Run a batch with the package's own function, and return an exception that it did not log, such as SystemExit."""
    try:
        apply_batches_task(task, (requests,), 0, None)
    except BaseException as error:  # noqa: BLE001 - it fails the batch's messages
        return error
    return None


def _ending(error: BaseException | None) -> Exception:
    """Return the exception that ends a message, given the `error` that has ended its batch, if any.

    Without an error this is `Ignore`, so the worker stores no result and leaves whatever the batch has stored.
    """
    return Ignore("processed in a batch") if error is None else CeleriacError(f"its batch ended with {error!r}")
