"""The driver's connection, extended by the clock that all statements of a store read."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from celeriac._core.model.times.clock import Clock
from celeriac._core.system import machine
from celeriac._core.system.interpreter import HAS_REFERENCE_COUNTS


class MachineClock:
    """The clock of a store in a file, on which all processes of the machine agree.

    Leases use `monotonic`. It cannot be set, and restarts at boot. It stops while the machine is suspended, when no
    process could renew a lease. A system that cannot tell one boot from the next uses the wall clock instead.
    """

    def wall(self) -> float:
        """Return the time in POSIX seconds. It may jump."""
        return time.time()

    def monotonic(self) -> float:
        """Return the time on the lease clock, in seconds."""
        return machine.now()


class _FinishedCursor:
    """The rows of a statement that has run to its end."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._rows = iter(cursor.fetchall())
        self.rowcount = cursor.rowcount
        self.lastrowid = cursor.lastrowid
        cursor.close()

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchall(self) -> list[Any]:
        return list(self._rows)

    def close(self) -> None:
        self._rows = iter(())


class ClockedConnection(sqlite3.Connection):
    """What the body of a transaction receives. Bodies read `clock` instead of `time`, so that tests can control it."""

    __slots__ = ("clock",)
    clock: Clock

    if not TYPE_CHECKING and not HAS_REFERENCE_COUNTS:

        def execute(self, statement: str, parameters: Any = (), /) -> _FinishedCursor:
            """Run a statement to its end. A cursor that was read in part would block commits until it is collected."""
            return _FinishedCursor(super().execute(statement, parameters))

    def lowest_new_key(self, count: int) -> int:
        """Return a lower bound for the keys of the next `count` messages: the current time in microseconds."""
        return int(self.clock.wall() * 1e6)
