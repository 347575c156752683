"""Cross-process wakeups, which let a waiting process notice a commit immediately.

Each wakeup channel is a FIFO in a directory private to this user and database, and a notification is one byte. If
several processes wait on a FIFO, one is woken. Wakeups are only an optimization: without the directory (another user, a
container, a read-only /tmp) waiters poll.
"""

from __future__ import annotations

import errno
import functools
import hashlib
import os
import stat
import threading
import time
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from celeriac.system.sockets import READABLE_EXCLUSIVE, new_poller

# A Unix socket path is limited to 108 bytes; this leaves space for the part that is appended.
_BASE_CHARS_MAX = 40
# How long a notifier caches that a FIFO exists, or does not. Waiters poll in the meantime.
_PRESENT_S = 1.0
_ABSENT_S = 0.1
_READ_BYTES = 65536
# File that holds the database's path, so that the directory of a deleted database can be removed.
_OWNER = "database"
_LOST_AFTER_S = 3600.0
_CLEAN_MAX = 1000
# Maximum number of cached FIFOs. The cache is then cleared, so that thousands of queues do not exhaust descriptors.
_OPEN_MAX = 256


def runtime_dir(path: str) -> str | None:
    """Return this user's private directory for the database at `path`, creating it if needed; None if unavailable."""
    base = os.environ.get("XDG_RUNTIME_DIR", "")
    if not base or len(base) > _BASE_CHARS_MAX or not Path(base).is_dir():
        base = "/tmp"  # noqa: S108 - only below a directory that is checked to be ours
    user_dir = f"{base}/celeriac-{os.geteuid()}"
    database_dir = f"{user_dir}/{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}"
    try:
        for folder in (user_dir, database_dir):
            with suppress(FileExistsError):
                Path(folder).mkdir(mode=0o700)
            found = os.lstat(folder)
            private = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077
            if not private:
                return None
        owner = Path(database_dir, _OWNER)
        if not owner.exists():
            owner.write_bytes(os.fsencode(path))
    except OSError:
        return None
    return database_dir


def clean_runtime_dir(folder: str) -> None:
    """Remove unused FIFOs from a runtime directory, and the directory itself if nothing is left. Never raises."""
    with suppress(OSError):
        for path in Path(folder).iterdir():
            if path.name.startswith("q-") and not _has_reader(path):
                path.unlink()
        if [path.name for path in Path(folder).iterdir()] == [_OWNER]:
            Path(folder, _OWNER).unlink()
            Path(folder).rmdir()


def _has_reader(path: Path) -> bool:
    """Return whether any process has the FIFO open for reading."""
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW))
    except OSError:
        return False
    return True


def remove_orphaned_dirs(folder: str) -> None:
    """Remove the siblings of `folder` that are old and whose database no longer exists. Never raises."""
    for other in list(Path(folder).parent.iterdir())[:_CLEAN_MAX]:
        with suppress(OSError):
            is_old = time.time() - other.stat().st_mtime > _LOST_AFTER_S
            if is_old and not Path(os.fsdecode(Path(other, _OWNER).read_bytes())).exists():
                for left in other.iterdir():
                    left.unlink()
                other.rmdir()


