"""Which commits are flushed to the disk, so that they survive a power cut.

A commit appends to the write-ahead log (WAL) in the system's cache. That survives the death of any process, but not of
the machine. The option ``durability`` says when the log is flushed:

- ``"process"``: only when SQLite merges it into the database.
- ``"confirmed"``, the default: also before a call returns whose caller relies on the write and will not repeat it, such
  as a send. Claims, leases, results and acknowledgements are left out, because a task whose outcome is lost runs again.
- ``"power"``: at every commit, by SQLite itself.

The log is written in order, so a flush covers all earlier commits of all processes. After a power cut, the database is
as it was at some commit since the last flush. A page of a journal therefore needs no flush of its own: that of the
journal follows.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Mapping
from typing import Any, Literal, get_args

from celeriac._core.model.runs.shield import shielded
from celeriac._core.system.files import flush_file
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.sqlite.connection import SqliteConnection, new_database_lock

SqliteDurability = Literal["process", "confirmed", "power"]

_FLUSHED_KEYS = (
    "durable(?:-of|-call)?:",  # journals with their steps and events, and the outcomes of called tasks
    "beat(?:-shared)?:.*:(?:entries:|runs:|origins:|id-seed)",  # periodic tasks, without the locks of their schedulers
    "(?:amqp|broker):.*:(?:cancelled|paused):",  # revocations and pauses of a broker that cannot keep them itself
    "paused-tasks|limit:weights",
    "celeriac-blob-",  # the body of a message, which may be in another file than the message
    "id-seed|digest-secret:",  # stored ids and keys derive from these
)
"""The beginnings of the keys whose writes are flushed. `celeriac._core.model.stores.state_keys` lists all families."""
is_flushed_key = re.compile("|".join(_FLUSHED_KEYS), re.DOTALL).match


def durability_of(options: Mapping[str, Any]) -> SqliteDurability:
    """Return the option ``durability``. Raises StoreMisconfigured."""
    durability: SqliteDurability = options.get("durability", "confirmed")
    if durability not in get_args(SqliteDurability):
        raise StoreMisconfigured(f"durability={durability!r} is unknown; use one of {get_args(SqliteDurability)}")
    return durability


class LogFlusher:
    """Flushes the log of one database for all threads of a process.

    It holds neither the writer lock nor the connection, so that others go on writing while the disk works. Threads that
    ask during a flush share the next one.
    """

    def __init__(self, connection: SqliteConnection) -> None:
        self._connection = connection
        self._lock = new_database_lock()
        self._started_count = 0
        self._last_finished = 0
        """The number of the last flush that has succeeded. The first is 1."""

    @shielded
    def flush(self) -> None:
        """Return once all commits so far are on the disk. Raises StoreUnavailable, which does not undo them."""
        if self._connection.flushes_commits:
            return
        if self._lock.owner == threading.get_ident():  # a signal handler or a finalizer has interrupted a flush
            self._flush_log()
        else:
            self._lock.run(self._connection.timeout_s, self._flush_unless_covered, self._started_count)

    def _flush_unless_covered(self, earlier_count: int) -> None:
        # A flush that was under way when the caller asked may have missed its commit. Any later one covers it.
        if self._last_finished > earlier_count:
            return

        self._started_count += 1
        self._flush_log()
        self._last_finished = self._started_count

    def _flush_log(self) -> None:
        path = f"{self._connection.path}-wal"
        try:
            # Closing a descriptor of the database would release SQLite's locks, but it has none on the log.
            fd = os.open(path, os.O_RDWR)
            try:
                flush_file(fd)
            finally:
                os.close(fd)
        except FileNotFoundError:
            pass  # the last connection has closed, and has merged the log into the database with a flush
        except OSError as exc:
            raise StoreUnavailable(
                f"{path!r} cannot be flushed to the disk ({exc.strerror}), so a power cut could undo the last write"
            ) from exc

    def after_fork_in_child(self) -> None:
        """Replace the lock, which a thread of the parent may hold."""
        self._lock = new_database_lock()
