"""Support for the tasks of the celery-batches package, whose `Strategy` needs Celery's worker.

Each message runs as a coroutine in the asyncio pool, and returns when its batch has been processed. Until then the
worker holds the message as it holds any running task, so a killed worker loses none.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import mmap
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent import futures
from contextlib import suppress
from functools import cache, cached_property
from itertools import islice
from typing import Any, NoReturn

from celery_batches import Batches, SimpleRequest  # pyright: ignore[reportMissingImports]
from celery_batches.trace import apply_batches_task  # pyright: ignore[reportMissingImports]
from msgspec.structs import replace

from celeriac.model.context import Context
from celeriac.model.errors import CeleriacError, Ignore
from celeriac.model.policy import PoolPolicy, TaskPolicy
from celeriac.result.in_tasks import waiting
from celeriac.runtime.event_loop import running_loop
from celeriac.runtime.signals import worker_shutting_down
from celeriac.worker.config import WorkerConfig

logger = logging.getLogger(__name__)

_POLL_S = 0.2
"""How often a buffer with messages checks whether the worker is shutting down."""
_NO_LIMIT_S = 1e8
"""A time limit that is never reached. It keeps the worker's limit from failing messages that only wait."""
_SLOTS_MAX = 20_000
_REQUEST_FIELDS = (
    "id", "task", "lang", "shadow", "eta", "expires", "group", "group_index", "retries", "timelimit", "root_id",
    "parent_id", "argsrepr", "kwargsrepr", "origin", "ignore_result", "stamped_headers", "stamps", "properties",
    "reply_to", "correlation_id", "hostname", "delivery_info", "args", "kwargs",
)  # fmt: skip

_starting = threading.Lock()
"""Held by a thread of an embedded worker while it may be creating a buffer or the loop."""
_shutting_down = mmap.mmap(-1, 1)
"""One byte that the node sets and the children read. They share it because they are forked after this import."""


@worker_shutting_down.connect
def _note_shutdown(**_: Any) -> None:
    _shutting_down[0] = 1


def adapt(task: Any) -> None:
    """Make a `Batches` task buffer its messages. One that overrides `Strategy` too gets a warning when it is bound."""
    cls = type(task)
    if not isinstance(task, _Buffering):
        names = {"__module__": cls.__module__, "__doc__": cls.__doc__}
        if cls.Strategy is Batches.Strategy:
            names["Strategy"] = None
        task.__class__ = type(cls.__name__, (_Buffering, cls), names)


def with_batch_pool(config: WorkerConfig, tasks: Iterable[Any]) -> WorkerConfig:
    """Return the configuration with an asyncio pool, if there are batch tasks and the worker can have one."""
    _shutting_down[0] = 0
    batched = [task for task in tasks if isinstance(task, _Buffering)]
    pools = config.policy.pools
    if not batched or config.is_solo or any(pool.name == "asyncio" for pool in pools):
        return config
    # Each task can fill one batch while another runs.
    slots = min(_SLOTS_MAX, max(config.added_async_slots, 2 * sum(task.flush_every for task in batched)))
    pool = PoolPolicy("asyncio", slots=slots, kills=False, on_demand=True)
    return replace(config, policy=replace(config.policy, pools=(*pools, pool)))


