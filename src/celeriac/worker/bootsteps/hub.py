"""The node's one thread for user code, and its timer.

Bootsteps, timers, custom remote commands, message callbacks and the node's signals all run on this thread, one at a
time. Code that blocks it delays only other user code: no other thread of the node waits for it while tasks are held.

The event loop of this thread is what Celery calls the hub. It is separate from the node's own loop.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import selectors
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from datetime import datetime
from functools import partial
from typing import Any

from celeriac._core.runtime.dispatch import Signal
from celeriac._core.runtime.throttle import LogThrottle
from celeriac._core.system.processes import exit_code_of
from celeriac._core.system.sockets import Wakeup

log = logging.getLogger("celeriac.worker")

NOTIFICATIONS_MAX = 20_000
"""The most calls that may wait when `Hub.notify` adds one. Each may keep a task message in memory."""
_WAIT_MAX_S = 60.0
_LOG_INTERVAL_S = 30.0


def name_of(function: Any) -> str:
    """Return the name of a function or method for a log line."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(signal := getattr(function, "__self__", None), Signal):
        return f"a receiver of {signal.name}"
    return getattr(function, "__qualname__", None) or repr(function)


class TimerEntry:
    """A scheduled call, which `cancel` withdraws."""

    def __init__(self, call: partial[object], interval_s: float | None = None) -> None:
        self.call = call
        self.interval_s = interval_s
        self.canceled = False

    @property
    def cancelled(self) -> bool:
        """An alias of `canceled`."""
        return self.canceled

    def cancel(self) -> None:
        """Prevent all further calls. Idempotent."""
        self.canceled = True


class WorkerTimer:
    """The type of ``worker.timer``. Any thread may schedule calls; they run on the thread for user code.

    An exception from a call is logged, and a repeated call continues. `priority` is accepted and ignored.
    """

    def __init__(self, wake: Callable[[], object]) -> None:
        self._wake = wake
        self._added: deque[tuple[float, int, TimerEntry]] = deque()
        """New calls from any thread, as (monotonic due time, serial number, entry). The number orders equal times."""
        self._heap: list[tuple[float, int, TimerEntry]] = []
        """The calls that `run_due` has taken over from `_added`. Only the thread that runs them reorders it."""
        self._numbers = itertools.count()

    def call_after(
        self,
        secs: float,
        fun: Callable[..., object],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        priority: int = 0,
    ) -> TimerEntry:
        """Call ``fun(*args, **kwargs)`` once, after `secs` seconds."""
        return self._add(time.monotonic() + secs, TimerEntry(partial(fun, *args, **(kwargs or {}))))

    def call_at(
        self,
        eta: datetime | float,
        fun: Callable[..., object],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        priority: int = 0,
    ) -> TimerEntry:
        """Call ``fun(*args, **kwargs)`` once, at `eta`: a datetime or a value of ``time.monotonic()``."""
        delay_s = eta.timestamp() - time.time() if isinstance(eta, datetime) else eta - time.monotonic()
        return self.call_after(delay_s, fun, args, kwargs)

    def call_repeatedly(
        self,
        secs: float,
        fun: Callable[..., object],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        priority: int = 0,
    ) -> TimerEntry:
        """Call ``fun(*args, **kwargs)`` every `secs` seconds, the first time after `secs`. Missed calls are skipped.

        Raises:
            ValueError: `secs` is not positive.
        """
        if not secs > 0:
            raise ValueError(f"call_repeatedly: the interval is {secs!r}; give a number of seconds above 0")
        return self._add(time.monotonic() + secs, TimerEntry(partial(fun, *args, **(kwargs or {})), secs))

    def cancel(self, tref: TimerEntry) -> None:
        """Withdraw a scheduled call."""
        tref.cancel()

    def clear(self) -> None:
        """Withdraw all scheduled calls."""
        self._added.clear()
        self._heap = []

    def scheduled(self) -> list[tuple[float, TimerEntry]]:
        """Return the calls that wait, the next one first, each with the value of ``time.monotonic()`` when it is due."""
        # The hub may move a call from the first collection to the second while they are copied.
        waiting = {*self._added.copy(), *self._heap.copy()}
        return [(due_at, entry) for due_at, _, entry in sorted(waiting) if not entry.canceled]

    def _add(self, due_at: float, entry: TimerEntry) -> TimerEntry:
        self._added.append((due_at, next(self._numbers), entry))
        self._wake()
        return entry

    def run_due(self, run: Callable[[Callable[[], object]], object]) -> float:
        """Pass each due call to `run`, and return the seconds until the next one. For the hub only."""
        heap = self._heap
        now = time.monotonic()
        while self._added:
            heapq.heappush(heap, self._added.popleft())

        while heap and heap[0][0] <= now:
            due_at, number, entry = heapq.heappop(heap)
            if entry.canceled:
                continue
            run(entry.call)
            if entry.interval_s is not None:
                due_at += entry.interval_s
                # Intervals that were missed are skipped, and are not made up for in a burst.
                heapq.heappush(heap, (due_at if due_at > now else now + entry.interval_s, number, entry))

        return min(_WAIT_MAX_S, max(0.0, heap[0][0] - time.monotonic())) if heap else _WAIT_MAX_S


