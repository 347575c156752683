"""Execution of coroutine tasks, one at a time, on a thread's persistent event loop."""

from __future__ import annotations

import contextvars
import inspect
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from celeriac.model.context import get_current_run
from celeriac.model.shield import Guard
from celeriac.pools.coroutine_interrupts import (
    INTERRUPT_ERRORS,
    GuardedCoroutine,
    InterruptibleCoroutine,
    unwrap_interrupt,
)
from celeriac.runtime.fork import after_fork
from celeriac.worker.process import exit_forked_task

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")
R = TypeVar("R")

_CLEANUP_S = 1.0
"""How long an interrupted coroutine may take to finish before it is abandoned."""

_loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()
"""The persistent loops of all runners."""


class CoroutineRunner:
    """A callable that runs a coroutine to completion.

    The thread that created the runner gets a loop on first use and keeps it, so that resources opened by one task (such
    as connection pools) serve the next. A forked process creates its own loop. Other threads use a new loop per
    coroutine. A thread whose loop is already running (an eager call in async code) blocks while another thread runs the
    coroutine.

    Args:
        guard: The guard of the creating thread, if other threads may interrupt it.
    """

    def __init__(self, guard: Guard | None = None) -> None:
        self._guard = guard
        self._thread = threading.get_ident()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0
        self._interruptible: InterruptibleCoroutine | None = None

    def __call__(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run the coroutine and return its result, or raise its exception."""
        import asyncio

        if _is_in_loop():
            return _run_on_new_loop(coroutine)
        if threading.get_ident() != self._thread:
            return asyncio.run(coroutine)
        guard = self._guard
        if guard is None:
            return self._run(coroutine, InterruptibleCoroutine(_unwrap_interrupts(coroutine)))
        try:
            guard.enter()
        except BaseException:
            coroutine.close()
            raise
        try:
            return self._run(coroutine, GuardedCoroutine(_unwrap_interrupts(coroutine), guard))
        finally:
            guard.leave()

    def break_in(self, error: BaseException) -> bool:
        """Raise `error` in the suspended coroutine. Called by a signal handler on the running thread.

        Returns:
            False if no coroutine is suspended. The handler must then raise the error itself.
        """
        import asyncio

        interruptible, loop = self._interruptible, self._loop
        task = None if interruptible is None else interruptible.task
        if interruptible is None or task is None or loop is None or task.done() or asyncio.current_task(loop) is task:
            return False
        loop.call_soon_threadsafe(interruptible.break_in, error)
        return True

    def wake_coroutine(self) -> None:
        """Wake the suspended coroutine, if any, to deliver the guard's deferred interrupt. Called by another thread."""
        interruptible, loop = self._interruptible, self._loop
        if isinstance(interruptible, GuardedCoroutine) and loop is not None:
            try:
                loop.call_soon_threadsafe(interruptible.wake_coroutine)
            except RuntimeError:  # closed: the thread is ending
                return

    def close(self) -> None:
        """Cancel the remaining tasks and close the loop. Idempotent."""
        import asyncio

        loop, self._loop = self._loop, None
        if loop is None or loop.is_closed() or self._pid != os.getpid():
            return
        loop.set_task_factory(None)
        for task in asyncio.all_tasks(loop):
            self._end(loop, task)
        loop.run_until_complete(asyncio.wait([loop.create_task(loop.shutdown_asyncgens())], timeout=_CLEANUP_S))
        loop.close()

    def _run(self, coroutine: Coroutine[Any, Any, Any], interruptible: InterruptibleCoroutine) -> Any:
        import asyncio

        loop = self._loop_of_this_process()
        # The type stubs require a real coroutine; asyncio only requires its methods.
        body: Any = interruptible
        # Bypass any task factory set by user code, which is meant for the user's own asyncio tasks.
        task = interruptible.task = asyncio.Task(body, loop=loop)
        self._interruptible = interruptible
        try:
            return loop.run_until_complete(task)
        finally:
            self._interruptible = None
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()  # interrupted before its first step
            if not task.done():
                self._end(loop, task)
            elif not task.cancelled():
                task.exception()  # mark as retrieved, also if the loop propagated it (SystemExit)
            if task.done():
                interruptible.release_references()

    def _loop_of_this_process(self) -> asyncio.AbstractEventLoop:
        pid = os.getpid()
        if self._loop is None or self._pid != pid or self._loop.is_closed():
            import asyncio

            self._loop = asyncio.new_event_loop()
            self._pid = pid
            _loops.add(self._loop)
        return self._loop

    @staticmethod
    def _end(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
        import asyncio

        task.cancel()
        waiting = asyncio.wait([task], timeout=_CLEANUP_S)
        loop.run_until_complete(asyncio.Task(waiting, loop=loop))
        if task.done() and not task.cancelled():
            task.exception()  # mark as retrieved, so that asyncio does not warn


async def _unwrap_interrupts(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await the coroutine, converting a wrapped interrupt back to its original exception."""
    try:
        return await coroutine
    except INTERRUPT_ERRORS as error:
        broken_by = unwrap_interrupt(error)
    finally:
        run = get_current_run()
        if run is not None and run.is_copy and not run.context.is_eager:  # the body forked; see `_end_copy`
            exit_forked_task(sys.exc_info()[1])
    raise broken_by


def _end_copy() -> None:
    """After a fork in a task: end the copy if it returns to the loop, where from Python 3.12 on it would wait for ever."""
    run = get_current_run()
    if run is not None and not run.context.is_eager:
        for loop in _loops:
            if loop.is_running():
                loop.call_soon(exit_forked_task, None)


if sys.version_info >= (3, 12):
    after_fork(_end_copy)


def _is_in_loop() -> bool:
    """True if the calling thread is running an event loop now."""
    import asyncio  # see CoroutineRunner.__call__

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def run_in_thread(call: Callable[[T], R], given: T) -> R:
    """Return ``call(given)``, run on a new thread in the caller's context without blocking the loop.

    Exceptions propagate. Cancellation is ignored until the call has finished.
    """
    import asyncio  # loaded already: this runs on a loop

    loop = asyncio.get_running_loop()
    over: asyncio.Future[None] = loop.create_future()
    ends: list[R] = []
    errors: list[BaseException] = []

    def target() -> None:
        try:
            ends.append(call(given))
        except BaseException as error:  # noqa: BLE001 - re-raised in the caller
            errors.append(error)
        with suppress(RuntimeError):  # the loop is closed, so the caller is gone
            loop.call_soon_threadsafe(over.set_result, None)

    threading.Thread(target=contextvars.copy_context().run, args=(target,), name="beside", daemon=True).start()
    while not over.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([over])
    if errors:
        raise errors[0]
    return ends[0]


def _run_on_new_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run the coroutine on a thread and a loop of its own, in the caller's context, and wait for its end."""
    import asyncio  # see CoroutineRunner.__call__

    ends: list[Any] = []
    errors: list[BaseException] = []

    def target() -> None:
        try:
            ends.append(asyncio.run(coroutine))
        except BaseException as error:  # noqa: BLE001 - re-raised in the caller
            errors.append(error)

    context = contextvars.copy_context()
    thread = threading.Thread(target=context.run, args=(target,), name="coroutine", daemon=True)
    thread.start()
    thread.join()  # no timeout: the task body may take any time
    if errors:
        raise errors[0]
    return ends[0]
