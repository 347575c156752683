"""Waiting for descriptors on POSIX systems.

Two facilities exist only on Linux. The first is used by `new_poller` in `celeriac._core.system.sockets`, and the second
by `transferred_bytes`.

| Linux | Elsewhere |
|---|---|
| epoll | a thread that waits in `poll` |
| the byte counters of a TCP socket | none, so a long transfer looks like silence |
"""

from __future__ import annotations

import _socket  # green pools replace the class in `socket`, which is also slow to import
import errno
import os
import posix
import select
import struct
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from celeriac._core.system.posix.proc import IS_LINUX

if TYPE_CHECKING:
    import socket

NATIVE_DONT_WAIT = _socket.MSG_DONTWAIT

_IPPROTO_TCP = 6
_TCP_INFO = 11
_TCP_INFO_BYTES = struct.Struct("120xQQ")  # tcpi_bytes_acked, tcpi_bytes_received

_READ_BYTES = 4096
_EXPECTED = frozenset({errno.EAGAIN, errno.EBADF, errno.EPIPE})
"""The errors that `Wakeup` ignores: its pipe is full, empty or closed.

Any other `OSError` propagates, because it may be one that a signal handler has raised, such as a `TimeoutError`.
"""


class Wakeup:
    """A descriptor that is readable from `notify` until `drain`. No method blocks or takes a lock."""

    __slots__ = ("_read_fd", "_write_fd")

    def __init__(self) -> None:
        self._read_fd, self._write_fd = os.pipe()  # macOS has no pipe2
        os.set_blocking(self._read_fd, False)
        os.set_blocking(self._write_fd, False)

    def fileno(self) -> int:
        """Return the descriptor to poll, or -1 after `close`."""
        return self._read_fd

    def notify(self) -> None:
        """Make the descriptor readable. Callable from any thread or signal handler; does nothing after `close`."""
        try:
            posix.write(self._write_fd, b"!")  # eventlet replaces os.write and os.read with calls that wait
        except OSError as exc:
            if exc.errno not in _EXPECTED:
                raise

    def drain(self) -> bool:
        """Consume up to 4,096 pending notifications and return whether there were any."""
        try:
            return bool(posix.read(self._read_fd, _READ_BYTES))
        except OSError as exc:
            if exc.errno not in _EXPECTED:
                raise
            return False

    def close(self) -> None:
        """Close both ends. Idempotent. In a forked child this leaves the parent's ends open."""
        # Forget the numbers first, so that a later `notify` cannot write to a file that has reused them.
        read_fd = self._read_fd
        write_fd = self._write_fd
        self._read_fd = -1
        self._write_fd = -1
        if read_fd >= 0:
            os.close(read_fd)
            os.close(write_fd)


def transferred_bytes(fd: int) -> int:
    """Return the bytes that a TCP socket has delivered and received, or 0 if the system does not count them."""
    if IS_LINUX:
        with suppress(OSError, struct.error), closing(_socket.socket(fileno=os.dup(fd))) as sock:
            return sum(_TCP_INFO_BYTES.unpack(sock.getsockopt(_IPPROTO_TCP, _TCP_INFO, _TCP_INFO_BYTES.size)))
    return 0


def wait_readable(fds: list[int], timeout_s: float) -> list[int]:
    """Wait for descriptors, and return those that are readable or closed."""
    if not hasattr(select, "poll"):  # eventlet removes it
        try:
            return select.select(fds, [], [], timeout_s)[0]
        except OSError:  # `select` fails as a whole if one descriptor is closed, and does not say which
            return [fd for fd in fds if identity(fd) is None]
    waiter = select.poll()
    for fd in fds:
        waiter.register(fd, select.POLLIN)
    return [fd for fd, _ in waiter.poll(timeout_s * 1000)]


def wait_writable(fd: int, timeout_s: float) -> bool:
    """Wait for a descriptor, and return whether it is writable or has failed."""
    if not hasattr(select, "poll"):
        return bool(select.select([], [fd], [], timeout_s)[1])
    waiter = select.poll()
    waiter.register(fd, select.POLLOUT)
    return bool(waiter.poll(timeout_s * 1000))


def shut_down(fd: int) -> None:
    """End a socket's connection but keep its descriptor, so that a thread that waits for it wakes up."""
    sock = _socket.socket(fileno=fd)  # not a duplicate, which would fail when descriptors have run out
    try:
        sock.shutdown(_socket.SHUT_RDWR)
    finally:
        sock.detach()


def pack_timeout(timeout_s: float) -> bytes:
    """Return the value for the options SO_RCVTIMEO and SO_SNDTIMEO."""
    return struct.pack("ll", int(timeout_s), int(timeout_s % 1 * 1_000_000))


def connect_unix(path: str, timeout_s: float | None) -> socket.socket:
    """Return a connection to a Unix socket."""
    import socket

    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        sock.connect(path)
    except BaseException:
        sock.close()
        raise
    return sock


def identity(fd: int) -> object:
    """Return a value that changes when a descriptor's number is reused, or None if it is closed."""
    try:
        stat = os.fstat(fd)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino
