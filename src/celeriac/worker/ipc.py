"""Messages between the processes of a worker that are not about single tasks.

Each message is a msgpack value on a stream socket, and may carry descriptors. The supervisor starts, signals and reaps
processes, and the node schedules the work.

With the solo, threads, gevent and eventlet pools, the main process runs the tasks, and talks to the supervisor too. It
reaches the supervisor through the rendezvous, and so does its launcher (`celeriac.worker.launcher`), if it has one.
"""

from __future__ import annotations

import _socket
import socket
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar, Union

import msgspec
from msgspec import Struct

from celeriac._core.pools.spawner import Exited, Signalled, Spawned, SpawnerEvent
from celeriac._core.system.channels import receive_message, send_message
from celeriac.worker.start_check import CheckOutcome

_Incoming = TypeVar("_Incoming")


class _Message(Struct, frozen=True, array_like=True, tag=True):
    pass


# Between the node and the supervisor.


class SpawnRequest(_Message, frozen=True):
    """A request from the node to start a child of `pool`, whose slot table records begin at `record`."""

    child: int
    pool: str
    record: int


class SignalChild(_Message, frozen=True):
    """A request from the node to send a signal to a child."""

    child: int
    signum: int


class ShareSlotTable(_Message, frozen=True):
    """The location of the slot table in a file. The node sends it with the file's descriptor."""

    offset: int
    size: int


class Checked(_Message, frozen=True):
    """The outcome of the node's start check. After a failure, the node exits."""

    outcome: CheckOutcome


class Ready(_Message, frozen=True):
    """A notice from the node that it is connected and consuming."""


class ExitChosen(_Message, frozen=True):
    """A notice from the node that user code has chosen its exit code.

    The supervisor then ends the worker with that code, even if the code would otherwise ask for a new node.
    """


class PoolsReady(_Message, frozen=True):
    """A notice from the node that each pool which starts with it has a process that takes tasks."""


class ShuttingDown(_Message, frozen=True):
    """A notice from the node, with the arguments of `worker_shutting_down`. It is passed on to the main process."""

    sig: str
    how: str
    exitcode: int


class ChildSpawned(_Message, frozen=True):
    """A notice to the node that a child has started, sent with its data and control descriptors."""

    child: int
    pid: int


class ChildExited(_Message, frozen=True):
    """A notice to the node that a child has been reaped."""

    child: int
    pid: int
    status: str


class SignalReceived(_Message, frozen=True):
    """A notice to the node that a shutdown signal arrived."""

    name: str


class SlotTableRegion(NamedTuple):
    """Where a process that was not forked finds the slot table. `offset` and `size` are in bytes."""

    fd: int
    offset: int
    size: int


class StartProcess(_Message, frozen=True):
    """The first message to a spawned process.

    A child is sent the descriptors of its data and control sockets and of the slot table. On a system with fork, it
    also gets the *lifeline*, a pipe that closes when the supervisor dies. A node is sent the file of its `Reloader`, if
    restarts may be requested. For both, the last descriptor is that of `celeriac._core.runtime.known_servers`.
    """

    launch: bytes
    """A pickled `celeriac.worker.spawning.Launch`."""


# Only for a worker whose main process runs tasks.


class NodeCall(_Message, frozen=True):
    """A request from user code in the main process to the node, sent with a socket for the call and its result."""


class AttachMain(_Message, frozen=True):
    """A notice from a main process that it has imported the app, sent with the socket for further messages."""

    pid: int


class ForwardedSignal(_Message, frozen=True):
    """A notice from the launcher, the main process or the node that it has received a signal."""

    signum: int
    """The signal's number, or 0 if the message only passes on `exit_code`."""
    exit_code: int | None = None
    """The code with which user code has asked the worker to exit."""


class MainExited(_Message, frozen=True):
    """A notice of the end of the main process.

    The launcher sends it when it has reaped that process. A main process without a launcher sends it just before it
    executes its command line again.
    """

    status: str


class ServePool(_Message, frozen=True):
    """A request to the main process to act as a child, sent with the data, control and slot table descriptors."""

    request: SpawnRequest
    slot_table: ShareSlotTable


class PoolEnded(_Message, frozen=True):
    """A notice from the main process that it has stopped acting as a child, and runs no task."""


class QuitMain(_Message, frozen=True):
    """A request to the main process to end without waiting for its tasks."""


class Supervising(_Message, frozen=True):
    """A notice to the launcher that the supervisor has started, sent with its standard streams."""

    pid: int
    uid: int
    gid: int
    groups: list[int]


class ReplaceMain(_Message, frozen=True):
    """A request to the launcher to start another main process."""


class WorkerEnded(_Message, frozen=True):
    """The supervisor's last message to the main process and to the launcher."""

    pid: int
    exit_code: int
    restart_environment: dict[str, str] | None
    """If the worker starts again, the variables to add to its environment."""


