"""Waiting for sockets, and waking a thread that waits."""

from __future__ import annotations

import select
import sys
import threading
import time
from contextlib import suppress
from typing import Any, Protocol, cast

if sys.platform == "win32":
    from celeriac._core.system.windows import sockets as _side
else:
    from celeriac._core.system.posix import sockets as _side

Wakeup = _side.Wakeup
connect_unix = _side.connect_unix
identity = _side.identity
pack_timeout = _side.pack_timeout
shut_down = _side.shut_down
transferred_bytes = _side.transferred_bytes
wait_readable = _side.wait_readable
wait_writable = _side.wait_writable

NATIVE_DONT_WAIT = _side.NATIVE_DONT_WAIT
"""The flag with which one read from a blocking socket does not block, or 0 if the system has none."""

READABLE = 1
"""The event mask for `Poller.register`."""
READABLE_EXCLUSIVE = READABLE | 1 << 28
"""Like `READABLE`, but Linux wakes only one of the processes that wait."""
_READABLE_ONCE = READABLE | 1 << 30
_RELAY_EVENTS_MAX = 8

_KEEPALIVE_IDLE_S = 10
_KEEPALIVE_INTERVAL_S = 5
_KEEPALIVE_PROBES = 3


def tune_tcp(sock: Any) -> None:
    """Make a socket send at once, and detect a vanished peer after about 25 seconds, even if it only reads."""
    import socket

    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the name on macOS
    for level, name, value in (
        (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
        (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
        (socket.IPPROTO_TCP, idle, _KEEPALIVE_IDLE_S),
        (socket.IPPROTO_TCP, "TCP_KEEPINTVL", _KEEPALIVE_INTERVAL_S),
        (socket.IPPROTO_TCP, "TCP_KEEPCNT", _KEEPALIVE_PROBES),
    ):
        with suppress(OSError, AttributeError):  # an unusual network stack is still usable without an option
            sock.setsockopt(level, getattr(socket, name), value)


class Poller(Protocol):
    """A set of descriptors to wait for, with the interface of `select.epoll`.

    The set has a descriptor of its own (`fileno`), so that a caller can wait for the whole set as for one socket. A
    descriptor that is closed leaves the set without a call of `unregister`.
    """

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that is readable while one of the set is, and possibly a moment longer."""
        ...

    def register(self, fd: int, eventmask: int, /) -> None:
        """Add a descriptor. `eventmask` is `READABLE` or `READABLE_EXCLUSIVE`."""
        ...

    def unregister(self, fd: int, /) -> None:
        """Remove a descriptor."""
        ...

    def poll(self, timeout: float, maxevents: int = ..., /) -> list[tuple[int, int]]:
        """Wait up to `timeout` seconds, and return ``(descriptor, events)`` for the readable descriptors."""
        ...

    def close(self) -> None:
        """Release the set. Idempotent."""
        ...


def new_poller() -> Poller:
    """Return an empty `Poller`."""
    return select.epoll() if hasattr(select, "epoll") else _ThreadPoller()


class ReadableRelay:
    """A descriptor that becomes readable in place of another, which any thread may close meanwhile.

    It is closed when the object is freed.
    """

    def __init__(self) -> None:
        self._epoll = cast("Any", select).epoll()

    def fileno(self) -> int:
        """Return the descriptor to wait for."""
        return int(self._epoll.fileno())

    def watch_once(self, fd: int) -> None:
        """Be readable when `fd` is, until `clear`. Nothing happens if `fd` is closed or cannot be watched."""
        try:
            self._epoll.modify(fd, _READABLE_ONCE)
        except OSError:  # it is not in the set yet
            with suppress(OSError):
                self._epoll.register(fd, _READABLE_ONCE)

    def clear(self) -> None:
        """Stop watching the descriptors that are readable."""
        self._epoll.poll(0, _RELAY_EVENTS_MAX)


def has_relays() -> bool:
    """Return whether there is a `ReadableRelay` here. It needs epoll, which the patches of green pools remove."""
    return hasattr(select, "epoll")


class _ThreadPoller:
    """A `Poller` for systems without epoll.

    `poll` waits for the registered descriptors, its members, directly. The first call of `fileno` starts a thread,
    which waits for them too, and keeps the poller's own descriptor readable for as long as one of them is.
    """

    _IDLE_S = 1.0
    _RECHECK_FIRST_S = 0.0002
    _RECHECK_MAX_S = 0.01

    def __init__(self) -> None:
        self.closed = False
        self._members: dict[int, object] = {}
        """The identity of each member's file, which tells whether its number has been reused."""
        self._ready = Wakeup()
        """The poller's own descriptor, which `fileno` returns."""
        self._changed = Wakeup()
        """Wakes the thread when the members have changed or the poller is closed."""
        self._is_watching = False

    def fileno(self) -> int:
        if not self._is_watching:
            self._is_watching = True
            threading.Thread(target=self._watch, name="poller", daemon=True).start()
        return self._ready.fileno()

    def register(self, fd: int, _eventmask: int, /) -> None:
        self._members[fd] = identity(fd)
        self._changed.notify()

    def unregister(self, fd: int, /) -> None:
        self._members.pop(fd, None)
        self._changed.notify()

    def poll(self, timeout: float, _maxevents: int = -1, /) -> list[tuple[int, int]]:
        if self.closed:
            raise ValueError("the poller is closed")
        return [(fd, READABLE) for fd in self._wait(timeout, [])]

    def close(self) -> None:
        self.closed = True
        self._changed.notify()
        self._changed.close()
        self._ready.close()

    def _wait(self, timeout_s: float, others: list[int]) -> list[int]:
        """Return the readable members, and remove the closed ones. `others` also end the wait, but are not returned."""
        members = self._members.copy()
        found: list[int] = []
        for fd in wait_readable([*members, *others], timeout_s):
            if fd in members and identity(fd) == members[fd]:
                found.append(fd)
            elif fd in members and self._members.get(fd) == members[fd]:
                # The member was closed, and no other thread has registered a new file with its number during the wait.
                self._members.pop(fd, None)
        return found

    def _watch(self) -> None:
        while (changed := self._changed.fileno()) >= 0:
            self._changed.drain()
            try:
                if self._wait(self._IDLE_S, [changed]):
                    self._signal_until_read()
            except RuntimeError:  # eventlet refuses to wait for a member while another greenlet does
                time.sleep(self._RECHECK_MAX_S)

    def _signal_until_read(self) -> None:
        """Keep the poller's own descriptor readable until no member is readable any more."""
        self._ready.notify()
        # No system call waits until a descriptor has been read, so the members are checked again after growing pauses.
        pause_s = self._RECHECK_FIRST_S
        try:
            while not self.closed and self._wait(0.0, []):
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, self._RECHECK_MAX_S)
        finally:
            self._ready.drain()
