"""Lease owners in a SQLite store: their leases, and the file locks that reveal their death.

A lease owner's row in the table ``node`` holds the lease for all of its claims, on a monotonic clock. A sweep requeues
the claims of owners that are gone, and deletes their rows.

A worker's node also calls `SqliteLeaseOwner.register_owner`, which locks a region of the nodes file. The kernel
releases that lock as soon as the process dies, so a sweep need not wait for the lease to end. The slot table in the
region records the message that each of the owner's children is running.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from celeriac._core.system import machine
from celeriac._core.system.files import (
    STORE_FILE_MODE,
    TRY_EXCLUSIVE,
    is_range_locked,
    lock_file,
    lock_range,
    open_or_create,
    read_at,
    write_at,
)
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.lanes import ORDERED, LaneHead, LaneTurns, priorities

# Regions are aligned to this size, a multiple of every page size in use, so that they can be memory-mapped.
UNIT_BYTES = 64 * 1024
# The size of one record of a slot table. Its first 8 bytes are the key of the running message, or 0.
_RECORD_BYTES = 64
# The word of the first record that is 1 once the worker is stopping.
_STOPPING_WORD = slice(40, 48)
_UNITS_MAX = 1 << 20

BOOT_ID = machine.BOOT_ID

STARVATION_CHECK_EVERY = 100
"""Number of claimed messages between two checks for a starved one."""
STARVED_AFTER_S = 60.0
"""Minimum wait before a message counts as starved, so that a short burst of urgent tasks still runs first."""


class StarvationCheck:
    """One lease owner's claim counts since its last starvation check.

    Each lease owner counts its claims per queue. After 100 messages it checks whether messages of a lower priority than
    all of those have waited for long, and claims the oldest next. A single urgent message behind a large backlog still
    goes first: the backlog does not count as starved, because it was being consumed until that message arrived.

    Used inside a transaction. A retried transaction counts twice, which is harmless.
    """

    __slots__ = ("_taken",)

    def __init__(self) -> None:
        self._taken: dict[int, tuple[int, int]] = {}
        """Maps a queue id to the number of claims and the highest rank among them, which is the least urgent."""

    def record_claim(self, queue: int, count: int, rank: float) -> None:
        """Record that `count` messages were claimed, the last of them with this rank."""
        before, worst = self._taken.get(queue, (0, 0))
        self._taken[queue] = (before + count, max(worst, int(rank)))

    def find_starved(self, conn: ClockedConnection, queue: int, turns: LaneTurns) -> LaneHead | None:
        """Return a starved message to claim ahead of more urgent ones, or None.

        If a check is due, this also restarts the count, and ends the turn of each lane that it looks at.
        """
        count, worst = self._taken.get(queue, (0, 0))
        if count < STARVATION_CHECK_EVERY:
            return None
        del self._taken[queue]

        oldest: LaneHead | None = None
        # Of each of the ten priorities, only the lane whose turn it is: a check must not visit all lanes.
        for priority in priorities(conn, queue, worst + 1):
            if priority == ORDERED and turns.ordered_rank <= worst:
                # Ordered lanes are stored under the last rank, but are served with a priority that is not being
                # starved.
                continue
            if head := turns.next_head(conn, queue, priority):
                turns.pass_head(queue, head)
                if oldest is None or head.key < oldest.key:
                    oldest = head
        if oldest is None:
            return None

        # A key is the microsecond at which its message was accepted.
        waited_s = conn.clock.wall() - oldest.key / 1e6
        return oldest if waited_s > STARVED_AFTER_S else None


def open_nodes(path: str) -> int:
    """Open the nodes file of the database at `path`; the new descriptor owns its locks. Raises StoreUnavailable."""
    try:
        return open_or_create(f"{path}-nodes", STORE_FILE_MODE)
    except OSError as exc:
        raise StoreUnavailable(
            f"cannot open '{path}-nodes': {exc.strerror}; the file and its directory must exist and be writable"
        ) from exc


def lock_sweeper(fd: int) -> bool:
    """Try to lock the nodes file `fd`, so that only this process sweeps. The lock is held until `fd` is closed."""
    try:
        lock_file(fd, TRY_EXCLUSIVE)
    except BlockingIOError:
        return False
    return True


class SqliteLeaseOwner:
    """A broker instance as the owner of claims. Methods that take a connection run inside a write transaction."""

    def __init__(self, path: str, lease_s: float, oid: str, turns: LaneTurns) -> None:
        self.lease_s = lease_s
        self.oid = oid
        """Names the owner in its row: the id of this process's store, or of a session of ``celeriac serve``."""
        self.starvation_check = StarvationCheck()
        self.turns = turns

        self.node = 0
        """Id of this owner's row in the `node` table, or 0 before it has one."""
        self.region = -1
        """Where this owner's region of the nodes file starts, in units of `UNIT_BYTES`, or -1 if it has none."""
        self.units = 0
        """The length of that region."""

        self._path = path
        self._lock_fd = -1
        self._unit_fds: list[int] = []
        """Further descriptors that hold the lock, on systems that need them."""
        self._slot_table_fd = -1

    def needs_renewal(self, lease_until: float | None, now: float) -> bool:
        """Return whether a lease is missing or has less than half of its time left."""
        return lease_until is None or lease_until < now + self.lease_s / 2

    def ensure(self, conn: ClockedConnection) -> None:
        """Make sure that at least half a lease is left. Create the owner's row if it has none, or it was swept."""
        now = conn.clock.monotonic()
        row = conn.execute("select lease_until from node where id=?", (self.node,)).fetchone()
        if row is None:
            self._register(conn, now)
        elif self.needs_renewal(row[0], now):
            self._renew(conn, self.lease_s)

    def _register(self, conn: ClockedConnection, now: float) -> None:
        region = self.region if self.region >= 0 else None
        row = (BOOT_ID, now + self.lease_s, region, self.units, self.oid)
        node = conn.execute(
            "insert into node(boot_id, lease_until, region, units, oid) values(?,?,?,?,?)", row
        ).lastrowid
        assert node is not None
        self.node = node

    def _renew(self, conn: ClockedConnection, lease_s: float) -> None:
        """Renew the lease. If the row was swept, create a new one."""
        now = conn.clock.monotonic()
        done = conn.execute("update node set lease_until=? where id=?", (now + lease_s, self.node)).rowcount
        if not done:
            self._register(conn, now)

    def renew_claims(self, conn: ClockedConnection, lease_s: float) -> set[tuple[int, int]]:
        """Renew the lease if there is one, and return the key and attempt of each claim."""
        if self.node:
            self._renew(conn, lease_s)
        return set(conn.execute("select key, attempt from claimed where node=?", (self.node,)).fetchall())

    def register_owner(self, conn: ClockedConnection, slot_table_bytes: int) -> int:
        """Lock and zero a free region of at least `slot_table_bytes`. Return a descriptor of the file that holds no lock."""
        if self._lock_fd < 0:
            units = max(1, -(-slot_table_bytes // UNIT_BYTES))
            lock_fd = open_nodes(self._path)
            try:
                region = self._free_region(conn, lock_fd, units)
                # Write real zeros: with a sparse region, a full disk would kill the child that writes its slot.
                write_at(lock_fd, bytes(units * UNIT_BYTES), region * UNIT_BYTES)
                self._slot_table_fd = open_nodes(self._path)
            except BaseException:
                os.close(lock_fd)
                self.close_files()
                raise

            self._lock_fd = lock_fd
            self.region = region
            self.units = units

        self.ensure(conn)
        conn.execute("update node set region=?, units=? where id=?", (self.region, self.units, self.node))
        return self._slot_table_fd

    def is_registered(self) -> bool:
        """Return False if the nodes file was replaced, so that other processes no longer see this owner's lock.

        A missing file counts as registered: it either returns with its directory or is recreated by the next process
        that checks.
        """
        if self._lock_fd < 0:
            return True
        try:
            found = Path(f"{self._path}-nodes").stat()
            held = os.fstat(self._lock_fd)
        except OSError:
            return True
        # The number is 0 where the system cannot tell it, as for a file that another process has mapped.
        return not found.st_ino or (found.st_ino, found.st_dev) == (held.st_ino, held.st_dev)

    def _free_region(self, conn: ClockedConnection, lock_fd: int, units: int) -> int:
        """Lock `units` consecutive units in the first gap between the regions of other owners, and return the start."""
        start = 0
        rows = conn.execute("select region, units from node where region is not null order by region").fetchall()
        for region, its_units in [*rows, (_UNITS_MAX, 0)]:
            # A process may still be using a region after its row was deleted, so the lock decides.
            while start + units <= region:
                held = lock_range(lock_fd, f"{self._path}-nodes", range(start, start + units), UNIT_BYTES)
                if held is not None:
                    self._unit_fds = held
                    return start
                start += 1
            start = max(start, region + its_units)
        raise OSError(f"all {_UNITS_MAX} regions of the nodes file are in use; remove stale nodes")

    def leave(self, conn: ClockedConnection) -> None:
        """Unregister at shutdown. The row is deleted unless it has claims, whose lease then runs out normally."""
        conn.execute(
            "delete from node where id=? and not exists(select 1 from claimed where claimed.node=node.id)", (self.node,)
        )
        conn.execute("update node set region=null where id=?", (self.node,))

    def close_files(self) -> None:
        """Close the descriptors. That releases the lock, unless a forked process still shares them."""
        for fd in (self._lock_fd, self._slot_table_fd, *self._unit_fds):
            if fd >= 0:
                with suppress(OSError):
                    os.close(fd)
        self._lock_fd = -1
        self._slot_table_fd = -1
        self.region = -1
        self._unit_fds = []
        self.units = 0

    def after_fork_in_child(self, oid: str) -> None:
        """Become a new owner in a forked child. The parent's claims stay with the parent."""
        self.close_files()
        self.node = 0
        self.oid = oid


class LostOwner(NamedTuple):
    """A lease owner that appears to be gone."""

    node: int
    region: int | None
    units: int
    is_dead: bool
    """True if its process is dead. Otherwise only its lease has expired, and it may be about to renew it."""


def find_lost_owners(conn: ClockedConnection, fd: int, path: str) -> list[LostOwner]:
    """Return the owners whose lock is free, whose boot id is outdated or whose lease has expired."""
    now = conn.clock.monotonic()
    lost: list[LostOwner] = []
    for node, boot, lease_until, region, units in conn.execute(
        "select id, boot_id, lease_until, region, units from node union all "
        # Claims without an owner row should not exist, but nothing else would ever requeue them.
        "select distinct node, '', 0, null, 0 from claimed where node not in (select id from node)"
    ).fetchall():
        dead = boot != BOOT_ID or (
            region is not None and not is_range_locked(fd, f"{path}-nodes", range(region, region + units), UNIT_BYTES)
        )
        if dead or lease_until < now:
            lost.append(LostOwner(node, region, units, dead))
    return lost


def running_keys(fd: int, region: int, units: int) -> set[int]:
    """Return the keys of the messages that a dead owner's slot table shows as running, or none if it was stopping."""
    data = read_at(fd, units * UNIT_BYTES, region * UNIT_BYTES)
    if any(data[_STOPPING_WORD]):
        return set()

    keys = {struct.unpack_from("=Q", data, at)[0] for at in range(0, len(data) - 7, _RECORD_BYTES)}
    keys.discard(0)
    return keys
