"""Forming the batches of a batch task in a worker, and giving each item its outcome.

The package's docstring says when the `BatchBuffer` of a task calls the body. It also does so when the worker is
shutting down. Each message has a `Run` of its own, and the body runs in one more `Run`, which belongs to no message.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import islice
from math import inf
from types import TracebackType
from typing import Any, NamedTuple

from celeriac._core.execution.coroutine_interrupts import INTERRUPT_ERRORS, InterruptibleCoroutine, unwrap_interrupt
from celeriac._core.execution.cuda import cuda_state
from celeriac._core.execution.main_thread import main_thread
from celeriac._core.execution.thread_calls import ThreadCall
from celeriac._core.model.errors import Reject, Retry, SoftTimeLimitExceeded
from celeriac._core.model.runs.context import Context, Run, awaited_in, time_limits_of, under_limits
from celeriac._core.model.runs.exception_groups import ungrouped
from celeriac._core.model.runs.handed_back import HandedBack
from celeriac._core.model.runs.run import Usage
from celeriac._core.model.runs.task_exit import TimeLimitExit, reported_error
from celeriac._core.pools.variables import JobContexts, set_start_values
from celeriac._core.runtime.django_threads import adopt_locals

_POLL_S = 0.2
"""How often a buffer with messages checks whether the worker is shutting down."""
_UNWIND_S = 1.0
"""How long a body may go on after its hard time limit before it is left behind."""
_REPORT_S = 0.5
"""How long a batch waits for the items of the previous one to report their outcomes. Only slow hooks take that long."""
_NO_SHARE = Usage(runs=1, cpu_s=0.0, batch_size=1)
"""What a call has used if it is interrupted before its batch ends."""

BODY_SCOPES: list[Callable[[Any], AbstractContextManager[None]]] = []
"""The context managers that enclose the body of each batch in a worker, on its thread. They are given the task."""

collector: contextvars.ContextVar[Callable[[Run, Any], Awaitable[Any]] | None] = contextvars.ContextVar(
    "celeriac_batch_collector", default=None
)
"""Takes the items in place of the task's buffer. The sandbox forms its batches with it."""


class BatchItems(list[Any]):
    """The argument that makes a call of a batch task run its body, whereas any other argument is one item.

    Attributes:
        runs: The run of each item, or None if the only item belongs to the current run.
    """

    def __init__(self, items: Iterable[Any], runs: Sequence[Run] | None = None) -> None:
        super().__init__(items)
        self.runs = runs


class RetryOfItems(Retry):
    """The exception of `Task.retry` in the body of a batch.

    The body may raise it for all items, or return it as the value of some. The coroutine of each such item then calls
    `retry_item`, which retries that item's own message.
    """

    retry_item: Callable[[], object]
    """Retries the current run, and always raises."""


class Raised(NamedTuple):
    """The outcome of an item that has failed."""

    error: BaseException
    trace: TracebackType | None
    """Kept apart, because many items share the error, and each adds its own frames when it raises that."""


def outcomes_of(name: str, count: int, returned: object) -> Sequence[Any]:
    """Return the value or the `Raised` of each of `count` items, given what the body has returned or raised."""
    if returned is None or isinstance(returned, Raised):
        return [returned] * count
    if not isinstance(returned, (list, tuple)):
        problem = TypeError(f"{name} returned {type(returned).__name__}; return a list with a value per item, or None")
        return [Raised(problem, None)] * count
    if len(returned) != count:
        text = f"{name} returned {len(returned)} values for {count} items; return one per item, in their order"
        return [Raised(ValueError(text), None)] * count
    return [Raised(one, one.__traceback__) if isinstance(one, BaseException) else one for one in returned]


def value_of(outcome: Any) -> Any:
    """Return the value of an item, or raise its exception."""
    if type(outcome) is Raised:
        if isinstance(again := ungrouped(outcome.error), RetryOfItems):
            again.retry_item()
        raise BaseException.with_traceback(outcome.error, outcome.trace)
    return outcome