class _Buffering:
    """The worker's side of a `Batches` task, which `adapt` puts before the task's own class."""

    _has_warned = False

    @property
    def policy(self) -> TaskPolicy:
        """The task's policy, changed so that a buffered message is neither acknowledged nor failed."""
        return replace(
            super().policy,
            is_batched=True,
            pool="asyncio",
            acks_late=True,
            reject_on_worker_lost=True,
            track_started=False,
            time_limit_s=_NO_LIMIT_S,
            soft_time_limit_s=_NO_LIMIT_S - 1,
        )

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return a coroutine that waits for the message's batch or, outside the asyncio pool, end the message."""
        context = self.request
        if context.is_eager:
            # `Batches.apply` has already built the batch, except in a workflow.
            is_batch = args and isinstance(args[0], list) and args[0] and isinstance(args[0][0], SimpleRequest)
            return super().perform(args if is_batch else ([_request_of(context, self)],), {})
        request, wait_s = _request_of(context, self), self._wait_s(context)
        if running_loop() is not None:
            return self._waiting.add(request, wait_s)
        if _can_wait():
            self._wait_on_thread(request, wait_s)
        if not self._has_warned:
            self._has_warned = True
            logger.warning("Task %s gets batches of one message: a solo worker cannot buffer", self.name)
        raise _ending(_run_batch(self, [request]))

    def _wait_on_thread(self, request: SimpleRequest, wait_s: float) -> NoReturn:
        """Wait for the batch in an embedded worker, which starts another thread for each one that waits."""
        with _starting:
            added = asyncio.run_coroutine_threadsafe(self._waiting.add(request, wait_s), _background_loop())
        try:
            with waiting():
                while not added.done():
                    futures.wait([added], _POLL_S)  # a longer wait would delay the task's termination
        finally:
            added.cancel()
        raise added.exception()

    def _wait_s(self, context: Context) -> float:
        """Return how long a message may wait for others."""
        if context.attempt > max(1, self.app.conf["task_crash_limit"] - 1):
            return 0.0  # a last attempt has a process of its own, where no other message arrives
        return min(self.flush_interval, context.time_limit / 2, context.soft_time_limit / 2)

    @cached_property
    def _waiting(self) -> _Buffer:
        return _Buffer(self)


class _Buffer:
    """The messages of one task that wait in this process. Their batches run one at a time, on one thread."""

    def __init__(self, task: Any) -> None:
        self._task = task
        self._waiting: dict[asyncio.Future[BaseException | None], tuple[SimpleRequest, float]] = {}
        """Each message's request and the monotonic time at which it is due, in order of arrival."""
        self._arrived = asyncio.Event()
        self._flusher: asyncio.Task[None] | None = None
        self._thread = futures.ThreadPoolExecutor(1, "batches")

    async def add(self, request: SimpleRequest, wait_s: float) -> NoReturn:
        """Wait until a batch with this request has run, which begins within `wait_s` unless others are running."""
        loop = asyncio.get_running_loop()
        done = loop.create_future()
        self._waiting[done] = (request, time.monotonic() + wait_s)
        self._arrived.set()
        if self._flusher is None or self._flusher.done():
            self._flusher = contextvars.Context().run(loop.create_task, self._flush())  # not as part of this run
        try:
            error = await done
        finally:
            self._waiting.pop(done, None)  # it is still there if the task was terminated
        raise _ending(error)

    async def _flush(self) -> None:
        """Run each batch when it is full or due, until no message waits."""
        while self._waiting:
            size = max(1, self._task.flush_every)
            if len(self._waiting) < size and not _shutting_down[0]:
                left_s = min(due_at for _, due_at in self._waiting.values()) - time.monotonic()
                if left_s > 0:
                    self._arrived.clear()
                    with suppress(asyncio.TimeoutError):
                        await asyncio.wait_for(self._arrived.wait(), min(left_s, _POLL_S))
                    continue
            members = list(islice(self._waiting, size))
            requests = [self._waiting.pop(done)[0] for done in members]
            error = await asyncio.wrap_future(self._thread.submit(_run_batch, self._task, requests))
            for done in members:
                if not done.done():
                    done.set_result(error)


@cache
def _background_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop on which the buffers of embedded workers run."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="batch-buffers", daemon=True).start()
    return loop


def _can_wait() -> bool:
    """Return whether this run may wait for other tasks without blocking the worker."""
    try:
        waiting()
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
        ignore_result=task.ignore_result if context.ignore_result is None else context.ignore_result,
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
    """Return the exception that ends a message. Without an `error`, its result is whatever the batch has stored."""
    return Ignore("processed in a batch") if error is None else CeleriacError(f"its batch ended with {error!r}")
