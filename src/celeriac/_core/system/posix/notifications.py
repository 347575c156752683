"""Notifications and datagrams between the processes of one user, on POSIX systems.

A notification wakes a process that waits, for example for a new message in a SQLite queue. Its channel is a FIFO in a
private directory. A `Notifier` writes one byte to the FIFO, and a `ChannelListener` waits for it.

A datagram travels over a Unix socket that is bound to a path. Either kind may get lost.
"""

from __future__ import annotations

import errno
import os
import posix
import socket
import stat
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from celeriac._core.system.sockets import READABLE_EXCLUSIVE, new_poller

# A Unix socket path is limited to 108 bytes; this leaves space for the part that is appended.
_BASE_CHARS_MAX = 40
# How long a notifier caches that a FIFO exists, or does not. While an entry is outdated, its notifications are lost,
# and the waiting processes depend on their polling.
_PRESENT_S = 1.0
_ABSENT_S = 0.1
_READ_BYTES = 65536
# Maximum number of cached FIFOs. The cache is then cleared, so that thousands of queues do not exhaust descriptors.
_OPEN_MAX = 256
# Smaller socket buffers are raised to this size. Linux's default is larger, but that of macOS holds one datagram of 2
# KB.
_DATAGRAM_BUFFER_BYTES_MIN = 128 * 1024


def user_runtime_dir() -> str:
    """Return the path of this user's directory for channels. It may not exist yet."""
    base = os.environ.get("XDG_RUNTIME_DIR", "")
    if not base or len(base) > _BASE_CHARS_MAX or not Path(base).is_dir():
        base = "/tmp"  # noqa: S108 - only below a directory that is checked to be ours
    return f"{base}/celeriac-{os.geteuid()}"


def is_private_dir(folder: str) -> bool:
    """Return whether an existing path is a directory that only this user can access."""
    found = os.lstat(folder)
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077


def is_abandoned(path: str) -> bool:
    """Return whether a channel exists but has no listener. Never blocks or raises."""
    # Opening a FIFO for writing, without blocking, fails with ENXIO if no process has it open for reading.
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW))
    except OSError as exc:
        return exc.errno == errno.ENXIO
    return False


class _CachedFifo(NamedTuple):
    """What is known of a FIFO until the monotonic time `expires_at`. `fd` and `inode` are -1 if there is none."""

    fd: int
    inode: int
    expires_at: float


class Notifier:
    """The sender of notifications to the channels in a folder. Without a folder, it does nothing."""

    def __init__(self, folder: str | None) -> None:
        self.folder = folder
        # Protects the descriptors, so that no thread writes to one that another thread has just closed.
        self._lock = threading.Lock()
        self._open: dict[str, _CachedFifo] = {}

    def notify(self, name: str) -> None:
        """Wake one process that waits on this FIFO. Never blocks and never raises."""
        if self.folder is None:
            return
        now = time.monotonic()
        with self._lock:
            known = self._open.get(name)
            if known is None or known.expires_at < now:
                known = self._refresh(name, known, now)
            if known.fd >= 0:
                try:  # noqa: SIM105 - as hot as publishing
                    posix.write(known.fd, b"!")  # eventlet replaces os.write with a call that waits
                except OSError:
                    pass  # the FIFO is full, so a wakeup is already pending

    def notify_once(self, name: str) -> None:
        """Like `notify`, but without caching the descriptor. Never blocks and never raises."""
        if self.folder is None:
            return
        with suppress(OSError):
            fd = _open_fifo(f"{self.folder}/{name}")
            try:
                posix.write(fd, b"!")
            finally:
                os.close(fd)

    def _refresh(self, name: str, known: _CachedFifo | None, now: float) -> _CachedFifo:
        """Renew the cache entry of a FIFO and return it. The descriptor is kept if the inode is still the same."""
        try:
            inode = os.stat(f"{self.folder}/{name}").st_ino  # noqa: PTH116 - as hot as publishing
        except OSError:
            inode = -1

        if known is not None and known.fd >= 0 and known.inode == inode:
            entry = _CachedFifo(known.fd, inode, now + _PRESENT_S)
        else:
            if known is not None and known.fd >= 0:
                del self._open[name]  # before closing, so that a closed descriptor is never written to
                os.close(known.fd)
            if len(self._open) >= _OPEN_MAX:
                self._close_all()

            fd = -1
            if inode >= 0:
                with suppress(OSError):
                    fd = _open_fifo(f"{self.folder}/{name}")
            entry = _CachedFifo(fd, inode, now + (_PRESENT_S if fd >= 0 else _ABSENT_S))

        self._open[name] = entry
        return entry

    def close(self) -> None:
        """Close all descriptors. Idempotent; `notify` reopens them."""
        with self._lock:
            self._close_all()

    def _close_all(self) -> None:
        known = self._open
        self._open = {}
        for fd, _, _ in known.values():
            if fd >= 0:
                os.close(fd)

    def after_fork_in_child(self) -> None:
        """Close the inherited descriptors in a forked child, regardless of locks held by the parent's threads."""
        self._lock = threading.Lock()
        self._close_all()


