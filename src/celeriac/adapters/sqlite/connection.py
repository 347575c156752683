"""A connection to a SQLite store, with path validation, locking, fork handling and error translation.

Each write transaction first takes the writer lock, which is a file lock. SQLite's busy handler sleeps in growing
intervals, so on a busy database an unlucky writer waits for a second and the WAL is never reset. Writers that wait for
a file lock are served within milliseconds. A program that ignores this lock, such as the sqlite3 shell, is still
serialized by SQLite itself.
"""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Concatenate, ParamSpec, TypeVar

from celeriac._core.model.runs.shield import shielded, shields
from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import mask_url, parse_url
from celeriac._core.model.times.clock import Clock
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.system.files import (
    STORE_FILE_MODE,
    TRY_EXCLUSIVE,
    UNLOCK,
    create_database_file,
    lock_file,
    open_or_create,
)
from celeriac._core.system.machine import network_file_system
from celeriac.adapters.base.errors import (
    StoreDenied,
    StoreDiskFull,
    StoreMisconfigured,
    StoreRejected,
    StoreUnavailable,
)
from celeriac.adapters.base.locks import ConnectionLock
from celeriac.adapters.base.versions import ALEMBIC_ADVICE, TableMissing
from celeriac.adapters.sqlite.driver import ClockedConnection, MachineClock
from celeriac.adapters.sqlite.schema import MIGRATIONS, SqliteMigration, check_version, migrate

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
            self.fd = open_or_create(self._path, STORE_FILE_MODE)
        except OSError as exc:
            error_class = StoreDenied if isinstance(exc, PermissionError) else StoreMisconfigured
            raise error_class(
                f"cannot open {self._path!r}: {exc.strerror}; the directory and this file must be writable"
            ) from exc

    def acquire(self, deadline: float) -> None:
        """Acquire the lock. Raises StoreUnavailable if it is still busy at the monotonic time `deadline`."""
        backoff = Backoff(_FIRST_SLEEP_S, _LONGEST_SLEEP_S)
        while True:
            try:
                lock_file(self.fd, TRY_EXCLUSIVE)
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise StoreUnavailable(
                        "timed out waiting for other processes to release the database; try again"
                    ) from None
            else:
                return
            time.sleep(backoff.next_delay())

    def release(self) -> None:
        """Release the lock."""
        lock_file(self.fd, UNLOCK)

    def close(self) -> None:
        """Close the lock file. Idempotent."""
        fd = self.fd
        self.fd = -1
        if fd >= 0:
            os.close(fd)


P = ParamSpec("P")
T = TypeVar("T")

_BUSY_SLEEP_S = 0.002
# Busy writers take turns within milliseconds. After a wait this long, one of them has kept all others from writing.
_STALLED_S = 0.4
# How long to assume that the file has not been replaced or upgraded. Checking costs as much as a small statement.
_RECHECK_S = 0.05
# WAL pages between checkpoints. Rare checkpoints are cheaper, and a 16 MB log is acceptable.
_CHECKPOINT_PAGES = 4000
_CACHE_KIB = 16 * 1024
# Mapped pages count as the memory of a process, so a large backlog is read without a mapping.
_MMAP_BYTES = 32 * 1024 * 1024
# Larger than the number of distinct statements, so that none is parsed twice.
STATEMENTS_CACHED = 256
# How long a fork waits for other threads' transactions. After that it proceeds and the child abandons the handle.
_FORK_WAIT_S = 5.0

# Handles that a forked child inherited in the middle of a transaction. Closing them would disturb the parent's locks,
# so they are kept alive and never used.
_never_close: list[sqlite3.Connection] = []

# Exceptions carry no error code on Python 3.10, so SQLite's messages, which are stable, are matched instead.
_MISCONFIGURED = {
    "file is not a database": "is not a SQLite database; move it away, or use another file",
    "malformed": "is damaged; restore it from a backup, or move it away to start with an empty database",
    "readonly": "cannot be written; the file and its directory must be writable by this user",
    "unable to open": "cannot be opened; the file and its directory must be readable and writable by this user",
}


