"""Drivers, which let functions and coroutines share one implementation of durable calls.

A durable call, such as `durable.step`, has a blocking form and an ``async`` form. Both are implemented by one
coroutine, which delegates its blocking operations to a *driver*. `ON_LOOP` awaits them on the event loop. `BLOCKING`
performs them directly and never yields, so `run_blocking` can run the same coroutine in a plain function.
"""

from __future__ import annotations

import inspect
import sys
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, wait
from contextvars import copy_context
from typing import Any, Protocol, TypeVar

from celeriac._client.blocking import run_in_thread
from celeriac._core.runtime.off_loop import THREADS_MAX, OffLoopCall, thread_pool
from celeriac.result.base import ResultBase

T = TypeVar("T")

END: Any = object()
"""The sentinel that `Driver.next_item` returns after the last item."""

_SETTLE_ITERATIONS = 10
"""Enough event loop iterations for a task's outcome to pass through a few levels of `gather` or `wait`."""
_SETTLE_S = 0.001


class Driver(Protocol):
    """The operations that differ between a function and a coroutine."""

    async def do_io(self, call: Callable[[], T]) -> T:
        """Make a call that may wait for a server."""
        ...

    async def do_with_queries(self, call: Callable[[], T]) -> T:
        """Like `do_io`, for a call that reaches user code which may use Django's ORM, such as a signal receiver."""
        ...

    async def perform(self, task: Any, work: Callable[[], Any], on_return: Callable[[], None]) -> Any:
        """Run user code in the web framework's context. Its transaction commits before the step is recorded.

        If that context is no transaction, `on_return` is called inside it, after `work` has returned.
        """
        ...

    def iterate(self, items: Any) -> Any:
        """Return the iterator over the items of a `durable.loop`."""
        ...

    def next_item(self, iterator: Any) -> Any:
        """Return the next item or `END`. On an event loop, return an awaitable of it for `perform` to await."""
        ...

    async def close(self, iterator: Any) -> None:
        """Close the iterator if it is a generator."""
        ...

    async def sleep(self, duration_s: float) -> None:
        """Wait in this process."""
        ...

    async def settle(self) -> None:
        """Pause briefly, so that the other threads or asyncio tasks of the run can go on."""
        ...

    async def wait_for(self, future: Future[None], timeout_s: float) -> bool:
        """Wait until a future is done, and return whether it is."""
        ...


class _Blocking:
    """The driver of functions."""

    async def do_io(self, call: Callable[[], T]) -> T:
        return call()

    async def do_with_queries(self, call: Callable[[], T]) -> T:
        return call()

    async def perform(self, task: Any, work: Callable[[], Any], on_return: Callable[[], None]) -> Any:
        integration = task.app._celeriac.integration
        if integration is None:
            return work()

        def finish() -> Any:
            value = work()
            if not integration.is_transactional:
                on_return()
            return value

        return integration.run(task.request, finish)

    def iterate(self, items: Any) -> Any:
        return iter(items)

    def next_item(self, iterator: Any) -> Any:
        return next(iterator, END)

    async def close(self, iterator: Any) -> None:
        if inspect.isgenerator(iterator):
            iterator.close()

    async def sleep(self, duration_s: float) -> None:
        time.sleep(duration_s)  # noqa: ASYNC251 - never on a loop

    async def settle(self) -> None:
        await self.sleep(_SETTLE_S)

    async def wait_for(self, future: Future[None], timeout_s: float) -> bool:
        return bool(wait([future], timeout_s).done)


class _OnLoop:
    """The driver of coroutines."""

    async def do_io(self, call: Callable[[], T]) -> T:
        return await run_in_thread(call)

    async def do_with_queries(self, call: Callable[[], T]) -> T:
        off_loop = OffLoopCall(call, copy_context(), thread_pool("durable-call", THREADS_MAX))
        await sys.modules["asyncio"].get_running_loop().run_in_executor(off_loop.executor, off_loop.run)
        return off_loop.result()

    async def perform(self, task: Any, work: Callable[[], Any], on_return: Callable[[], None]) -> Any:
        integration = task.app._celeriac.integration

        async def finish() -> Any:
            # `work` may be a plain function too. That shows only after it has run, so refusing it with an error would
            # make a retry repeat its work.
            value = work()
            # The result that `delay` returns can be awaited too, but here it is the value of the step.
            is_pending = inspect.isawaitable(value) and not isinstance(value, ResultBase)
            if is_pending:
                value = await value
            if integration is not None and not integration.is_transactional:
                on_return()
            return value

        if integration is None:
            return await finish()
        return await integration.arun(task.request, finish)

    def iterate(self, items: Any) -> Any:
        return aiter(items)

    def next_item(self, iterator: Any) -> Any:
        return anext(iterator, END)

    async def close(self, iterator: Any) -> None:
        if inspect.isasyncgen(iterator):
            await iterator.aclose()  # pyright: ignore[reportGeneralTypeIssues] - narrowed to Never

    async def sleep(self, duration_s: float) -> None:
        await sys.modules["asyncio"].sleep(duration_s)

    async def settle(self) -> None:
        for _ in range(_SETTLE_ITERATIONS):
            await self.sleep(0)

    async def wait_for(self, future: Future[None], timeout_s: float) -> bool:
        asyncio = sys.modules["asyncio"]
        done, _ = await asyncio.wait([asyncio.wrap_future(future)], timeout=timeout_s)
        return bool(done)


BLOCKING: Driver = _Blocking()
ON_LOOP: Driver = _OnLoop()


def run_blocking(call: Coroutine[Any, Any, T]) -> T:
    """Run a durable call that has the driver `BLOCKING`."""
    try:
        call.send(None)
    except StopIteration as stop:
        value: T = stop.value
        return value
    raise AssertionError("a blocking call has yielded")


def is_asyncio_cancellation(error: BaseException) -> bool:
    """Return whether an error is `asyncio.CancelledError`, without importing asyncio."""
    cancelled_error = getattr(sys.modules.get("asyncio"), "CancelledError", ())  # another thread may be importing it
    return isinstance(error, cancelled_error)