def limits_of_batch(runs: Iterable[Run]) -> list[tuple[float, BaseException]]:
    """Return the time limits of a batch as pairs of seconds and the exception to raise, the soft limit first.

    Each is the shortest among the items. A soft limit is left out unless it comes before the hard one.
    """
    soft_s = inf
    hard_s = inf
    for soft, hard in {time_limits_of(run.context) for run in runs}:
        soft_s = min(soft_s, soft or inf)
        hard_s = min(hard_s, hard or inf)
    limits: list[tuple[float, BaseException]] = [(soft_s, SoftTimeLimitExceeded())] if soft_s < hard_s else []
    return [*limits, (hard_s, TimeLimitExit(hard_s))] if hard_s < inf else limits


async def await_batch(task: Any, body: Coroutine[Any, Any, Any]) -> Any:
    """Await the body of a batch in a run of its own."""
    return await awaited_in(Run(task, Context()), body)


async def _check_cuda(outcomes: Sequence[Any]) -> None:
    """If an item has failed, find out whether its batch has broken the CUDA context, before another batch begins."""
    if cuda_state.is_in_use() and any(type(outcome) is Raised for outcome in outcomes):
        await cuda_state.acheck()


class _Member(NamedTuple):
    """One message in the buffer, with its run and its item."""

    run: Run
    item: Any
    due_at: float
    """When it stops waiting for more items, by the clock of the event loop."""
    job: asyncio.Task[Any] | None
    """The asyncio task that runs the message. It ends once it has handed the outcome over for the node."""


def _items_of(members: Sequence[_Member]) -> BatchItems:
    return BatchItems([member.item for member in members], [member.run for member in members])


def _new_thread() -> Executor:
    """Return a thread for plain bodies, which has the context variables of the process's start."""

    def prepare() -> None:
        set_start_values()
        adopt_locals()

    return ThreadPoolExecutor(1, "batch", initializer=prepare)


