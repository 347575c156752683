"""Unix sockets, with descriptors as ancillary data."""

from __future__ import annotations

import _socket
import os
import select
import socket
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

RECEIVE_NOW = socket.MSG_DONTWAIT
_LENGTH_BYTES = 4
_DESCRIPTORS_MAX = 5


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected stream sockets."""
    return socket.socketpair()


def descriptor_pair() -> tuple[int, int]:
    """Return the descriptors of two connected stream sockets, which gevent and eventlet have not touched."""
    first, second = _socket.socketpair()
    return first.detach(), second.detach()


def open_socket(fd: int) -> socket.socket:
    """Return the socket for a descriptor, which it then owns."""
    return socket.socket(fileno=fd)


@contextmanager
def borrowed(sock: socket.socket) -> Iterator[_socket.socket]:
    """Yield a socket of the same descriptor that is not one of gevent or eventlet."""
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
    """Send a message with copies of descriptors to the process `_pid`. A small one is written with one call."""
    descriptors = array("i", (*sockets, *files))
    ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)] if descriptors else []
    data = len(body).to_bytes(_LENGTH_BYTES, "big") + body
    if rest := data[sock.sendmsg([data], ancillary) :]:  # a signal has interrupted a large one
        sock.sendall(rest)


def receive_message(sock: _socket.socket) -> tuple[bytes, list[int]] | None:
    """Return the next message and its descriptors, those of sockets first, or None if none is waiting.

    Raises:
        EOFError: The other end is closed.
    """
    descriptors = array("i")
    try:
        space = socket.CMSG_LEN(_DESCRIPTORS_MAX * descriptors.itemsize)
        length, ancillary, _, _ = sock.recvmsg(_LENGTH_BYTES, space, socket.MSG_DONTWAIT)
        body = sock.recv(int.from_bytes(length, "big"), socket.MSG_WAITALL) if length else b""
    except BlockingIOError:
        return None
    except OSError as exc:
        raise EOFError from exc
    if not body:
        raise EOFError
    for _, _, data in ancillary:
        descriptors.frombytes(data)
    for fd in descriptors:
        os.set_inheritable(fd, False)
    return body, list(descriptors)