def _open_fifo(path: str) -> int:
    """Open a FIFO for both reading and writing, so that neither side ever sees the other close it."""
    fd = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW)
    if not stat.S_ISFIFO(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(f"{path!r} is not a FIFO")
    return fd


class ChannelListener:
    """A listener on a set of wakeup FIFOs. A notification wakes only one of a FIFO's listeners."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._lock = threading.Lock()
        self._fds: list[int] = []
        self._poller = new_poller()
        try:
            for path in paths:
                with suppress(FileExistsError):
                    os.mkfifo(path, 0o600)
                self._fds.append(_open_fifo(path))
                self._poller.register(self._fds[-1], READABLE_EXCLUSIVE)
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """Return a descriptor that is readable after a notification."""
        return self._poller.fileno()

    def wait(self, wait_s: float) -> bool:
        """Wait up to `wait_s` for a notification and consume it. Return False on timeout or if closed meanwhile."""
        try:
            notified = self._poller.poll(wait_s, 1)
        except (ValueError, OSError):
            return False
        if notified:
            self.drain()
        return bool(notified)

    def drain(self) -> bool:
        """Consume pending notifications. Return False if another listener consumed them first."""
        notified = False
        # The lock is needed because a descriptor that was just closed may already refer to another file.
        with self._lock:
            for fd in self._fds:
                try:
                    notified = bool(posix.read(fd, _READ_BYTES)) or notified
                except OSError:
                    continue  # empty
        return notified

    def close(self) -> None:
        """Stop listening. Idempotent."""
        with self._lock:
            self._poller.close()
            fds = self._fds
            self._fds = []
            for fd in fds:
                os.close(fd)

    def after_fork_in_child(self) -> None:
        """Close the inherited descriptors in a forked child, regardless of locks held by the parent's threads."""
        self._lock = threading.Lock()
        self.close()


def datagram_sender() -> socket.socket:
    """Return a socket that does not block, and whose `sendto` takes the path of a `datagram_receiver`."""
    sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sender.setblocking(False)  # macOS has no SOCK_NONBLOCK
    _raise_buffer(sender, socket.SO_SNDBUF)
    return sender


def datagram_receiver(path: str) -> socket.socket:
    """Return a socket that is bound to `path`. The caller removes that file after closing the socket."""
    Path(path).unlink(missing_ok=True)
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    _raise_buffer(receiver, socket.SO_RCVBUF)
    try:
        receiver.bind(path)
    except BaseException:
        receiver.close()
        raise
    return receiver


def _raise_buffer(sock: socket.socket, option: int) -> None:
    with suppress(OSError):  # more datagrams are then dropped, and waiters poll
        if sock.getsockopt(socket.SOL_SOCKET, option) < _DATAGRAM_BUFFER_BYTES_MIN:
            sock.setsockopt(socket.SOL_SOCKET, option, _DATAGRAM_BUFFER_BYTES_MIN)


def is_bound(path: str) -> bool:
    """Return whether a process is still bound to a socket file."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            return False
        except OSError:
            return True
    return True
