"""A lock with a timeout that an interrupt cannot leave locked."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

NO_TIMEOUT = -1.0
_CHECKS_PER_TIMEOUT = 16
"""How often a thread that waits for its turn checks whether the server answers others."""


class ConnectionLock:
    """Lets one thread at a time use a connection.

    `shield` defers time limits, but not KeyboardInterrupt or another exception of a signal handler. Python raises those
    when a function begins and when a builtin returns, so one function has to acquire and release the lock.

    Args:
        in_use: Returns the error for a caller that does not get the lock, given a phrase that says who has it.
    """

    def __init__(self, in_use: Callable[[str], Exception]) -> None:
        self._in_use = in_use
        self._lock = threading.RLock()  # which, unlike a Lock, only its owner can release
        self.owner = 0
        """The id of the thread that is in `run`, or 0."""
        self._answer_count = 0
        """The number of calls in `run_in_turn` that have returned."""
        self._is_answered = True
        """Whether the latest of those calls has returned, and has neither raised nor is still running."""

    def run(self, timeout_s: float, call: Callable[..., T], *args: Any) -> T:
        """Wait at most `timeout_s` for the lock, and return ``call(*args)`` while holding it."""
        try:
            if not self._lock.acquire(True, timeout_s):
                raise self._in_use("other threads for the whole timeout")
            if self.owner:
                raise self._in_use("this thread (in a signal handler?)")

            try:
                self.owner = threading.get_ident()
                return call(*args)
            finally:
                self.owner = 0
        finally:
            try:  # noqa: SIM105 - `suppress` is a function, at whose beginning an interrupt could be raised
                self._lock.release()
            except RuntimeError:  # it was not acquired
                pass

    def run_in_turn(self, timeout_s: float, call: Callable[..., T], *args: Any) -> T:
        """Like `run`, for a request to a server, but keep waiting as long as the server answers other threads.

        The timeout is for a silent server. Under gevent, each thread that has had its turn may then block all others,
        so the last one waits for the sum of that work, however fast the server is.

        It returns ``call(began_at, *args)``, which has to end `timeout_s` after that monotonic time. That is the time of
        its own turn, unless the previous request has failed. The wait then counts, so that a silent server costs
        the waiting threads one timeout together, and not one each.
        """
        try:
            has_lock = self._lock.acquire(False)
            began_at = time.monotonic() if has_lock else self._wait_for_turn(timeout_s)
            if self.owner:
                raise self._in_use("this thread (in a signal handler?)")

            try:
                self.owner = threading.get_ident()
                self._is_answered = False
                result = call(began_at, *args)
                self._is_answered = True
                self._answer_count += 1
                return result
            finally:
                self.owner = 0
        finally:
            try:  # noqa: SIM105 - as in `run`
                self._lock.release()
            except RuntimeError:
                pass

    def _wait_for_turn(self, timeout_s: float) -> float:
        """Acquire the lock, and return the `began_at` of `run_in_turn`. The caller releases it, also after an error."""
        interval_s = timeout_s / _CHECKS_PER_TIMEOUT
        silent_since = time.monotonic()
        silent_s = 0.0

        while silent_s < timeout_s:
            answer_count = self._answer_count
            checked_at = time.monotonic()
            has_lock = self._lock.acquire(True, min(interval_s, timeout_s - silent_s))
            now = time.monotonic()

            # If this check is late, the process was blocked, and the thread with the lock could not go on either.
            silent_s += min(now - checked_at, 2 * interval_s)
            if self._answer_count != answer_count:
                silent_since = now
                silent_s = 0.0

            if has_lock and self._is_answered:
                return now
            if has_lock and now - silent_since < timeout_s:
                return silent_since
            if has_lock:
                break
        raise self._in_use("other threads for the whole timeout")

    def hold_for_fork(self, timeout_s: float) -> bool:
        """Keep other threads out until `release_after_fork`. Return False if a thread stays in `run`, this one included."""
        return self.owner != threading.get_ident() and self._lock.acquire(True, timeout_s)

    def release_after_fork(self) -> None:
        """Undo a successful `hold_for_fork`, in the parent. The child needs a new lock."""
        self._lock.release()