FromNode = Union[
    SpawnRequest, SignalChild, ShareSlotTable, Checked, Ready, PoolsReady, ExitChosen, ShuttingDown, ForwardedSignal
]
ToNode = Union[ChildSpawned, ChildExited, SignalReceived, NodeCall]
FromMain = Union[MainExited, ForwardedSignal, PoolEnded, NodeCall]
ToMain = Union[ServePool, ShuttingDown, QuitMain, WorkerEnded]
FromRendezvous = Union[AttachMain, ForwardedSignal, MainExited]
ToLauncher = Union[Supervising, ReplaceMain, WorkerEnded]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(
    Union[StartProcess, FromNode, ToNode, FromMain, ToMain, FromRendezvous, ToLauncher]
).decode


class ProcessChannel(Generic[_Incoming]):
    """One end of a connection between two processes. It owns the descriptor `fd`.

    A message is small and is written with one call, so threads, signal handlers and several processes may all send. The
    socket is not one of gevent or eventlet, which could switch greenlets within that call. Where there is no fork,
    descriptors can be sent only with the `peer_pid`.
    """

    def __init__(self, fd: int, peer_pid: int = 0) -> None:
        self._peer_pid = peer_pid
        self._sock = _socket.socket(fileno=fd)
        self._sock.setblocking(True)

    def fileno(self) -> int:
        """Return a descriptor that is readable when a message is waiting."""
        return self._sock.fileno()

    def receive(self) -> tuple[_Incoming, list[int]] | None:
        """Return the next message and its descriptors, or None if none is waiting.

        Raises:
            EOFError: The other end is closed.
        """
        received = receive_message(self._sock)
        if received is None:
            return None
        body, descriptors = received
        message: Any = _decode(body)
        return message, descriptors

    def send(self, message: _Message, sockets: Sequence[int] = (), files: Sequence[int] = ()) -> bool:
        """Send a message with the descriptors of sockets and files. Return False if the other end is closed."""
        try:
            send_message(self._sock, _encode(message), sockets, files, self._peer_pid)
        except OSError:
            return False
        return True

    def detach(self) -> int:
        """Give up the descriptor, and return it."""
        return self._sock.detach()

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self._sock.close()


class SupervisorSpawner:
    """The node's end of its connection: a `celeriac._core.pools.spawner.Spawner` that delegates to the supervisor.

    Args:
        on_call: Called with the descriptor of each `NodeCall`. It must not block.
    """

    def __init__(self, fd: int, supervisor_pid: int, on_call: Callable[[int], object]) -> None:
        self._channel = ProcessChannel[ToNode](fd, supervisor_pid)
        self.supervisor_pid = supervisor_pid
        self._on_call = on_call

    def fileno(self) -> int:
        """Return a descriptor that is readable when the supervisor has sent a message."""
        return self._channel.fileno()

    def receive(self) -> Sequence[SpawnerEvent]:
        """Return all pending events from the supervisor. Raise EOFError if it has exited."""
        events: list[SpawnerEvent] = []
        while (received := self._channel.receive()) is not None:
            message, descriptors = received
            if isinstance(message, ChildSpawned):
                data, control = (socket.socket(fileno=fd) for fd in descriptors)
                events.append(Spawned(message.child, message.pid, data, control))
            elif isinstance(message, ChildExited):
                events.append(Exited(message.child, message.pid, message.status))
            elif isinstance(message, NodeCall):
                self._on_call(*descriptors)
            else:
                events.append(Signalled(message.name))
        return events

    def share_slot_table(self, fd: int, offset: int, size: int) -> None:
        """Have children map this region of the file as their slot table."""
        self._send(ShareSlotTable(offset, size), [fd])

    def spawn(self, child: int, pool: str, record: int) -> None:
        """Request a child of `pool`, whose slot table records begin at `record`."""
        self._send(SpawnRequest(child, pool, record))

    def kill(self, child: int, signum: int) -> None:
        """Request that a signal be sent to a child."""
        self._send(SignalChild(child, signum))

    def checked(self, outcome: CheckOutcome) -> None:
        """Report the outcome of the start check."""
        self._send(Checked(outcome))

    def ready(self) -> None:
        """Report that this node is ready to consume."""
        self._send(Ready())

    def exit_chosen(self) -> None:
        """Report that user code has chosen the code with which this node is about to exit."""
        self._send(ExitChosen())

    def pools_ready(self) -> None:
        """Report that this node's pools take tasks. If the supervisor has exited, `receive` reports that."""
        self._channel.send(PoolsReady())

    def forward_signal(self, signum: int, _frame: object) -> None:
        """Report a signal that this node has received. It is a signal handler."""
        self._channel.send(ForwardedSignal(signum))

    def shutting_down(self, sig: str, how: str, exitcode: int) -> None:
        """Have the main process send `worker_shutting_down`."""
        self._send(ShuttingDown(sig, how, exitcode))

    def _send(self, message: FromNode, files: Sequence[int] = ()) -> None:
        if not self._channel.send(message, files=files):
            raise EOFError
