"""Deadlines for calls to a SQL server.

The drivers wait for ever on a server that keeps the connection open and does not answer. So the watchdog, a thread,
watches the calls in progress, and shuts down the socket of one that has been silent for too long. The driver then
reports a lost connection.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from celeriac._core.system.sockets import identity, shut_down, transferred_bytes

_CHECK_S = 0.25
_IDLE_CHECKS_MAX = 8
"""The thread ends after this many checks without a call."""


class Timeout(NamedTuple):
    """For how long the server may be silent during a call.

    A call that times out gets twice as long the next time, up to `max_s`. A worker repeats its calls, so it then makes
    progress on a server that is merely slow.
    """

    first_s: float
    max_s: float = 0.0
    """The longest timeout. With the default, or any other value up to `first_s`, the timeout does not grow."""


BULK = Timeout(600.0)
"""For statements whose duration depends on the size of a table. Connecting keeps the usual timeout."""


class SocketId(NamedTuple):
    """A driver's socket. The identity tells it from a file that got the same descriptor after the driver closed it."""

    descriptor: int
    identity: object


class WatchedCall:
    """One call in progress. Its limit is on silence: the count starts again whenever its socket transfers bytes.

    While it waits for a free connection, the count starts again whenever the server has answered another call.
    """

    __slots__ = ("is_expired", "is_in_line", "limit_s", "seen_at", "seen_bytes", "silent_s", "socket")

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self.silent_s = 0.0
        self.seen_at = time.monotonic()
        """The monotonic time of the last check, up to which `silent_s` is counted."""
        self.seen_bytes: int | None = None
        """The bytes that the socket had transferred at the last check, or None if that is unknown."""
        self.socket: SocketId | None = None
        """The socket on which the call waits, if any."""
        self.is_expired = False
        """Whether `socket` was shut down."""
        self.is_in_line = False
        """Whether it waits for a connection that other calls use."""

    @property
    def left_s(self) -> float:
        """The seconds of silence that remain."""
        return self.limit_s - self.silent_s - min(time.monotonic() - self.seen_at, 2 * _CHECK_S)

    def check(self, *, has_answered_others: bool) -> None:
        """Count the time since the last check, and end the connection if the limit is reached."""
        # If this check is late, this process was suspended, which says nothing about the server. `left_s` therefore
        # counts at most two intervals for the time since the last check.
        self.silent_s = self.limit_s - self.left_s
        self.seen_at = time.monotonic()
        if self.is_in_line and has_answered_others:
            self.silent_s = 0.0

        # The call has no socket yet, or the driver has closed it and the descriptor may now belong to another file.
        known = self.socket
        if known is None or identity(known.descriptor) != known.identity:
            return
        before = self.seen_bytes
        self.seen_bytes = transferred_bytes(known.descriptor)
        # If the socket has transferred bytes since the last check, the server is not silent.
        if before not in {None, self.seen_bytes}:
            self.silent_s = 0.0
        elif self.silent_s >= self.limit_s:
            self.is_expired = True
            with suppress(OSError):
                shut_down(known.descriptor)


current_call: ContextVar[WatchedCall | None] = ContextVar("celeriac_sql_call", default=None)
"""The caller's call, for the event handlers that run while it connects."""


class Watchdog:
    """The thread that checks the calls on one pool. It runs only while there are calls."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: set[WatchedCall] = set()
        self._idle_checks = 0
        self._thread: threading.Thread | None = None
        self._interrupt = threading.Event()
        self.has_answered = False
        """Whether a call has succeeded since the last check. The calls set it."""

    def add(self, call: WatchedCall) -> None:
        """Start watching a call."""
        with self._lock:
            self._calls.add(call)
            self._idle_checks = 0
            if self._thread is not None:
                return
            self._thread = thread = threading.Thread(target=self._run, name="sql-watchdog", daemon=True)

        # The thread is started outside the lock. If the lock was created before gevent's patches, the new greenlet
        # would wait for it in a way that blocks the whole process.
        try:
            thread.start()
        except RuntimeError:  # the interpreter is shutting down
            self._thread = None

    def stop_if_idle(self) -> None:
        """End the thread now, unless a call is in progress. The next call starts a new one."""
        with self._lock:
            thread = None if self._calls else self._thread
            # This makes the thread end at its next check, if there is no call then.
            self._idle_checks = _IDLE_CHECKS_MAX
        if thread is not None and thread.is_alive():
            self._interrupt.set()
            thread.join(2 * _CHECK_S)

    def remove(self, call: WatchedCall) -> None:
        """Stop watching a call. Its connection is not touched afterwards."""
        with self._lock:
            self._calls.discard(call)

    def release(self, call: WatchedCall) -> None:
        """Stop watching the connection of a call, so that it can go back to the pool."""
        with self._lock:
            call.socket = None
            call.seen_bytes = None

    def _run(self) -> None:
        while True:
            with self._lock:
                self._idle_checks = 0 if self._calls else self._idle_checks + 1
                if self._idle_checks > _IDLE_CHECKS_MAX:
                    self._thread = None
                    return

                has_answered = self.has_answered
                self.has_answered = False
                for call in self._calls:
                    call.check(has_answered_others=has_answered)
                pause_s = min([_CHECK_S, *(left_s for call in self._calls if (left_s := call.left_s) > 0)])
            if self._interrupt.wait(pause_s):
                self._interrupt.clear()


def socket_of(connection: Any) -> SocketId | None:
    """Return the socket of a driver's idle connection, or None if the driver does not tell."""
    # pg8000 and PyMySQL have no fileno of their own.
    owner: Any = getattr(connection, "_usock", None) or getattr(connection, "_sock", connection)
    if not hasattr(owner, "fileno"):
        return None
    descriptor = owner.fileno()
    return SocketId(descriptor, identity(descriptor))
