"""The Unix sockets between the processes of a worker.

A message is a length of 4 bytes and a body. It can pass open sockets and files to the receiver, as ancillary data.

A sender usually closes its own descriptor of a socket that it has passed on. Until the message is read, only the
message then refers to that socket, and macOS may shut such a socket down. On macOS, the sender therefore keeps a copy
open until the message has arrived. To learn when that is, it also passes a *pipe receipt*: the writing end of a pipe.
The receipt is closed when the message is read or discarded, and a thread of the sender sees that at the reading end.
"""

from __future__ import annotations

import _socket
import _thread
import os
import select
import socket
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from celeriac._core.system.fork import after_fork
from celeriac._core.system.posix.proc import IS_MACOS
from celeriac._core.system.posix.sockets import identity, wait_readable

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

RECEIVE_NOW = socket.MSG_DONTWAIT
SIGNAL_CHECK_MS = 30_000
"""A signal ends the wait, unless it arrives just before the wait begins or the system hands it to another thread."""
_LENGTH_BYTES = 4
_DESCRIPTORS_MAX = 6
_HAS_RECEIPT = 1 << 31
"""The bit of a message's length which says that its first descriptor is a receipt."""
_RECEIPT_WAIT_S = 600.0
"""How long copies are kept at most. A node reads a child's message only after its start-up code, which may be slow."""

_kept: set[tuple[int, object]] = set()
"""The descriptors that are open until a receipt closes, each with the identity of its file."""


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected stream sockets, also in a test that forbids the network, as pytest-socket does.

    Such a tool puts a subclass in the place of `socket.socket`, so the standard class is found among its bases and used
    instead. gevent and eventlet put an unrelated class there. In that case their own `socketpair` is used.
    """
    standard = next((cls for cls in getattr(socket.socket, "__mro__", ()) if cls.__module__ == "socket"), None)
    if standard is None:
        return socket.socketpair()

    first, second = descriptor_pair()
    return standard(fileno=first), standard(fileno=second)


def descriptor_pair() -> tuple[int, int]:
    """Return the descriptors of two connected stream sockets, which gevent and eventlet have not touched."""
    first, second = _socket.socketpair()
    return first.detach(), second.detach()


def open_socket(fd: int) -> socket.socket:
    """Return the socket for a descriptor, which it then owns."""
    return socket.socket(fileno=fd)


@contextmanager
def borrowed(sock: socket.socket) -> Iterator[_socket.socket]:
    """Yield a native socket object for the descriptor of `sock`, which may be a socket of gevent or eventlet."""
    # A new socket object applies the default timeout, which the app may have set, to the descriptor.
    is_blocking = os.get_blocking(sock.fileno())
    native = _socket.socket(fileno=sock.fileno())
    try:
        yield native
    finally:
        native.detach()
        os.set_blocking(sock.fileno(), is_blocking)


def poller_of(sock: socket.socket) -> Callable[[int | None], object]:
    """Return a function that waits for some milliseconds, or without limit, and is true if `sock` is readable."""
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return poller.poll


def add_reader(loop: AbstractEventLoop, sock: socket.socket, callback: Callable[[], None]) -> Callable[[], object]:
    """Have a loop call `callback` while `sock` is readable, and return the function that stops this."""
    loop.add_reader(sock.fileno(), callback)
    return partial(loop.remove_reader, sock.fileno())


def send_message(sock: _socket.socket, body: bytes, sockets: Sequence[int], files: Sequence[int], _pid: int) -> None:
    """Send a message with copies of the descriptors in `sockets` and `files`.

    A small message is written with one system call. `_pid` is the receiving process, which only Windows has to know.
    """
    receipts = _keep_until_received(sockets) if sockets and IS_MACOS else []
    descriptors = array("i", (*receipts, *sockets, *files))
    ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)] if descriptors else []
    header = len(body) | (_HAS_RECEIPT if receipts else 0)
    data = header.to_bytes(_LENGTH_BYTES, "big") + body
    try:
        if rest := data[sock.sendmsg([data], ancillary) :]:  # a signal has interrupted a large one
            sock.sendall(rest)
    finally:
        for fd in receipts:
            os.close(fd)


def _keep_until_received(sockets: Sequence[int]) -> list[int]:
    """Keep copies of sockets open until a receipt closes. Return ``[receipt]``, or ``[]`` if no pipe can be made."""
    try:
        reader, receipt = os.pipe()
    except OSError:
        return []
    entries = [(reader, identity(reader))]

    def release_later() -> None:
        with suppress(OSError):  # a task has closed the pipe
            wait_readable([reader], _RECEIPT_WAIT_S)
        _release(entries)

    try:
        entries.extend((os.dup(fd), identity(fd)) for fd in sockets)
        _kept.update(entries)
        _thread.start_new_thread(release_later, ())  # the sender must not wait, because the receiver may wait for it
    except (OSError, RuntimeError):  # the sockets most likely arrive intact anyway
        _release(entries)
    return [receipt]


def _release(entries: Sequence[tuple[int, object]]) -> None:
    """Close kept descriptors, unless a number belongs to another file by now.

    That can happen in a forked process, if the fork came after a descriptor was closed and before it left `_kept`.
    """
    for fd, file in entries:
        if identity(fd) == file:
            os.close(fd)
        _kept.discard((fd, file))


after_fork(lambda: _release(list(_kept)))


def receive_message(sock: _socket.socket) -> tuple[bytes, list[int]] | None:
    """Return the next message and its descriptors, those of sockets first, or None if none is waiting.

    Raises:
        EOFError: The other end is closed.
    """
    descriptors = array("i")
    try:
        space = socket.CMSG_LEN(_DESCRIPTORS_MAX * descriptors.itemsize)
        length, ancillary, _, _ = sock.recvmsg(_LENGTH_BYTES, space, socket.MSG_DONTWAIT)
        header = int.from_bytes(length, "big")
        body = sock.recv(header & ~_HAS_RECEIPT, socket.MSG_WAITALL) if length else b""
    except BlockingIOError:
        return None
    except OSError as exc:
        raise EOFError from exc
    if not body:
        raise EOFError

    for _, _, data in ancillary:
        descriptors.frombytes(data)
    if header & _HAS_RECEIPT and descriptors:
        os.close(descriptors.pop(0))
    for fd in descriptors:
        os.set_inheritable(fd, False)
    return body, list(descriptors)