def new_database_lock() -> ConnectionLock:
    """Return a lock that raises StoreUnavailable in a thread that does not get it."""
    return ConnectionLock(lambda holder: StoreUnavailable(f"the database is in use by {holder}; try again"))


class SqliteConnection:
    """A thread-safe connection that opens on first use, closes before a fork and reopens afterwards.

    Args:
        path: Path of the database.
        timeout_s: Maximum time that a call waits for locks.
        flushes_commits: Whether SQLite flushes each commit to the disk.
    """

    is_shared = True
    """Whether other processes can open the database, so that a write needs the writer lock."""

    def __init__(
        self, path: str, timeout_s: float, flushes_commits: bool, migrations: Sequence[SqliteMigration] = MIGRATIONS
    ) -> None:
        self.path = path
        self.timeout_s = timeout_s
        self.flushes_commits = flushes_commits
        self.clock: Clock = MachineClock()
        self.generation = 0
        """Incremented by every connect and rollback, so that callers can invalidate their caches."""
        self.stalled_at = -inf
        """The monotonic time at which a write last failed or waited long for another writer.

        Other processes could probably not renew their leases at that time either, so the sweeper gives them more time.
        """

        self._migrations = migrations
        self._lock = new_database_lock()
        self._writer_lock = WriterLock(f"{path}-lock")
        self._conn: ClockedConnection | None = None
        self._file = (0, 0)
        """The inode and the device of the file that was opened."""
        self._recheck_at = 0.0
        """Until this monotonic time, `_conn` is used without checking the file. It is 0 while there is no `_conn`."""
        self._closed_permanently = False

    @shielded
    def write(self, work: Callable[Concatenate[ClockedConnection, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `work` as one write transaction. On a database error, roll back and raise one of `STORE_ERRORS`."""
        result: T = self._lock.run(self.timeout_s, self._write, time.monotonic(), work, args, kwargs)
        return result

    def _write(self, now: float, work: Callable[..., T], args: tuple[object, ...], kwargs: dict[str, object]) -> T:
        deadline = now + self.timeout_s
        try:
            conn = self._conn if now < self._recheck_at else self._connected(now, deadline)
            assert conn is not None
            try:
                # From here on, an asynchronous exception at any point leaves neither a lock nor a transaction behind.
                try:
                    if self.is_shared:
                        lock_file(self._writer_lock.fd, TRY_EXCLUSIVE)
                except BlockingIOError:
                    self._wait(now, self._writer_lock.acquire, deadline)

                try:
                    conn.execute("begin immediate")
                except sqlite3.OperationalError as exc:
                    self._wait(now, _execute_with_retry, conn, "begin immediate", deadline, exc)

                result = work(conn, *args, **kwargs)
                conn.execute("commit")
                return result
            except BaseException:
                self.generation += 1
                with suppress(sqlite3.Error):
                    if conn.in_transaction:
                        conn.execute("rollback")
                raise
            finally:
                if self.is_shared:
                    lock_file(self._writer_lock.fd, UNLOCK)
        except (sqlite3.Error, OverflowError, UnicodeError, OSError) as exc:
            if isinstance(exc, sqlite3.OperationalError):
                self.stalled_at = time.monotonic()
            raise self._translate_error(exc) from exc

    def _wait(self, since: float, lock: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call `lock`, which waits for another writer, and note if that takes long."""
        try:
            lock(*args, **kwargs)
        finally:
            if (now := time.monotonic()) - since >= _STALLED_S:
                self.stalled_at = now

    @shielded
    def read(self, work: Callable[Concatenate[ClockedConnection, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `work`, which must only read. Raises one of `STORE_ERRORS`."""
        result: T = self._lock.run(self.timeout_s, self._read, time.monotonic(), work, args, kwargs)
        return result

    def _read(self, now: float, work: Callable[..., T], args: tuple[object, ...], kwargs: dict[str, object]) -> T:
        deadline = now + self.timeout_s
        try:
            while True:
                conn = self._conn if now < self._recheck_at else self._connected(now, deadline)
                assert conn is not None
                try:
                    return work(conn, *args, **kwargs)
                except sqlite3.OperationalError as exc:
                    now = time.monotonic()
                    if "locked" not in str(exc) or now >= deadline:
                        raise
                time.sleep(_BUSY_SLEEP_S)
        except (sqlite3.Error, OverflowError, UnicodeError) as exc:
            raise self._translate_error(exc) from exc

    def _connected(self, now: float, deadline: float) -> ClockedConnection:
        """Return the connection, opening it if needed and checking that the file was not replaced or upgraded (cached briefly)."""
        conn = self._conn
        if conn is not None:
            if self._is_same_file():
                # A process that upgrades the schema sets the size of the lock file to the new version. A size above the
                # number of our migrations means that a newer release has done so, and we may be unable to use the file.
                if os.fstat(self._writer_lock.fd).st_size > len(self._migrations):
                    check_version(conn, self._migrations)
                self._recheck_at = now + _RECHECK_S
                return conn
            self._disconnect()
            raise StoreUnavailable(
                f"{self.path!r} was removed or replaced while it was open; the next attempt opens the current file"
            )

        if self._closed_permanently:
            raise StoreUnavailable(f"{self.path!r} was closed by another thread; call open() first")
        self._writer_lock.open()
        try:
            self._writer_lock.acquire(deadline)
            conn = self._connect(deadline)
        finally:
            self._writer_lock.release()

        self._conn = conn
        self._recheck_at = now + _RECHECK_S
        self.generation += 1
        return conn

    def _is_same_file(self) -> bool:
        """Return whether the path still names the file that was opened."""
        try:
            found = Path(self.path).stat()
        except OSError:
            return False
        inode, device = self._file
        # Windows may report no number for a file that is in use, but does not let it be replaced either.
        if not found.st_ino or not inode:
            return True
        return found.st_ino == inode and found.st_dev == device

    def _connect(self, deadline: float) -> ClockedConnection:
        create_database_file(self.path)
        conn = sqlite3.connect(
            self.path,
            timeout=0,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=STATEMENTS_CACHED,
            factory=ClockedConnection,
        )
        conn.clock = self.clock

        try:
            _execute_with_retry(conn, "pragma journal_mode=WAL", deadline)
            conn.execute(f"pragma synchronous={'FULL' if self.flushes_commits else 'NORMAL'}")
            conn.execute("pragma fullfsync=ON")  # only macOS has it; see `flush_file`
            conn.execute(f"pragma wal_autocheckpoint={_CHECKPOINT_PAGES}")
            conn.execute(f"pragma cache_size=-{_CACHE_KIB}")
            conn.execute(f"pragma mmap_size={_MMAP_BYTES}")
            conn.execute("pragma temp_store=MEMORY")

            if not check_version(conn, self._migrations):
                # The lock file's size tells connections that are already open to read the version again.
                os.ftruncate(self._writer_lock.fd, len(self._migrations))
                _execute_with_retry(conn, "begin immediate", deadline)
                migrate(conn, self._migrations)
                conn.execute("commit")
            stat = Path(self.path).stat()
        except BaseException:
            conn.close()
            raise

        self._file = (stat.st_ino, stat.st_dev)
        return conn

    def _translate_error(self, exc: BaseException) -> Exception:
        text = str(exc)
        if isinstance(exc, (sqlite3.DataError, OverflowError)) or "too big" in text:
            return StoreRejected(f"the database cannot hold a value of that size: {text}")
        if isinstance(exc, UnicodeError) or "binding parameter" in text:
            return StoreRejected(f"the database cannot hold a value of that kind: {text}")

        for sign, advice in _MISCONFIGURED.items():
            if sign in text:
                self._disconnect()
                error_class = StoreDenied if sign == "readonly" else StoreMisconfigured
                return error_class(f"{self.path!r} {advice} (SQLite: {text})")

        if "locked" in text:
            return StoreUnavailable(
                f"{self.path!r} is locked by another program; stop it, or try again (SQLite: {text})"
            )
        if "full" in text or "No space" in text:
            return StoreDiskFull(f"no space is left for {self.path!r}; free some disk space (SQLite: {text})")

        self._disconnect()
        if "no such table" in text:
            return TableMissing(f"{self.path!r} has {text}; restore it, or use a new file; {ALEMBIC_ADVICE}")
        failed = StoreUnavailable(f"access to {self.path!r} failed; the next attempt reopens it (SQLite: {text})")
        return mark_unknown(failed)

    def _disconnect(self) -> None:
        conn = self._conn
        self._conn = None
        self._recheck_at = 0.0
        if conn is not None:
            with suppress(sqlite3.Error):
                conn.close()

    def check_location(self) -> None:
        """Raise StoreMisconfigured unless the path names a file in an existing directory on a local file system."""
        path = Path(self.path)
        if not path.parent.is_dir():
            raise StoreMisconfigured(f"the directory {str(path.parent)!r} of the database does not exist; create it")
        if path.is_dir():
            raise StoreMisconfigured(f"{self.path!r} is a directory; the URL must name a file in it")
        if kind := network_file_system(self.path):
            raise StoreMisconfigured(
                f"{self.path!r} is on a network file system ({kind}), where SQLite loses data; "
                "move the database to a local disk, or use a broker with a server"
            )

    def allow_reopen(self) -> None:
        """Allow the connection to open again after `close(permanently=True)`."""
        self._closed_permanently = False

    def close(self, *, permanently: bool = False) -> None:
        """Close the connection. The next use reopens it, unless it was closed `permanently`.

        Closing the last connection to a database merges the WAL and leaves a single file.
        """
        self._closed_permanently = permanently or self._closed_permanently
        if self._lock.owner != threading.get_ident():  # a finalizer or a signal handler must not end a transaction
            self._lock.run(self.timeout_s, self._close_files)

    def _close_files(self) -> None:
        self._disconnect()
        self._writer_lock.close()

    def before_fork(self) -> bool:
        """Close the connection and hold its lock until `after_fork_in_parent`. Return False if it is in use."""
        if not self._lock.hold_for_fork(_FORK_WAIT_S):
            return False
        self._close_files()
        return True

    def after_fork_in_parent(self) -> None:
        """Release the lock taken by `before_fork`."""
        self._lock.release_after_fork()

    def after_fork_in_child(self) -> None:
        """Reset all state in a forked child, regardless of what the parent's threads were doing."""
        if self._conn is not None:
            _never_close.append(self._conn)
            self._conn = None
        self._recheck_at = 0.0
        self._writer_lock.close()
        shields.mine.inside = 0
        self._lock = new_database_lock()


def _execute_with_retry(
    conn: sqlite3.Connection, statement: str, deadline: float, refused: sqlite3.OperationalError | None = None
) -> None:
    """Execute `statement`, retrying while a program that ignores the writer lock has the database locked.

    `refused` is the error of the caller's own first attempt, if there was one.
    """
    while True:
        if refused is not None:
            if "locked" not in str(refused) or time.monotonic() >= deadline:
                raise refused
            time.sleep(_BUSY_SLEEP_S)
        try:
            conn.execute(statement)
        except sqlite3.OperationalError as exc:
            refused = exc
        else:
            return


def database_path(url: str, base_dir: str = "") -> str:
    """Return the absolute path of a ``sqlite:///`` URL, from `base_dir` if it is relative. Raises StoreMisconfigured."""
    parsed = parse_url(url)
    if parsed.host:
        raise StoreMisconfigured(
            f"{mask_url(url)!r} names a host; a relative path takes three slashes (sqlite:///file.db), "
            "an absolute one four (sqlite:////var/lib/file.db)"
        )
    if not parsed.path or parsed.path == ":memory:":
        raise StoreMisconfigured(f"{mask_url(url)!r} names no file; for a store in memory use memory://")
    return os.path.realpath(Path(base_dir, parsed.path))
