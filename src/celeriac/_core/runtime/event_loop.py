"""The event loop that a process's start-up code shares with its coroutine tasks.

*Start-up code* is the user's code that a child runs before its first task: the receivers of ``worker_process_init``,
and the app's *preloads*, which are functions that set up resources for tasks. It may open an async connection, and that
works only on the loop on which it was opened. The code has then *kept* the loop, and the loop is *shared*: coroutine
tasks have to run on it, whichever thread calls them. `ProcessLoop.starting` detects this by counting the references to
the loop before and after the start-up code.

asyncio is imported on demand, so that a worker without coroutines does not load it.
"""

from __future__ import annotations

import sys
import threading
import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol

from celeriac._core.runtime.asyncio_internals import find_running_loop
from celeriac._core.system.fork import after_fork
from celeriac._core.system.interpreter import reference_count

if TYPE_CHECKING:
    import asyncio

CLEANUP_S = 1.0
"""How long asyncio tasks get to finish after cancellation."""


class _LoopOffer:
    """The loop that is *offered* to start-up code as asyncio's current one, or None if asyncio is not imported."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self.loop = loop
        self._references = 0

    def count_references(self) -> None:
        """Count the references to the loop, before start-up code can add any."""
        self._references = reference_count(self.loop)

    def is_kept(self) -> bool:
        """Return whether the loop has gained references. Connections, futures and asyncio tasks refer to their loop."""
        return reference_count(self.loop) > self._references


class ProcessLoop:
    """An event loop that is created on demand, and the knowledge of which thread may run it.

    At first, the thread that has run the start-up code runs the loop itself whenever it has a coroutine. If another
    thread needs the loop while it is idle, `running` gives it a background thread, to which all threads then submit.
    """

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._starting_thread_id = 0
        """The thread that ran the start-up code."""
        self._offer: _LoopOffer | None = None
        """Set while the start-up code runs."""

        self.is_shared = False
        """Whether start-up code has kept the loop, for example in a connection. All threads must then use it."""
        self.is_lent = False
        """Whether any thread may run the loop while it is idle, as in a test's sandbox.

        While the loop is busy, a task then uses another loop instead of submitting its coroutine to this one.
        """

        self._is_inherited = False
        """Whether asyncio's current loop may be that of the parent process."""
        self._inherited: list[object] = []
        """The loops of parent processes. They are kept here so that they are never finalized; see `forget`."""

        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        """The background thread that `running` has started, if any."""

    def get(self) -> asyncio.AbstractEventLoop:
        """Return the loop, which is created if there is no open one."""
        if self._loop is None or self._loop.is_closed():
            import asyncio

            self._loop = asyncio.new_event_loop()
            self._thread = None
        return self._loop

    def take(self) -> asyncio.AbstractEventLoop:
        """Return a loop for the caller to run. If another thread is running the present loop, a new one replaces it."""
        if self._loop is not None and self._loop.is_running():
            self._loop = None
        return self.get()

    @property
    def is_in_use(self) -> bool:
        """Whether a worker has run start-up code with this loop."""
        return bool(self._starting_thread_id) or self.is_shared

    def is_running(self) -> bool:
        """Return whether any thread is running the loop."""
        return self._loop is not None and self._loop.is_running()

    def is_idle_here(self) -> bool:
        """Return whether the calling thread may run the loop itself."""
        is_own = self.is_lent or (self._starting_thread_id == threading.get_ident() and self._thread is None)
        return is_own and (self._loop is None or not self._loop.is_running())

    @contextmanager
    def starting(self, *, is_empty: bool) -> Iterator[None]:
        """Enclose the start-up code, and find out whether it keeps the loop.

        The loop becomes asyncio's current one. If the block sets another, that becomes the loop of the process.

        `is_empty` says that there is no start-up code. The references to the loop are then not counted, because
        counting takes seconds on PyPy.

        The block has kept the loop, which makes `is_shared` true, if it has left further references to it or has
        ended with another loop than the one it was offered. If asyncio was not imported before the block, none was
        offered.
        """
        self._starting_thread_id = threading.get_ident()
        if "asyncio" in sys.modules:
            self._make_current()
        if is_empty:
            yield
            return

        offer = self._offer = _LoopOffer(self._loop)
        offer.count_references()
        try:
            yield
        finally:
            self._offer = None

        if offer.loop is None and self._loop is not None:  # the block has imported asyncio, and has used this loop
            sys.modules["asyncio"].set_event_loop(self._loop)
        if "asyncio" in sys.modules:
            self._adopt_current()
            self.is_shared |= self._loop is not offer.loop or offer.is_kept()

    @contextmanager
    def importing_driver(self) -> Iterator[None]:
        """Enclose the import of a driver that may import asyncio, although Celeriac uses it without a loop.

        If asyncio is first imported during the start-up code, `starting` has no references to compare, and assumes that
        the code has kept the loop. That would be wrong for code that has only sent a task, and so loaded a driver. In
        that case the loop is offered and its references are counted here, as if asyncio had been imported before.
        """
        had_asyncio = "asyncio" in sys.modules
        yield

        has_added_asyncio = not had_asyncio and "asyncio" in sys.modules
        if has_added_asyncio and self._offer is not None and self._starting_thread_id == threading.get_ident():
            self._make_current()
            self._offer.loop = self._loop
            self._offer.count_references()

    def call(self, function: Callable[..., Any], /, **named: Any) -> Any:
        """Return ``function(**named)``. If that is a coroutine, run it on the loop and return its result."""
        self._stop_thread()  # the function may run the loop itself
        value = function(**named)
        if not isinstance(value, Coroutine):
            return value
        import asyncio

        self.is_shared = True
        loop = self.get()
        if self.is_idle_here() and running_loop() is None:
            return loop.run_until_complete(value)
        return asyncio.run_coroutine_threadsafe(value, self.running()).result()

    def running(self) -> asyncio.AbstractEventLoop:
        """Return the loop, after giving it a thread of its own if nothing runs it."""
        with self._lock:
            loop = self.get()
            if self._thread is None and not loop.is_running():
                self._thread = threading.Thread(target=_run_until_stopped, args=(loop,), name="event-loop", daemon=True)
                self._thread.start()
        return loop

    def close(self) -> None:
        """Cancel what is left on the loop and close it, unless user code is running it. Idempotent."""
        self._stop_thread()
        loop = self._loop
        self._loop = None
        if loop is not None and not loop.is_closed() and not loop.is_running():
            close_loop(loop)

    def _stop_thread(self) -> None:
        """End the thread that `running` has started, if any, unless a coroutine blocks it."""
        loop = self._loop
        thread = self._thread
        if loop is None or thread is None or loop.is_closed():
            return
        stop = loop.call_soon_threadsafe(loop.stop)
        thread.join(CLEANUP_S)
        stop.cancel()  # if a coroutine has blocked the loop, it must not stop later, while it is still in use
        if not thread.is_alive():
            self._thread = None

    def _make_current(self) -> None:
        self._adopt_current()
        sys.modules["asyncio"].set_event_loop(self.get())

    def _adopt_current(self) -> None:
        """Use asyncio's current loop from now on, unless it is closed or may be that of the parent process."""
        import asyncio

        if self._is_inherited:
            self._is_inherited = False
            return
        with warnings.catch_warnings(), suppress(RuntimeError):  # there is none, for example after `asyncio.run`
            warnings.simplefilter("ignore", DeprecationWarning)  # about creating one
            current = asyncio.get_event_loop()
            if not current.is_closed():
                self._loop = current

    def forget(self) -> None:
        """Drop the parent's loop in a forked process. It is never finalized, because both share its selector."""
        self._inherited.append(self._loop)
        self._loop = None
        self._thread = None
        self._lock = threading.Lock()
        self.is_shared = False
        self.is_lent = False
        self._starting_thread_id = 0
        self._is_inherited = "asyncio" in sys.modules


