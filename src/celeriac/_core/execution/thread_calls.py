"""The calls that a coroutine task makes on other threads, such as with `asyncio.to_thread` or ``sync_to_async``.

Cancelling the await does not stop such a call. Left alone, the calls of interrupted tasks would go on working, and
would occupy the executor's threads until no other task gets one.

So `run_in_executor` of the event loop is replaced with a function that records each call in the current run. A call is
*abandoned* once its future is cancelled, so that nothing awaits it any more. After a time limit or a termination has
interrupted a run, `stop_thread_calls` raises that interrupt in the threads of the abandoned calls too.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any

from celeriac._core.execution.coroutine_interrupts import as_cancelled
from celeriac._core.execution.thread_interrupts import ThreadShield
from celeriac._core.model.runs.context import Run, get_worker_run
from celeriac._core.model.runs.shield import shields
from celeriac._core.runtime.asyncio_internals import patch_run_in_executor, patch_run_in_executor_of_all_loops
from celeriac._core.runtime.django_threads import close_broken_connections, uses_django

_UNWIND_S = 0.5
"""How long an interrupted call gets to end before it counts as blocked."""


class ThreadCall(asyncio.Future[Any]):
    """The future of one call, which is in `Run.thread_calls` while the call runs."""

    _shield: ThreadShield
    submitted: asyncio.Future[Any]
    """The executor's own future."""

    def __init__(self, loop: asyncio.AbstractEventLoop, run: Run) -> None:
        super().__init__(loop=loop)
        if run.thread_calls is None:
            run.thread_calls = set()
        self._run = run
        self._calls = run.thread_calls
        self._earlier_interrupt = run.interrupted_by
        """The interrupt that the run had before this call, if any. It is not the cause of a later cancellation."""
        self._is_open = False
        """Whether the executor's thread is inside the call, and so may be interrupted."""
        self.is_abandoned = False
        self.ended = threading.Event()

    def cancel(self, msg: Any = None) -> bool:
        """Abandon the call. If an interrupt is the cause, awaiting this future raises that."""
        if self.done():
            return False
        self.is_abandoned = True
        self.submitted.cancel()
        interrupt = self._run.interrupted_by
        if interrupt is None or interrupt is self._earlier_interrupt:
            return super().cancel(msg)
        # `sync_to_async` catches the interrupt, cancels this future and raises what the future raises.
        self.set_exception(as_cancelled(interrupt))
        self.exception()  # mark as retrieved, so that asyncio does not warn
        return True

    def settle(self, submitted: asyncio.Future[Any]) -> None:
        """Take over the outcome of the executor's future."""
        if submitted.cancelled():
            self.cancel()
        elif (error := submitted.exception()) is not None and not self.done():
            self.set_exception(error)
        elif not self.done():
            self.set_result(submitted.result())

    def perform(self, function: Callable[..., Any], *args: Any) -> Any:
        """Make the call, on the executor's thread."""
        # For the time of the call, this thread gets a shield through which another thread can raise an exception in it.
        own = shields.mine
        self._shield = shields.mine = ThreadShield()

        try:
            try:
                self._is_open = True
                self._calls.add(self)
                self._check_connections()
                return None if self.is_abandoned else function(*args)
            finally:
                self._is_open = False
                self._shield.close()
        finally:  # reached also if the interrupt arrives in the block above
            self._is_open = False
            shields.mine = own
            self._calls.discard(self)
            self.ended.set()

    def _check_connections(self) -> None:
        """Drop Django's broken connections before a run first uses this thread, which would otherwise keep them for ever."""
        thread = threading.get_ident()
        if thread not in self._run.used_threads and uses_django():
            self._run.used_threads |= {thread}
            close_broken_connections()

    def interrupt(self, error: BaseException) -> None:
        """Raise `error` in the call, unless it has ended."""
        self._shield.send_interrupt(error, lambda: self._is_open)


def track_thread_calls(loop: asyncio.AbstractEventLoop) -> None:
    """Record in each run the calls that it passes to the loop's `run_in_executor`. Idempotent."""
    patch_run_in_executor(loop, _tracking(type(loop).run_in_executor))


def track_thread_calls_of_all_loops() -> None:
    """Do the same for the loops that tasks create, as with `asyncio.run`. They share the thread of ``sync_to_async``."""
    patch_run_in_executor_of_all_loops(_tracking)


def _tracking(submit: Callable[..., asyncio.Future[Any]]) -> Callable[..., asyncio.Future[Any]]:
    """Return a replacement for the method `run_in_executor`, unless `submit` is one."""

    def run_in_executor(
        loop: asyncio.AbstractEventLoop, executor: Executor | None, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        run = get_worker_run()
        if run is None:
            return submit(loop, executor, func, *args)
        runs_on_threads = executor is None or type(executor).submit is ThreadPoolExecutor.submit
        if not runs_on_threads:
            return submit(loop, executor, func, *args)

        call = ThreadCall(loop, run)
        call.submitted = submit(loop, executor, call.perform, func, *args)
        call.submitted.add_done_callback(call.settle)
        return call

    return submit if getattr(submit, "__module__", None) == __name__ else run_in_executor


def renew_asgiref_executor() -> None:
    """Replace the executor of ``sync_to_async``. One that was created under gevent's patch hangs on real threads."""
    if (asgiref := sys.modules.get("asgiref.sync")) is not None:
        asgiref.SyncToAsync.single_thread_executor = ThreadPoolExecutor(max_workers=1)


def stop_thread_calls(run: Run) -> bool:
    """Raise a run's interrupt in the calls that it has abandoned, and return whether they have ended.

    After a hard limit or a termination this waits without limit, so that the node ends the process, as it does for any
    task that is blocked in C code.
    """
    assert run.interrupted_by is not None
    calls: list[ThreadCall] = [call for call in tuple(run.thread_calls or ()) if call.is_abandoned]
    for call in calls:
        call.interrupt(run.ended_by or run.interrupted_by)
    return all(call.ended.wait(_UNWIND_S if run.ended_by is None else None) for call in calls)
