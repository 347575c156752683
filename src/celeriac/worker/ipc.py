"""Messages between a worker's main process and its node.

They share one stream socket. Each message is a length and a msgpack value, with descriptors as ancillary data. The main
process forks, signals and reaps processes, and the node schedules the work.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Sequence
from typing import Union

import msgspec
from msgspec import Struct

from celeriac.pools.spawner import Exited, Signalled, Spawned, SpawnerEvent

_LENGTH_BYTES = 4
_DESCRIPTORS_MAX = 2


class SpawnRequest(Struct, frozen=True, array_like=True, tag="spawn"):
    """A request from the node to start a child of `pool`, whose slot table records begin at `record`."""

    child: int
    pool: str
    record: int


class SignalChild(Struct, frozen=True, array_like=True, tag="signal"):
    """A request from the node to send a signal to a child."""

    child: int
    signum: int


class ShareSlotTable(Struct, frozen=True, array_like=True, tag="marks"):
    """The location of the slot table in a file. The node sends it with the file's descriptor."""

    offset: int
    size: int


class Ready(Struct, frozen=True, array_like=True, tag="ready"):
    """A notice from the node that it is connected and consuming."""


class ChildSpawned(Struct, frozen=True, array_like=True, tag="spawned"):
    """A notice from the main process that a child has started, sent with its data and control descriptors."""

    child: int
    pid: int


class ChildExited(Struct, frozen=True, array_like=True, tag="exited"):
    """A notice from the main process that a child has been reaped."""

    child: int
    pid: int
    status: str


class GotSignal(Struct, frozen=True, array_like=True, tag="got"):
    """A notice from the main process that a shutdown signal arrived."""

    name: str


FromNode = Union[SpawnRequest, SignalChild, ShareSlotTable, Ready]
FromMain = Union[ChildSpawned, ChildExited, GotSignal]

_encode = msgspec.msgpack.Encoder().encode
_from_node = msgspec.msgpack.Decoder(FromNode)
_from_main = msgspec.msgpack.Decoder(FromMain)


def supervisor_socketpair() -> tuple[socket.socket, socket.socket]:
    """Return a connected socket pair: the main process's end, then the node's."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)


def _send_message(sock: socket.socket, message: FromNode | FromMain, descriptors: Sequence[int]) -> None:
    """Send one message. It is small and is written with one call, so the receiver never waits for its second part."""
    body = _encode(message)
    sock.setblocking(True)
    try:
        socket.send_fds(sock, [len(body).to_bytes(_LENGTH_BYTES, "big") + body], list(descriptors))
    finally:
        sock.setblocking(False)


def _receive_message(sock: socket.socket) -> tuple[bytes, list[int]] | None:
    """Return the next message and its descriptors, or None if none is waiting. Raise EOFError if the peer is gone."""
    try:
        length, descriptors, _, _ = socket.recv_fds(sock, _LENGTH_BYTES, _DESCRIPTORS_MAX)
        body = sock.recv(int.from_bytes(length, "big")) if length else b""
    except BlockingIOError:
        return None
    except OSError as exc:
        raise EOFError from exc
    if not body:
        raise EOFError
    return body, descriptors


def exit_status(wait_status: int) -> str:
    """Describe how a process ended, given its status from `waitpid`."""
    if os.WIFSIGNALED(wait_status):
        number = os.WTERMSIG(wait_status)
        with contextlib.suppress(ValueError):
            return f"signal {number} ({signal.Signals(number).name})"
        return f"signal {number}"
    return f"exit code {os.waitstatus_to_exitcode(wait_status)}"


class SupervisorChannel:
    """The main process's end of the connection to its node."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        sock.setblocking(False)

    def fileno(self) -> int:
        """Return a descriptor that is readable when the node has sent a message."""
        return self._sock.fileno()

    def receive(self) -> tuple[FromNode, list[int]] | None:
        """Return the node's next message and its descriptors, or None if none is waiting.

        Raises:
            EOFError: The node closed its end.
        """
        received = _receive_message(self._sock)
        return None if received is None else (_from_node.decode(received[0]), received[1])

    def send(self, message: FromMain, descriptors: Sequence[int] = ()) -> None:
        """Send a message to the node. Errors are ignored, because a dead node is detected when it is reaped."""
        with contextlib.suppress(OSError):
            _send_message(self._sock, message, descriptors)

    def close(self) -> None:
        """Close the socket."""
        self._sock.close()


class SupervisorSpawner:
    """The node's end of the connection: a `celeriac.pools.spawner.Spawner` that delegates to the main process."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        sock.setblocking(False)

    def fileno(self) -> int:
        """Return a descriptor that is readable when the main process has sent a message."""
        return self._sock.fileno()

    def receive(self) -> Sequence[SpawnerEvent]:
        """Return all pending events from the main process. Raise EOFError if it has exited."""
        news: list[SpawnerEvent] = []
        while (received := _receive_message(self._sock)) is not None:
            data, descriptors = received
            message = _from_main.decode(data)
            if isinstance(message, ChildSpawned):
                data_fd, control_fd = descriptors
                news.append(
                    Spawned(message.child, message.pid, socket.socket(fileno=data_fd), socket.socket(fileno=control_fd))
                )
            elif isinstance(message, ChildExited):
                news.append(Exited(message.child, message.pid, message.status))
            else:
                news.append(Signalled(message.name))
        return news

    def share_slot_table(self, fd: int, offset: int, size: int) -> None:
        """Have children map this region of the file as their slot table."""
        self._send(ShareSlotTable(offset, size), [fd])

    def spawn(self, child: int, pool: str, record: int) -> None:
        """Request a child of `pool`, whose slot table records begin at `record`."""
        self._send(SpawnRequest(child, pool, record))

    def kill(self, child: int, signum: int) -> None:
        """Request that a signal be sent to a child."""
        self._send(SignalChild(child, signum))

    def ready(self) -> None:
        """Report that this node is ready to consume."""
        self._send(Ready())

    def _send(self, message: FromNode, descriptors: Sequence[int] = ()) -> None:
        try:
            _send_message(self._sock, message, descriptors)
        except OSError as exc:
            raise EOFError from exc
