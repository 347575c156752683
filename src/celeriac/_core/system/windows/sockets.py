"""Waiting for sockets on Windows.

On Windows, `select` can wait only for sockets, and not for pipes or files. The number of a socket, called `fd` here, is
not a file descriptor, so functions such as `os.fstat` and `os.dup` do not accept it.

A Python signal handler can raise an exception in the middle of a socket call, and that may be an `OSError` such as
`TimeoutError`. It must not be mistaken for an error of the socket and ignored. An error of the socket always has an
`errno`, so the code here lets every `OSError` without one propagate.
"""

from __future__ import annotations

import ctypes
import errno
import select
import socket
import struct
import sys
import time
from contextlib import suppress

assert sys.platform == "win32"

NATIVE_DONT_WAIT = 0

_READ_BYTES = 4096
_ADDRESS_BYTES = 128
_SLICE_S = 0.2
"""The longest wait in one call of `select`. No signal interrupts that call, so handlers run only between two calls."""

# Some sockets belong to a store's driver, and only their numbers are known here. Winsock is called directly for those,
# because a Python socket object made from the number would own the socket, and could change its blocking mode.
_winsock = ctypes.WinDLL("ws2_32", use_last_error=True)
_kernel32 = ctypes.WinDLL("kernel32")

_shut_down: dict[int, object] = {}
"""The `identity` of each socket that `shut_down` was called for, by the socket's number.

`select` does not report such a socket until its peer reacts, so `_select` looks here before each wait. Entries are
never removed. If a new socket reuses the number, it has another identity, and the entry does not apply to it.
"""


class Wakeup:
    """A socket that is readable from `notify` until `drain`. No method blocks or takes a lock."""

    __slots__ = ("_socket",)

    def __init__(self) -> None:
        # This is a UDP socket that is connected to itself, so it receives nothing from other sockets. A pair of TCP
        # sockets would leave a port in TIME_WAIT after it is closed.
        self._socket = socket.SocketType(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 0))
        self._socket.connect(self._socket.getsockname())
        self._socket.setblocking(False)

    def __del__(self) -> None:
        with suppress(AttributeError):  # no socket could be created
            self.close()

    def fileno(self) -> int:
        """Return the socket to wait for, or -1 after `close`."""
        return self._socket.fileno()

    def notify(self) -> None:
        """Make the socket readable. Callable from any thread or signal handler; does nothing after `close`."""
        try:
            self._socket.send(b"!")
        except OSError as exc:
            if exc.errno is None:  # a signal handler has raised it, and not the socket
                raise

    def drain(self) -> bool:
        """Consume up to 4,096 pending notifications and return whether there were any."""
        return drain_datagrams(self._socket)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self._socket.close()


def drain_datagrams(sock: socket.SocketType) -> bool:
    """Discard up to 4,096 datagrams of a socket that does not block, and return whether there were any."""
    for count in range(_READ_BYTES):
        try:
            sock.recv(_READ_BYTES)
        except OSError as exc:
            if exc.errno is None:  # a signal handler has raised it, and not the socket
                raise
            return count > 0  # the socket is empty or closed
    return True


def wait_readable(fds: list[int], timeout_s: float) -> list[int]:
    """Wait for up to 512 sockets, and return those that are readable or closed."""
    if not fds:
        time.sleep(timeout_s)
        return []
    return _select(fds, [], timeout_s)


def wait_writable(fd: int, timeout_s: float) -> bool:
    """Wait for a socket, and return whether it is writable or has failed."""
    return bool(_select([], [fd], timeout_s))


def _select(reading: list[int], writing: list[int], timeout_s: float) -> list[int]:
    """Return the sockets that are ready or have ended, or an empty list after the timeout."""
    deadline = time.monotonic() + timeout_s
    fds = reading + writing
    while True:
        if ended := [fd for fd in fds if fd in _shut_down and _has_ended(fd)]:
            return ended

        try:
            readable, writable, failed = select.select(reading, writing, writing, max(0.0, min(timeout_s, _SLICE_S)))
        except OSError as exc:
            if exc.errno is None:  # a signal handler has raised it, and not `select`
                raise
            # `select` fails as a whole if one of the sockets is closed, and does not say which.
            return [fd for fd in fds if _has_ended(fd)]

        if readable or writable or failed or timeout_s <= _SLICE_S:
            return readable or writable or failed
        timeout_s = deadline - time.monotonic()


def _has_ended(fd: int) -> bool:
    """Return whether a socket is closed or was shut down.

    A closed socket has the identity None. One that was shut down still has the identity that `shut_down` has recorded.
    """
    return identity(fd) in {None, _shut_down.get(fd)}


def identity(fd: int) -> object:
    """Return a socket's own address, which changes when its number is reused, or None if it is closed."""
    address = ctypes.create_string_buffer(_ADDRESS_BYTES)
    size = ctypes.c_int(_ADDRESS_BYTES)
    return None if _winsock.getsockname(ctypes.c_void_p(fd), address, ctypes.byref(size)) else address.raw


def shut_down(fd: int) -> None:
    """End a socket's connection but keep its number, so that a thread that waits for it wakes up."""
    _shut_down[fd] = identity(fd)
    # Winsock returns 0 for success, so `error` is either 0 or the error code.
    error = _winsock.shutdown(ctypes.c_void_p(fd), socket.SHUT_RDWR) and ctypes.get_last_error()
    _kernel32.CancelIoEx(ctypes.c_void_p(fd), None)  # a call in progress would go on until the peer reacts
    if error:
        raise ctypes.WinError(error)


def transferred_bytes(_fd: int) -> int:
    """Return 0: the bytes of a socket are not counted."""
    return 0


def pack_timeout(timeout_s: float) -> bytes:
    """Return the value for the options SO_RCVTIMEO and SO_SNDTIMEO."""
    return struct.pack("L", round(timeout_s * 1000))


def connect_unix(_path: str, _timeout_s: float | None) -> socket.socket:
    """Raise OSError: Python has no Unix sockets on Windows."""
    raise OSError(errno.EAFNOSUPPORT, "Windows has no Unix sockets; give a host and a port")
