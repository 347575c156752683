"""The interface through which a node has the main process start, kill and reap its children."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Protocol, Union

from msgspec import Struct

from celeriac._core.system.signals import Signals

ABANDON = -1
"""A pseudo-signal for `Spawner.kill`: report a child that has no process of its own as exited, and abandon it."""
SHUTDOWN_SIGNAL = Signals.SIGQUIT
"""Stands for a shutdown where an interrupt is given as a signal number but the task's process does not get it."""


class Spawned(Struct, frozen=True):
    """A child has started, and is connected through the two sockets."""

    child: int
    pid: int
    data: socket.socket
    control: socket.socket


class Exited(Struct, frozen=True):
    """A child has exited and was reaped. `status` is for display, such as "signal 9 (SIGKILL)" or "exit code 3"."""

    child: int
    pid: int
    status: str


class Signalled(Struct, frozen=True):
    """The worker received a shutdown signal. `name` is, for example, "SIGTERM"."""

    name: str


SpawnerEvent = Union[Spawned, Exited, Signalled]


class Spawner(Protocol):
    """The manager of child processes. Its methods are called on the node's thread and never block for long."""

    def fileno(self) -> int:
        """Return a descriptor that is readable when `receive` has events."""
        ...

    def receive(self) -> Sequence[SpawnerEvent]:
        """Return the pending events, if any. Raises EOFError if the main process has exited."""
        ...

    def share_slot_table(self, fd: int, offset: int, size: int) -> None:
        """Set the part of a file that children map as the slot table. Call it before the first `spawn`."""
        ...

    def spawn(self, child: int, pool: str, record: int) -> None:
        """Start a child of `pool` whose slot records begin at `record`. `Spawned` follows, and later `Exited`."""
        ...

    def kill(self, child: int, signum: int) -> None:
        """Send a signal to a child, if it still lives."""
        ...
