"""The driver's connection, extended by the clock that all statements of a store read."""

from __future__ import annotations

import sqlite3
import time

from celeriac.model.clock import Clock
from celeriac.system import machine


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


class ClockedConnection(sqlite3.Connection):
    """What the body of a transaction receives. Bodies read `clock` instead of `time`, so that tests can control it."""

    __slots__ = ("clock",)
    clock: Clock

    def lowest_new_key(self, count: int) -> int:
        """Return a lower bound for the keys of the next `count` messages: the current time in microseconds."""
        return int(self.clock.wall() * 1e6)