class BatchBuffer:
    """The messages of one task that wait in this process. Their batches run one at a time.

    Args:
        task: The task.
        body: Processes a batch. It is awaited if the task runs on the loop, and otherwise called on a thread.
        size: The most items in a batch.
        keeps_variables: Whether the context variables that a plain body sets reach the next batch, as in Celery.
    """

    def __init__(
        self, task: Any, body: Callable[[BatchItems], Any], size: int, *, keeps_variables: bool = False
    ) -> None:
        self._task = task
        self._body = body
        self._size = size
        self._plain_body = self._call_body if keeps_variables else JobContexts(may_share=False).wrap(self._call_body)
        self._waiting: dict[asyncio.Future[Any], _Member] = {}
        """The items that are in no batch yet, oldest first, each under the future that gets its outcome."""
        self._running: dict[asyncio.Future[Any], _Member] = {}
        """The items of the running batch, without those whose coroutines were interrupted."""
        self._reporting: list[asyncio.Task[Any]] = []
        """The jobs of the last batch, which the next one waits for."""
        self._due_at = inf
        """The earliest `due_at` among the waiting items, at which a batch runs even if it is not full."""
        self._changed = asyncio.Event()
        """Wakes `_flush` to check again whether a batch is full or due."""
        self._flusher: asyncio.Task[None] | None = None
        self._own_thread = _new_thread()
        self._call: tuple[asyncio.Future[Any], Callable[[BaseException], None]] | None = None
        """The future of the running execution of the body, and the function that raises an exception in it."""

    @property
    def _needs_main_thread(self) -> bool:
        return main_thread.is_lent and not self._task._celeriac.runs_on_loop

    @property
    def _thread(self) -> Executor:
        """The thread of a plain body: that of its preload, unless it has none or an earlier batch is stuck there."""
        return main_thread if main_thread.is_lent and not main_thread.is_stuck else self._own_thread

    @property
    def _can_return_messages(self) -> bool:
        """Whether the messages are still in the broker. With ``acks_late=False``, they are acknowledged already."""
        return self._task._celeriac.policy.acks_late is not False

    @property
    def _needs_new_process(self) -> bool:
        """Whether this process must not run the waiting items.

        That is so if its CUDA context is broken, or if a body that was left behind holds the thread of the preload. In
        the second case, items that cannot return to their queue run on another thread instead.
        """
        if cuda_state.is_broken:
            return True
        return main_thread.is_stuck and self._needs_main_thread and self._can_return_messages

    def call_for(self, run: Run) -> asyncio.Future[Any] | None:
        """Return the future of the body if it is processing the item of `run`, or else None. Any thread may ask."""
        is_running = any(member.run is run for member in tuple(self._running.values()))
        call = self._call
        return call[0] if is_running and call is not None else None

    async def add(self, run: Run, item: Any, wait_s: float) -> Any:
        """Return the value of an item once its batch has run, which begins within `wait_s` unless another is running."""
        loop = asyncio.get_running_loop()
        # The last attempt of a message that keeps crashing runs alone in the process. No other message arrives
        # meanwhile, so the item does not wait for any.
        if run.context.attempt > 1 and run.context.attempt >= self._task.app.conf["task_crash_limit"]:
            wait_s = 0.0

        run.batch_usage = _NO_SHARE
        done = loop.create_future()
        due_at = loop.time() + wait_s
        self._waiting[done] = _Member(run, item, due_at, asyncio.current_task())

        if due_at < self._due_at or len(self._waiting) == self._size:
            self._due_at = min(self._due_at, due_at)
            self._changed.set()
        if self._flusher is None or self._flusher.done():
            self._flusher = contextvars.Context().run(loop.create_task, self._flush())  # not as part of this run

        try:
            outcome = await done
        except INTERRUPT_ERRORS as error:
            # Only this item is interrupted, and the body goes on for the others. If it was the last item of its batch,
            # the body is interrupted too. The item then waits for the body to end, so that the node still sees a
            # running task, and kills the process if the body is stuck.
            if self._running.pop(done, None) and not self._running and self._call is not None:
                call, interrupt = self._call
                interrupt(unwrap_interrupt(error))
                await asyncio.wait([call])
            raise
        finally:
            self._waiting.pop(done, None)
        return value_of(outcome)

    async def _flush(self) -> None:
        """Run each batch when it is full or due, until no message waits."""
        set_start_values()  # each coroutine body runs in a copy of this context
        loop = asyncio.get_running_loop()
        while self._waiting:
            left_s = self._due_at - loop.time()
            is_stopping = next(iter(self._waiting.values())).run.context.is_stopping
            is_filling = len(self._waiting) < self._size and left_s > 0
            if is_filling and not is_stopping and not self._needs_new_process:
                self._changed.clear()
                timer = loop.call_later(min(left_s, _POLL_S), self._changed.set)
                await self._changed.wait()
                timer.cancel()
                continue

            # The next body may crash the process. A finished item whose outcome was still here would then run again.
            if self._reporting:
                await asyncio.wait(self._reporting, timeout=_REPORT_S)
                self._reporting = []
                continue

            # In a declared pool, other tasks use the main thread too. The batch goes on filling until it has its turn.
            async with main_thread.turn if self._needs_main_thread else nullcontext():
                if self._needs_new_process:
                    self._hand_back_waiting()
                else:
                    await self._run_next()
        self._due_at = inf

    async def _run_next(self) -> None:
        """Form a batch of the oldest items, if any still wait, run it, and give each its outcome."""
        members = {done: self._waiting.pop(done) for done in [*islice(self._waiting, self._size)]}
        self._due_at = min((member.due_at for member in self._waiting.values()), default=inf)
        members = {done: member for done, member in members.items() if not done.cancelled()}
        if not members:
            return

        self._running = dict(members)
        returned = await self._run_measured([*members.values()])
        self._reporting = [member.job for member in self._running.values() if member.job is not None]
        self._running = {}
        self._call = None  # its future has the values or the error of the batch

        outcomes = outcomes_of(self._task.name, len(members), returned)
        await _check_cuda(outcomes)
        for done, outcome in zip(members, outcomes, strict=True):
            if not done.done():
                done.set_result(outcome)

    def _hand_back_waiting(self) -> None:
        """Return the waiting items to their queue, for the process that replaces this one. Those that cannot, fail."""
        error_class = HandedBack if self._can_return_messages else Reject
        for done in self._waiting:
            if not done.done():
                done.set_result(Raised(error_class("its process is being replaced", requeue=True), None))
        self._waiting.clear()

    async def _run_measured(self, members: Sequence[_Member]) -> object:
        """Like `_run`, and give each item that is still in the batch its share of the time, for the statistics."""
        began_at = time.monotonic()
        # The process runs one batch at a time and little else, so the threads of a model count too.
        cpu_before_s = time.process_time()
        returned = await self._run(members)

        size = max(1, len(self._running))
        cpu_s = time.process_time() - cpu_before_s
        usage = Usage(runs=1, cpu_s=cpu_s / size, batch_s=time.monotonic() - began_at, batch_size=size)
        for member in self._running.values():
            member.run.batch_usage = usage
        return returned

    async def _run(self, members: Sequence[_Member]) -> object:
        """Call the body within its time limits. Return what it returns, or a `Raised`."""
        loop = asyncio.get_running_loop()
        call: asyncio.Future[Any]
        if self._task._celeriac.runs_on_loop:
            coroutine: Any = InterruptibleCoroutine(self._await_body(members))
            call = asyncio.Task(coroutine, loop=loop)
            coroutine.task = call
            interrupt = coroutine.break_in
        else:
            call = on_thread = ThreadCall(loop, Run(self._task, Context()))
            on_thread.submitted = loop.run_in_executor(
                self._thread, on_thread.perform, partial(self._plain_body, members)
            )
            on_thread.submitted.add_done_callback(on_thread.settle)
            interrupt = on_thread.interrupt

        self._call = call, interrupt
        began_at = loop.time()
        hard_limit = None
        for limit_s, error in limits_of_batch(member.run for member in members):
            await asyncio.wait([call], timeout=began_at + limit_s - loop.time())
            if not call.done():
                interrupt(error)
                hard_limit = error if isinstance(error, TimeLimitExit) else None
        # After a hard limit the body gets only a short time to unwind, and is then left behind.
        await asyncio.wait([call], timeout=None if hard_limit is None else _UNWIND_S)

        if not call.done():
            assert hard_limit is not None
            call.cancel()
            # A thread cannot be stopped, so later batches get a new one. The stuck call is also entered in the run of
            # the first item, as if that run had made it. The outcome of that run makes the worker replace this process.
            # If all items were interrupted, one of them is still waiting in `add`.
            if isinstance(call, ThreadCall):
                main_thread.leave_behind()
                self._own_thread = _new_thread()
                for member in [*islice(self._running.values(), 1)] or members:
                    member.run.thread_calls = {call}
                    member.run.interrupted_by = hard_limit
            return Raised(reported_error(hard_limit), None)

        # An interrupt can also arrive just before or after the body.
        failure = asyncio.CancelledError() if call.cancelled() else call.exception()
        returned = call.result() if failure is None else Raised(failure, None)
        if hard_limit is not None and isinstance(returned, Raised):
            return Raised(reported_error(hard_limit), returned.trace)
        return returned

    def _scopes(self, members: Sequence[_Member]) -> ExitStack:
        """Enter the contexts around the body: the named limits that the items have run under, and `BODY_SCOPES`."""
        with ExitStack() as scopes:
            scopes.enter_context(under_limits(member.run.limited_call for member in members))
            for scope in BODY_SCOPES:
                scopes.enter_context(scope(self._task))
            return scopes.pop_all()

    def _call_body(self, members: Sequence[_Member]) -> object:
        items = _items_of(members)
        try:
            with self._scopes(members):
                return self._body(items)
        except BaseException as error:  # noqa: BLE001 - it is the outcome of every item
            return Raised(error, error.__traceback__)

    async def _await_body(self, members: Sequence[_Member]) -> object:
        items = _items_of(members)
        try:
            with self._scopes(members):
                return await await_batch(self._task, self._body(items))
        except BaseException as error:  # noqa: BLE001 - it is the outcome of every item
            return Raised(unwrap_interrupt(error), error.__traceback__)