class Hub:
    """The type of ``worker.hub``: the event loop of the thread for user code. Any thread may call its methods.

    It holds no thread and no descriptor before `start`, so the main process can create it and then fork the node.
    """

    def __init__(self) -> None:
        self.timer = WorkerTimer(self._wake)
        self.running = ""
        """The name of the function that is running, or an empty string."""
        self.exit_code: int | None = None
        """The code of the first `SystemExit` that user code has raised."""

        self._calls: deque[Callable[[], object]] = deque()
        self._watched: dict[tuple[int, int], Callable[[], object]] = {}
        """Callbacks by descriptor and selector event."""

        self._wakeup: Wakeup | None = None
        self._is_woken = False
        """Whether `_wakeup` has been notified since the thread last drained it, so that `_wake` need not notify it."""
        self._is_stopping = False
        self._thread: threading.Thread | None = None
        self._on_exit: Callable[[], object] = lambda: None
        self._throttle = LogThrottle(1, _LOG_INTERVAL_S)

    # For bootsteps.

    def call_soon(self, callback: Callable[..., object], *args: Any) -> None:
        """Call ``callback(*args)`` after the calls that are already waiting."""
        self._calls.append(partial(callback, *args))
        self._wake()

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> TimerEntry:
        """Call ``callback(*args)`` once, after `delay` seconds."""
        return self.timer.call_after(delay, callback, args)

    def call_repeatedly(self, delay: float, callback: Callable[..., object], *args: Any) -> TimerEntry:
        """Call ``callback(*args)`` every `delay` seconds."""
        return self.timer.call_repeatedly(delay, callback, args)

    def add_reader(self, fds: Any, callback: Callable[..., object], *args: Any) -> None:
        """Call ``callback(*args)`` whenever `fds`, a descriptor or an object with ``fileno()``, is readable."""
        self._watched[_descriptor(fds), selectors.EVENT_READ] = partial(callback, *args)
        self._wake()

    def add_writer(self, fds: Any, callback: Callable[..., object], *args: Any) -> None:
        """Call ``callback(*args)`` whenever `fds` is writable."""
        self._watched[_descriptor(fds), selectors.EVENT_WRITE] = partial(callback, *args)
        self._wake()

    def remove_reader(self, fd: Any) -> None:
        """Stop watching a descriptor for reading."""
        self._watched.pop((_descriptor(fd), selectors.EVENT_READ), None)

    def remove_writer(self, fd: Any) -> None:
        """Stop watching a descriptor for writing."""
        self._watched.pop((_descriptor(fd), selectors.EVENT_WRITE), None)

    def remove(self, fd: Any) -> None:
        """Stop watching a descriptor. Call this before closing it."""
        self.remove_reader(fd)
        self.remove_writer(fd)

    # For the node.

    def notify(self, callback: Callable[..., object], *args: Any) -> None:
        """Like `call_soon`, but drop the call with a warning if too many are waiting."""
        if len(self._calls) < NOTIFICATIONS_MAX:
            self.call_soon(callback, *args)
        elif self._throttle.allow(time.monotonic()):
            text = "user code cannot keep up (%s is running); signals, request hooks and custom commands are skipped"
            log.warning(text, self.running or "a short call", extra={"action": "user_code_lagging"})

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        """Call `function` soon, and return a future for its result or exception."""
        future: Future[Any] = Future()

        def call() -> None:
            self.running = name_of(function)
            try:
                future.set_result(function())
            except BaseException as exc:  # noqa: BLE001 - the caller reads it from the future
                future.set_exception(exc)

        self.call_soon(call)
        return future

    def clear(self) -> None:
        """Discard the calls, timers and descriptors. Call it before `start`."""
        self._calls.clear()
        self._watched.clear()
        self.timer.clear()

    def start(self, on_exit: Callable[[], object]) -> None:
        """Start the thread. `on_exit` is called when user code raises `SystemExit`."""
        self._on_exit = on_exit
        self._wakeup = Wakeup()
        arguments = (self._run, self._wakeup)
        self._thread = threading.Thread(target=copy_context().run, args=arguments, name="user-code", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to end after the current call. Waiting calls and timers are discarded."""
        self._is_stopping = True
        self._wake()

    def _wake(self) -> None:
        if self._wakeup is not None and not self._is_woken:
            self._is_woken = True
            self._wakeup.notify()

    def _run(self, wakeup: Wakeup) -> None:
        calls = self._calls
        while not self._is_stopping:
            # Only the calls that wait now, so that timers run however fast new calls arrive.
            for _ in range(len(calls)):
                self.call(calls.popleft())
            wait_s = self.timer.run_due(self.call)
            self._poll(wakeup, 0.0 if calls else wait_s)
        wakeup.close()

    def _poll(self, wakeup: Wakeup, wait_s: float) -> None:
        masks = {wakeup.fileno(): selectors.EVENT_READ}
        for fd, event in list(self._watched):
            if fd >= 0:  # a socket that was closed before it was added
                masks[fd] = masks.get(fd, 0) | event

        # Unlike epoll, poll needs no descriptor of its own and accepts one that was closed meanwhile.
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            for fd, mask in masks.items():
                selector.register(fd, mask)
            ready = selector.select(wait_s)

        # The flag is cleared after the drain. In the other order, a call that was added in between would set the flag
        # and have its notification drained, and `_wake` would then skip the notifications of later calls.
        wakeup.drain()
        self._is_woken = False

        for key, mask in ready:
            for event in (selectors.EVENT_READ, selectors.EVENT_WRITE):
                callback = self._watched.get((key.fd, event)) if mask & event else None
                if callback is not None and not self.call(callback):
                    # The callback has raised. Its descriptor may still be ready, so it would fail again without end.
                    self._watched.pop((key.fd, event), None)

    def call(self, call: Callable[[], object]) -> bool:
        """Run user code on the calling thread, and return False if it has raised an error, which is logged.

        `SystemExit` is no error, and begins a shutdown. After `stop`, the code is not run.
        """
        if self._is_stopping:
            return True

        self.running = name_of(call)
        try:
            call()
        except SystemExit as exc:
            self.on_exit(exc)
        except BaseException as exc:
            log.exception("%s raised %r", self.running, exc, extra={"action": "user_code_failed"})  # noqa: TRY401
            return False
        finally:
            self.running = ""
        return True

    def on_exit(self, request: SystemExit) -> None:
        """Begin a warm shutdown, after which the worker exits with the code that user code has asked for."""
        if self.exit_code is None:
            reason = f": {request.code}" if request.code else ""
            text = "%s asked the worker to stop%s"
            log.warning(text, self.running or "a receiver", reason, extra={"action": "user_code_exit"})
            self.exit_code = exit_code_of(request)
            with suppress(OSError):  # the supervisor is gone already
                self._on_exit()


def _descriptor(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())