process_loop = ProcessLoop()
after_fork(process_loop.forget)
preload_loop = ProcessLoop()
"""The loop of async preloads outside a worker's processes. It is closed when they are unloaded."""
after_fork(preload_loop.forget)
receiver_loop = ProcessLoop()
"""The loop of the async receivers of signals that belong to no run, such as `task_revoked`."""
after_fork(receiver_loop.forget)


class BorrowedLoop(Protocol):
    """The event loop of an async test, which waits while a sandbox runs the test's tasks on another thread."""

    loop: asyncio.AbstractEventLoop
    is_cancelled: bool
    """Whether the test has stopped waiting."""

    def run(self, coroutine: Coroutine[Any, Any, Any], run_elsewhere: Callable[[Any], Any]) -> Any:
        """Run the coroutine on the loop, or with `run_elsewhere` if the loop cannot start it, and return its result."""
        ...


borrowed_loop: ContextVar[BorrowedLoop | None] = ContextVar("celeriac_borrowed_loop", default=None)
"""If set, coroutine tasks and async preloads use this loop."""


def loop_of_tasks() -> ProcessLoop:
    """Return the `ProcessLoop` for coroutine tasks: `preload_loop` if that is shared, and otherwise `process_loop`."""
    return preload_loop if preload_loop.is_shared else process_loop


def share_a_loop() -> asyncio.AbstractEventLoop:
    """Make the coroutine tasks of all threads use one loop, on which a preload can open connections, and return it."""
    if (borrowed := borrowed_loop.get()) is not None:
        return borrowed.loop
    shared = process_loop if process_loop.is_in_use else preload_loop
    shared.is_shared = True
    return loop_of_tasks().get()


def _run_until_stopped(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        with suppress(SystemExit, KeyboardInterrupt):  # from code that a task left behind; other tasks need the loop
            loop.run_forever()
            return


def close_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the tasks of a loop that is not running, wait at most `CLEANUP_S` seconds for them, and close it."""
    import asyncio

    loop.set_task_factory(None)  # a factory set by user code might raise
    left = asyncio.all_tasks(loop)
    for task in left:
        task.cancel()

    waiting = loop.create_task(asyncio.wait([*left, loop.create_task(loop.shutdown_asyncgens())], timeout=CLEANUP_S))
    while not waiting.done():
        with suppress(SystemExit):  # that of a nested task stops the loop again in each task that awaits it
            loop.run_until_complete(waiting)
    loop.close()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that the calling thread is running, or None. Does not import asyncio."""
    if "asyncio" not in sys.modules:
        return None
    return find_running_loop()
