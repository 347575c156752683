"""A thread that calls functions at given times, also while a task blocks its own thread, event loop or hub."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from types import FrameType

from celeriac._core.execution.green_threads import real_thread_function
from celeriac._core.system.fork import after_fork
from celeriac._core.system.signals import Signals, set_handler, signal_main_thread

_SIGNAL = Signals.SIGURG
"""Applications do not use it, and a process without a handler ignores it."""
_REPEAT_S = 0.02
_WAIT_MAX_S = 3600.0

SignalAction = Callable[[FrameType | None], None]
"""Called by a signal handler with the interrupted frame. It may raise an exception there."""


class TimerThread:
    """Calls each action from its time on, again and again until it is cancelled. The thread starts on first use.

    It takes no lock, because its callers are signal handlers and code that can be interrupted at any instruction.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the actions and the thread, as a forked process must."""
        self._on_thread: dict[Callable[[], None], float] = {}
        self._in_handler: dict[SignalAction, float] = {}
        self._main_thread = 0
        self._wake_at = inf
        self._wakeup = real_thread_function("allocate_lock")()
        self._started = real_thread_function("allocate_lock")()

    def call_at(self, at: float, action: Callable[[], None]) -> None:
        """Call `action` on the timer thread from the monotonic time `at` on. It must not raise."""
        self._on_thread[action] = at
        self._wake_by(at)

    def signal_at(self, at: float, action: SignalAction) -> bool:
        """Call `action` in a signal handler from the monotonic time `at` on. Return False if this is not the main thread."""
        try:
            set_handler(_SIGNAL, self._on_signal)
        except ValueError:
            return False
        self._main_thread = real_thread_function("get_ident")()
        self._in_handler[action] = at
        self._wake_by(at)
        return True

    def cancel(self, action: Callable[..., None]) -> None:
        """Stop calling `action`. A call that is about to begin on the timer thread still happens. Idempotent."""
        self._on_thread.pop(action, None)
        self._in_handler.pop(action, None)

    def _wake_by(self, at: float) -> None:
        if self._started.acquire(blocking=False):
            try:
                real_thread_function("start_new_thread")(self._watch, ())
            except RuntimeError:
                self._started.release()
                raise
        elif at < self._wake_at:
            with suppress(RuntimeError):  # it has been woken already
                self._wakeup.release()

    def _watch(self) -> None:
        while True:
            self._wake_at = inf  # so that an action that is added during this iteration causes another
            now = time.monotonic()
            on_thread = self._on_thread.copy()
            signal_times = self._in_handler.copy().values()

            for action, at in on_thread.items():
                if at <= now:
                    action()
            if any(at <= now for at in signal_times):
                signal_main_thread(self._main_thread, _SIGNAL)

            times = [at if at > now else now + _REPEAT_S for at in (*on_thread.values(), *signal_times)]
            self._wake_at = min(times, default=inf)
            self._wakeup.acquire(timeout=min(self._wake_at - now, _WAIT_MAX_S))

    def _on_signal(self, _signum: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        for action, at in self._in_handler.copy().items():
            if at <= now:
                action(frame)


timer_thread = TimerThread()
after_fork(timer_thread.reset)
