"""Cross-process wakeups, which let a waiting process notice a commit immediately.

The channels are in a directory private to this user and database. Wakeups are only an optimization: without the
directory (another user, a container, a read-only /tmp) waiters poll.
"""

from __future__ import annotations

import functools
import hashlib
import os
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from celeriac.system.notifications import ChannelListener, Notifier, is_abandoned, is_private_dir, user_runtime_dir

# File that holds the database's path, so that the directory of a deleted database can be removed.
_OWNER = "database"
_LOST_AFTER_S = 3600.0
_CLEAN_MAX = 1000


def runtime_dir(path: str) -> str | None:
    """Return this user's private directory for the database at `path`, creating it if needed; None if unavailable."""
    user_dir = user_runtime_dir()
    database_dir = f"{user_dir}/{hashlib.sha256(os.fsencode(os.path.normcase(path))).hexdigest()[:16]}"
    try:
        for folder in (user_dir, database_dir):
            with suppress(FileExistsError):
                Path(folder).mkdir(mode=0o700)
            if not is_private_dir(folder):
                return None
        owner = Path(database_dir, _OWNER)
        if not owner.exists():
            owner.write_bytes(os.fsencode(path))
    except OSError:
        return None
    return database_dir


def clean_runtime_dir(folder: str) -> None:
    """Remove unused channels from a runtime directory, and the directory itself if nothing is left. Never raises."""
    with suppress(OSError):
        for path in Path(folder).iterdir():
            if path.name.startswith("q-") and is_abandoned(str(path)):
                path.unlink()
        if [path.name for path in Path(folder).iterdir()] == [_OWNER]:
            Path(folder, _OWNER).unlink()
            Path(folder).rmdir()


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
    """Return the file name of a queue's wakeup channel."""
    return "q-" + hashlib.blake2s(queue.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()


class SqliteWakeups(Notifier):
    """This process's access to the wakeup channels of one database."""

    def __init__(self, folder: str | None, path: str) -> None:
        super().__init__(folder)
        self._path = path
        self._listeners: weakref.WeakSet[ChannelListener] = weakref.WeakSet()

    def is_abandoned(self, name: str) -> bool:
        """Return whether a channel exists but its listener died. Never blocks or raises."""
        return self.folder is not None and is_abandoned(f"{self.folder}/{name}")

    def listen(self, names: Sequence[str]) -> ChannelListener | None:
        """Return a listener for these channels, or None if wakeups are unavailable."""
        if self.folder is None:
            return None
        paths = [f"{self.folder}/{name}" for name in names]
        try:
            listener = ChannelListener(paths)
        except FileNotFoundError:
            # The last process to close has just removed the directory.
            try:
                runtime_dir(self._path)
                listener = ChannelListener(paths)
            except OSError:
                return None
        except OSError:
            return None
        self._listeners.add(listener)
        return listener

    def after_fork_in_child(self) -> None:
        """Close the inherited descriptors in a forked child, regardless of locks held by the parent's threads."""
        super().after_fork_in_child()
        for listener in list(self._listeners):
            listener.after_fork_in_child()


def wait_for_wakeup(listener: ChannelListener | None, wait_s: float) -> None:
    """Wait up to `wait_s` for a notification, or sleep for that long if wakeups are unavailable."""
    if listener is None:
        time.sleep(wait_s)
    else:
        listener.wait(wait_s)
