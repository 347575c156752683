"""The sockets between the processes of a worker, on Windows.

There are no Unix sockets, so these are TCP connections on the loopback interface, which cannot carry descriptors. To
pass a socket or a file, the sender has Windows duplicate it for the receiving process, and sends the data with which
that process opens the duplicate. A message is a length of 4 bytes and the msgpack of ``(body, sockets, files)``.
"""

from __future__ import annotations

import _socket
import _winapi
import msvcrt
import os
import select
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING

import msgspec

from celeriac._core.system.windows.sockets import Wakeup

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

assert sys.platform == "win32"

RECEIVE_NOW = 1 << 30
"""The flag with which `recv` does not block. Windows has no such flag, so `_Socket.recv` implements it."""
SIGNAL_CHECK_MS = 1000
"""No signal ends a wait for a socket."""
_LENGTH_BYTES = 4
_REST_WAIT_S = 10.0
"""The longest wait for the rest of a message that has begun to arrive. The sender writes all of it at once."""

_decode = msgspec.msgpack.Decoder(tuple[bytes, list[bytes], list[int]]).decode


class _Socket(socket.socket):
    """A socket that imitates two features of POSIX sockets.

    `recv` accepts the flag `RECEIVE_NOW`. And `shutdown`, which callers use only for reading, wakes a thread that waits
    in `poll`. A real shutdown could reset the connection on Windows, so this one only sets a flag. A read with
    `RECEIVE_NOW` then reports the end of the stream if no data is waiting.
    """

    _has_ended = False
    """Whether `shutdown` was called."""
    _ended: Wakeup | None = None
    """Becomes readable at `shutdown`, which ends the wait in `poll`. The first `poll` creates it."""

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        if flags & RECEIVE_NOW and not select.select([self], [], [], 0)[0]:
            if self._has_ended:
                return b""
            raise BlockingIOError
        return super().recv(size, flags & ~RECEIVE_NOW)

    def shutdown(self, _how: int, /) -> None:
        self._has_ended = True
        if self._ended is not None:
            self._ended.notify()

    def poll(self, timeout_ms: int | None) -> object:
        if self._ended is None:
            self._ended = Wakeup()
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        try:
            return self._has_ended or select.select([self.fileno(), self._ended.fileno()], [], [], timeout_s)[0]
        except (OSError, ValueError):  # it was closed, which a read reports
            return True

    def close(self) -> None:
        if self._ended is not None:
            self._ended.close()
        super().close()


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected stream sockets."""
    first, second = descriptor_pair()
    return open_socket(first), open_socket(second)


def descriptor_pair() -> tuple[int, int]:
    """Return the descriptors of two connected stream sockets."""
    first, second = socket.socketpair()
    for sock in (first, second):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return first.detach(), second.detach()


def open_socket(fd: int) -> socket.socket:
    """Return the socket for a descriptor, which it then owns."""
    sock = _Socket(fileno=fd)
    sock.setblocking(True)  # the app may have set a default timeout
    return sock


def borrowed(sock: socket.socket) -> AbstractContextManager[_socket.socket]:
    """Yield the socket itself. On POSIX, this bypasses gevent and eventlet, whose pools do not run on Windows."""
    return nullcontext(sock)


def poller_of(sock: socket.socket) -> Callable[[int | None], object]:
    """Return a function that waits for some milliseconds, or without limit, and is true if `sock` is readable."""
    assert isinstance(sock, _Socket)
    return sock.poll


def add_reader(loop: AbstractEventLoop, sock: socket.socket, callback: Callable[[], None]) -> Callable[[], object]:
    """Have a loop call `callback` while `sock` is readable, and return the function that stops this.

    A thread does the waiting. asyncio's default loop on Windows has no ``add_reader``, and the selector loop, which has
    it, is limited to 512 sockets.
    """
    poll = poller_of(sock)
    stopped = threading.Event()
    called = threading.Semaphore(0)

    def call() -> None:
        try:
            callback()
        finally:
            called.release()

    def watch() -> None:
        with suppress(RuntimeError):  # the loop is closed
            while not stopped.is_set() and poll(None):
                loop.call_soon_threadsafe(call)
                called.acquire()  # the socket stays readable until the callback has read it

    threading.Thread(target=watch, name="reader", daemon=True).start()
    return stopped.set


def send_message(sock: _socket.socket, body: bytes, sockets: Sequence[int], files: Sequence[int], pid: int) -> None:
    """Send a message with copies of descriptors to the process `pid`."""
    data = msgspec.msgpack.encode((body, [_share(fd, pid) for fd in sockets], [_duplicate(fd, pid) for fd in files]))
    sock.sendall(len(data).to_bytes(_LENGTH_BYTES, "big") + data)


def _share(fd: int, pid: int) -> bytes:
    sock = socket.socket(fileno=fd)
    try:
        return sock.share(pid)
    finally:
        sock.detach()


def _duplicate(fd: int, pid: int) -> int:
    target = _winapi.OpenProcess(_winapi.PROCESS_DUP_HANDLE, False, pid)
    try:
        own = _winapi.GetCurrentProcess()
        handle = msvcrt.get_osfhandle(fd)
        return _winapi.DuplicateHandle(own, handle, target, 0, False, _winapi.DUPLICATE_SAME_ACCESS)
    finally:
        _winapi.CloseHandle(target)


def receive_message(sock: _socket.socket) -> tuple[bytes, list[int]] | None:
    """Return the next message and its descriptors, those of sockets first, or None if none is waiting.

    Raises:
        EOFError: The other end is closed.
    """
    try:
        if not select.select([sock], [], [], 0)[0]:
            return None
        body, sockets, files = _decode(_read(sock, int.from_bytes(_read(sock, _LENGTH_BYTES), "big")))
        descriptors = [socket.fromshare(shared).detach() for shared in sockets]
    except (OSError, ValueError) as exc:
        raise EOFError from exc
    for fd in descriptors:
        os.set_handle_inheritable(fd, False)
    return body, descriptors + [msvcrt.open_osfhandle(handle, os.O_RDWR | os.O_NOINHERIT) for handle in files]


def _read(sock: _socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (select.select([sock], [], [], _REST_WAIT_S)[0] and (part := sock.recv(size - len(data)))):
            raise EOFError
        data += part
    return data
