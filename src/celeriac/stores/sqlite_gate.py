"""The writer lock: a file lock taken before each write transaction.

SQLite's busy handler sleeps in growing steps, so on a busy database an unlucky writer waits for a second and the WAL is
never reset. Writers that wait for a file lock are served within milliseconds. A program that ignores this lock, such as
the sqlite3 shell, is still serialized by SQLite itself.
"""

from __future__ import annotations

import fcntl
import os
import time

from celeriac.stores.faults import StoreMisconfigured, StoreUnavailable

# The sleep grows from a fraction of a typical transaction to an interval that costs almost no CPU.
_FIRST_SLEEP_S = 0.00005
_LONGEST_SLEEP_S = 0.001


class WriterLock:
    """One connection's handle on the writer lock of a database. Not thread-safe."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.fd = -1

    def open(self) -> None:
        """Open the lock file, creating it if needed. Idempotent. Raises StoreMisconfigured."""
        if self.fd >= 0:
            return
        try:
            self.fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        except OSError as exc:
            raise StoreMisconfigured(
                f"cannot open {self._path!r}: {exc.strerror}; the directory and this file must be writable"
            ) from exc

    def acquire(self, deadline: float) -> None:
        """Acquire the lock. Raises StoreUnavailable if it is still busy at the monotonic time `deadline`."""
        sleep_s = _FIRST_SLEEP_S
        while True:
            try:
                fcntl.flock(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise StoreUnavailable(
                        "timed out waiting for other processes to release the database; try again"
                    ) from None
            else:
                return
            time.sleep(sleep_s)
            sleep_s = min(sleep_s * 1.5, _LONGEST_SLEEP_S)

    def leave(self) -> None:
        """Release the lock."""
        fcntl.flock(self.fd, fcntl.LOCK_UN)

    def close(self) -> None:
        """Close the lock file. Idempotent."""
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)
