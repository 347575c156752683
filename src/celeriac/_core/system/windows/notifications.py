"""Notifications and datagrams between the processes of one user, on Windows.

Callers address channels and datagram sockets by a path, because POSIX systems use FIFOs and Unix sockets for them. Here
they travel over UDP on the loopback interface, so a sender has to find the ports that belong to a path.

A receiver therefore announces its port with an empty file ``PORT@NAME`` beside the path ``NAME``. Windows deletes that
file when the receiver closes it or dies.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from celeriac._core.system.windows.sockets import drain_datagrams, wait_readable

assert sys.platform == "win32"

_LOOPBACK = "127.0.0.1"


def user_runtime_dir() -> str:
    """Return the path of this user's directory for channels. It may not exist yet."""
    return f"{tempfile.gettempdir()}/celeriac"


def is_private_dir(folder: str) -> bool:
    """Return whether a path is a directory.

    Its permissions are not checked. Each user has a temporary directory of their own, and nothing in it is trusted.
    """
    return Path(folder).is_dir()


def _ports(path: str) -> list[int]:
    """Return the ports of a path's receivers. For the path ``dir/wake``, the file ``dir/50123@wake`` gives 50123."""
    folder, name = os.path.split(path)
    with suppress(OSError):
        found = (entry.partition("@") for entry in os.listdir(folder))
        return [int(port) for port, _, of in found if of == name and port.isdecimal() and int(port) < 1 << 16]
    return []


def is_bound(path: str) -> bool:
    """Return whether a path has a receiver."""
    return bool(_ports(path))


def is_abandoned(path: str) -> bool:
    """Return whether a channel exists but has no listener. Never blocks or raises."""
    return os.access(path, os.F_OK) and not _ports(path)


class _PathSocket(socket.socket):
    """A UDP socket that does not block, receives what is sent to `paths`, and sends to paths."""

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self._announcements: list[int] = []
        """The descriptors of this socket's ``PORT@NAME`` files, which exist for as long as they are open."""
        super().__init__(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            self.setblocking(False)
            self.bind((_LOOPBACK, 0))  # bound to all interfaces, it would make the firewall ask the user
            for path in map(Path, paths):
                announcement = path.with_name(f"{self.getsockname()[1]}@{path.name}")
                self._announcements.append(os.open(announcement, os.O_CREAT | os.O_RDWR | os.O_TEMPORARY))
        except BaseException:
            self.close()
            raise

    def __del__(self) -> None:
        self.close()

    def sendto(self, data: bytes, path: Any, /) -> int:  # type: ignore[override]  # flags are not needed
        for port in _ports(path):
            super().sendto(data, (_LOOPBACK, port))
        return len(data)

    def close(self) -> None:
        with suppress(IndexError):  # two threads may close it
            while True:
                os.close(self._announcements.pop())
        super().close()


def datagram_sender() -> socket.socket:
    """Return a socket that does not block, and whose `sendto` takes the path of a `datagram_receiver`."""
    return _PathSocket()


def datagram_receiver(path: str) -> socket.socket:
    """Return a socket that receives what is sent to `path`."""
    return _PathSocket([path])


class Notifier:
    """The sender of notifications to the channels in a folder. Without a folder, it does nothing."""

    def __init__(self, folder: str | None) -> None:
        self.folder = folder
        self._socket: _PathSocket | None = None

    def notify(self, name: str) -> None:
        """Wake the processes that wait on this channel. Never blocks and never raises."""
        if self.folder is not None:
            with suppress(OSError):
                sender = self._socket or _PathSocket()
                self._socket = sender
                sender.sendto(b"!", f"{self.folder}/{name}")

    notify_once = notify

    def close(self) -> None:
        """Close the socket. Idempotent; `notify` opens another."""
        self._socket = None  # `_PathSocket.__del__` closes it, once no other thread is using it to send

    def after_fork_in_child(self) -> None:
        """Do nothing: there is no fork."""


class ChannelListener:
    """A listener on a set of channels."""

    def __init__(self, paths: list[str]) -> None:
        self._socket = _PathSocket(paths)
        for path in paths:
            Path(path).touch()  # this file outlasts the process, and shows `is_abandoned` that the channel exists

    def fileno(self) -> int:
        """Return a socket that is readable after a notification."""
        return self._socket.fileno()

    def wait(self, wait_s: float) -> bool:
        """Wait up to `wait_s` for a notification and consume it. Return False on timeout or if closed meanwhile."""
        return (fd := self.fileno()) >= 0 and bool(wait_readable([fd], wait_s)) and self.drain()

    def drain(self) -> bool:
        """Consume pending notifications and return whether there were any."""
        return drain_datagrams(self._socket)

    def close(self) -> None:
        """Stop listening. Idempotent."""
        self._socket.close()

    def after_fork_in_child(self) -> None:
        """Do nothing: there is no fork."""