@functools.lru_cache(maxsize=1024)
def queue_fifo_name(queue: str) -> str:
    """Return the file name of a queue's wakeup FIFO."""
    return "q-" + hashlib.blake2s(queue.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()


class FifoWakeups:
    """This process's access to the wakeup FIFOs of one database."""

    def __init__(self, folder: str | None, path: str) -> None:
        self.folder = folder
        self._path = path
        # Guards the descriptors, so that no thread writes to one that another thread has just closed.
        self._lock = threading.Lock()
        self._open: dict[str, tuple[int, int, float]] = {}
        """Maps a FIFO name to (descriptor or -1, inode, cache expiry time)."""
        self._listeners: weakref.WeakSet[FifoListener] = weakref.WeakSet()

    def notify(self, name: str) -> None:
        """Wake one process that waits on this FIFO. Never blocks and never raises."""
        if self.folder is None:
            return
        now = time.monotonic()
        with self._lock:
            known = self._open.get(name)
            if known is None or known[2] < now:
                known = self._refresh(name, known, now)
            if known[0] >= 0:
                try:  # noqa: SIM105 - as hot as publishing
                    os.writev(known[0], (b"!",))  # eventlet replaces os.write with a call that waits
                except OSError:
                    pass  # the FIFO is full, so a wakeup is already pending

    def notify_once(self, name: str) -> None:
        """Like `notify`, but without caching the descriptor. Never blocks and never raises."""
        if self.folder is None:
            return
        with suppress(OSError):
            fd = _open_fifo(f"{self.folder}/{name}")
            try:
                os.writev(fd, (b"!",))
            finally:
                os.close(fd)

    def is_abandoned(self, name: str) -> bool:
        """Return whether the FIFO exists but has no reader, which means its listener died. Never blocks or raises."""
        if self.folder is None:
            return False
        try:
            os.close(os.open(f"{self.folder}/{name}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW))
        except OSError as exc:
            return exc.errno == errno.ENXIO
        return False

    def _refresh(self, name: str, known: tuple[int, int, float] | None, now: float) -> tuple[int, int, float]:
        try:
            inode = os.stat(f"{self.folder}/{name}").st_ino  # noqa: PTH116 - as hot as publishing
        except OSError:
            inode = -1
        if known is not None and known[0] >= 0 and known[1] == inode:
            entry = (known[0], inode, now + _PRESENT_S)
        else:
            if known is not None and known[0] >= 0:
                del self._open[name]  # before closing, so that a closed descriptor is never written to
                os.close(known[0])
            if len(self._open) >= _OPEN_MAX:
                self._close_all()
            fd = -1
            if inode >= 0:
                with suppress(OSError):
                    fd = _open_fifo(f"{self.folder}/{name}")
            entry = (fd, inode, now + (_PRESENT_S if fd >= 0 else _ABSENT_S))
        self._open[name] = entry
        return entry

    def listen(self, names: Sequence[str]) -> FifoListener | None:
        """Return a listener for these FIFOs, or None if wakeups are unavailable."""
        if self.folder is None:
            return None
        paths = [f"{self.folder}/{name}" for name in names]
        try:
            listener = FifoListener(paths)
        except FileNotFoundError:
            # The last process to close has just removed the directory.
            try:
                runtime_dir(self._path)
                listener = FifoListener(paths)
            except OSError:
                return None
        except OSError:
            return None
        self._listeners.add(listener)
        return listener

    def close(self) -> None:
        """Close all descriptors. Idempotent; `notify` reopens them."""
        with self._lock:
            self._close_all()

    def _close_all(self) -> None:
        known, self._open = self._open, {}
        for fd, _, _ in known.values():
            if fd >= 0:
                os.close(fd)

    def after_fork_in_child(self) -> None:
        """Close the inherited descriptors in a forked child, regardless of locks held by the parent's threads."""
        self._lock = threading.Lock()
        self._close_all()
        for listener in list(self._listeners):
            listener.after_fork_in_child()


def _open_fifo(path: str) -> int:
    """Open a FIFO for both reading and writing, so that neither side ever sees the other close it."""
    fd = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW)
    if not stat.S_ISFIFO(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(f"{path!r} is not a FIFO")
    return fd


class FifoListener:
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
                    notified = bool(os.readv(fd, (bytearray(_READ_BYTES),))) or notified
                except OSError:
                    continue  # empty
        return notified

    def close(self) -> None:
        """Stop listening. Idempotent."""
        with self._lock:
            self._poller.close()
            fds, self._fds = self._fds, []
            for fd in fds:
                os.close(fd)

    def after_fork_in_child(self) -> None:
        """Close the inherited descriptors in a forked child, regardless of locks held by the parent's threads."""
        self._lock = threading.Lock()
        self.close()


def wait_for_wakeup(listener: FifoListener | None, wait_s: float) -> None:
    """Wait up to `wait_s` for a notification, or sleep for that long if wakeups are unavailable."""
    if listener is None:
        time.sleep(wait_s)
    else:
        listener.wait(wait_s)
