"""Coroutine tasks on the event loop of an async test.

The fixtures of an async test, such as connections, work only on the test's event loop, so coroutine tasks have to run
on that loop too. But the sandbox's node is synchronous code, and would block the loop.

So while the test awaits the sandbox, another thread runs the node. That thread passes each coroutine task to the test's
loop, and waits for it. If the coroutine awaits the result of another task, the waiting thread runs the node again for
that task, so that runs nest as they do without a loop.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from celeriac._core.execution.coroutine_interrupts import InterruptibleCoroutine
from celeriac._core.runtime.event_loop import borrowed_loop, running_loop
from celeriac.testing.crashes import SandboxKill, kill_coroutine

R = TypeVar("R")

_CHECK_S = 0.05
"""How often the thread that waits for a coroutine checks that its loop still runs."""

_blocked_loops: list[asyncio.AbstractEventLoop | None] = []
"""The event loop of each thread that is inside `blocking_the_loop`, or None for a thread without a loop."""

waiting_thread: ContextVar[Callable[[Callable[[], object]], None] | None] = ContextVar("celeriac_waiter", default=None)
"""In a coroutine on a test's loop: passes a call to the thread that waits for that coroutine."""


@contextmanager
def blocking_the_loop() -> Iterator[None]:
    """Record that the caller's event loop cannot run during the block, because the caller waits for another thread.

    If that thread waited for a coroutine on this loop, neither could continue. `AwaitingLoop` checks for this.
    """
    loop = running_loop()
    _blocked_loops.append(loop)
    try:
        yield
    finally:
        _blocked_loops.remove(loop)


@contextmanager
def holding(lock: threading.RLock) -> Iterator[None]:
    """Hold a lock of the sandbox. While the caller has to wait for the lock, its event loop counts as blocked."""
    if not lock.acquire(blocking=False):
        with blocking_the_loop():
            lock.acquire()  # no timeout: a task body may take any time
    try:
        yield
    finally:
        lock.release()


def context_with(loop: AwaitingLoop | None) -> Context:
    """Return a copy of the current context in which coroutine tasks run on `loop`, or on loops of their own."""
    context = copy_context()
    context.run(borrowed_loop.set, loop)
    return context


class AwaitingLoop:
    """The event loop of a test that awaits the sandbox, on which the sandbox may run coroutine tasks.

    The code that runs tasks finds this object in the context variable `borrowed_loop`, and calls its `run`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.is_cancelled = False
        """Whether the test has stopped waiting. The sandbox then starts no further task."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def lend(self, call: Callable[[], R]) -> R:
        """Return `call()`, made on a thread. A cancellation is passed on to the running tasks, and waits for them."""
        work = self.loop.run_in_executor(None, context_with(self).run, call)
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            self.is_cancelled = True
            self._cancel_tasks()
            await asyncio.gather(work, return_exceptions=True)
            raise

    def run(self, coroutine: Coroutine[Any, Any, Any], run_elsewhere: Callable[[Any], Any]) -> Any:
        """Run a coroutine on the test's loop, and return its result. This is called on the thread that runs the node.

        While it waits, this thread executes the calls that the coroutine passes to it through `waiting_thread`. It also
        checks that the loop still runs. If the loop is blocked or stopped before the coroutine has started, the future
        `outcome` is cancelled, and the coroutine is given to `run_elsewhere`. If that happens later, RuntimeError is
        raised.
        """
        outcome: Future[Any] = Future()
        calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
        # An empty call wakes the wait below as soon as there is an outcome.
        outcome.add_done_callback(lambda _: calls.put(lambda: None))

        async def report() -> None:
            if not outcome.set_running_or_notify_cancel():
                return
            waiting_thread.set(lambda call: calls.put(partial(context_with(self).run, call)))
            try:
                outcome.set_result(await coroutine)
            except BaseException as error:  # noqa: BLE001 - raised again in the caller
                outcome.set_exception(error)

        with suppress(RuntimeError):  # the loop is closed, which the wait notices
            self.loop.call_soon_threadsafe(self._start, report, context=context_with(None))

        while not outcome.done():
            try:
                call = calls.get(timeout=_CHECK_S)
            except Empty:
                call = partial(self._give_up_if_stalled, outcome)
            call()

        return context_with(None).run(run_elsewhere, coroutine) if outcome.cancelled() else outcome.result()

    def _start(self, body: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start `body` as an asyncio task, into which a simulated crash can be raised. This is called on the loop."""
        main: Any = InterruptibleCoroutine(body())  # asyncio accepts it as a coroutine; the type stubs do not
        kill_coroutine.set(partial(self._kill, main))
        task = asyncio.Task(main, loop=self.loop)
        main.task = task
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self.is_cancelled:
            self.loop.call_soon(task.cancel)

    def _kill(self, main: InterruptibleCoroutine) -> None:
        """Raise `SandboxKill` in the main coroutine of a run, unless that coroutine is the caller.

        The caller raises the exception in its own code too. But if the caller is a subtask or a thread, the main
        coroutine may not be awaiting it, and would go on.
        """
        if running_loop() is not self.loop or asyncio.current_task() is not main.task:
            self.loop.call_soon_threadsafe(main.break_in, SandboxKill("killed in the sandbox"))

    def _cancel_tasks(self) -> None:
        for task in self._tasks:
            self.loop.call_soon(task.cancel)  # after it has begun, so that it reports the cancellation

    def _give_up_if_stalled(self, outcome: Future[Any]) -> None:
        """If the loop does not run, cancel the outcome of a coroutine that has not started, or raise RuntimeError."""
        is_stalled = not self.loop.is_running() or self.loop in _blocked_loops
        if is_stalled and not outcome.cancel() and not outcome.done():
            with suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(self._cancel_tasks)
            raise RuntimeError(
                "the test has blocked or stopped its event loop while this task was running on it; await adrain(), "
                "aadvance() or the result instead of calling drain(), advance() or get()"
            )
