"""Maintenance of a SQLite store: requeues the claims of dead owners and removes expired rows.

A lease owner, usually a worker's node, is lost if its process is dead or its lease has expired. `fd` below is the
descriptor of the nodes file. A free lock on a region shows that its node is dead, and the slot table in the region
shows which of its messages were running (`celeriac.adapters.sqlite.leases`).

One process sweeps at a time, under a lock on the same file.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from math import inf
from pathlib import Path

from celeriac._core.model.marks.attempts import Cause
from celeriac._core.system.notifications import is_bound
from celeriac.adapters.sqlite import chords, kv
from celeriac.adapters.sqlite import messages as messages_sql
from celeriac.adapters.sqlite.channels import remove_orphaned_dirs
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.lanes import make_ready
from celeriac.adapters.sqlite.leases import (
    BOOT_ID,
    LostOwner,
    find_lost_owners,
    lock_sweeper,
    open_nodes,
    running_keys,
)
from celeriac.adapters.sqlite.results import expire_results
from celeriac.adapters.sqlite.schema import StateRow
from celeriac.adapters.sqlite.store import SqliteStore

# Rows of each kind removed per transaction, few enough not to keep workers from the writer lock.
_EXPIRE_MAX = 500
# Time limit for removal in one sweep. It is enough to remove rows several times faster than tasks can finish.
_EXPIRE_FOR_S = 0.1
# Delay before redelivery, by crash count. Only the second crash causes a delay. After more crashes a message is
# redelivered at once, to be dead-lettered.
_PAUSE_AFTER_CRASH_S = {2: 1.0}
# How long broadcast messages are kept for slow subscribers.
_BROADCAST_TTL_S = 60.0
SWEEP_IN_TAKE_EACH_S = 0.5
# The grace period in which an owner can still renew a lease that a sweep has found expired.
_RENEW_WITHIN_S = 0.4
# After finding the sweeper lock taken this many times in a row, sweep anyway. A sweep takes milliseconds.
_REFUSED_MAX = 3
# Interval between checks for sockets and FIFOs left behind by dead processes.
_CLEAN_EACH_S = 60.0
# The cancellation has expired and covers no remaining message, because all of them are newer. It covers the keys up to
# `last_key` and those before `until_at`. A key is the microsecond at which its message was accepted.
_CANCEL_EXPIRED = "until_at<=? and max(last_key, until_at*1e6) < ifnull((select min(key) from message), 9e18)"


class SqliteSweeper:
    """This process's sweeper for one store."""

    def __init__(self, store: SqliteStore, dead_expires_s: float, lease_s: float) -> None:
        self._store = store
        self._lease_s = lease_s
        self._dead_expires_s = dead_expires_s
        self._cleaned_at = 0.0
        self._swept_at = -inf
        self._refused = 0
        """Number of consecutive sweeps that found the sweeper lock taken."""
        self._expired_since: dict[int, float] = {}
        """Maps each owner with an expired lease to the time at which that was first seen."""

    def sweep(self) -> int:
        """Requeue lost claims and remove expired rows. Return the number requeued, 0 if another process is sweeping."""
        self._swept_at = time.monotonic()
        fd = open_nodes(self._store.main.path)
        try:
            if lock_sweeper(fd):
                self._refused = 0
            else:
                # The lock only avoids duplicate work. If it is never free, its process was stopped in the middle of a
                # sweep and may itself have claims to requeue.
                self._refused += 1
                if self._refused < _REFUSED_MAX:
                    return 0

            requeued, queues = self._reclaim(fd)
            for queue in queues:
                self._store.notify_queue(queue)

            self._expire()
            if time.monotonic() - self._cleaned_at > _CLEAN_EACH_S:
                self._cleaned_at = time.monotonic()
                self._remove_stale_files()
            return requeued
        finally:
            os.close(fd)

    def sweep_if_due(self) -> int:
        """Sweep unless the last sweep was recent. For consumers in programs where no node sweeps every second."""
        return self.sweep() if time.monotonic() - self._swept_at > SWEEP_IN_TAKE_EACH_S else 0

    def _reclaimable(self, lost: Iterable[LostOwner]) -> set[int]:
        """Return the ids of owners that are dead, or whose lease this process has seen expired for a grace period.

        The grace period lets owners renew after the whole machine was frozen. This call starts it for each owner that
        is newly in `lost`.
        """
        now = time.monotonic()
        self._expired_since = {one.node: self._expired_since.get(one.node, now) for one in lost}
        return {one.node for one in lost if one.is_dead or now - self._expired_since[one.node] >= _RENEW_WITHIN_S}

    def _reclaim(self, fd: int) -> tuple[int, set[str]]:
        reclaimable = self._reclaimable(self._store.main.read(find_lost_owners, fd, self._store.main.path))
        if not reclaimable:
            return 0, set()

        def work(conn: ClockedConnection) -> tuple[int, set[str]]:
            requeued = 0
            queues: set[str] = set()
            # The owners are looked up again below, because one may have renewed its lease while this process waited for
            # the writer lock. If this process could not write lately, no owner could, so each gets another lease
            # period.
            stalled_at = max(self._store.main.stalled_at, self._store.renewal.stalled_at)
            was_stalled = time.monotonic() - stalled_at < self._lease_s

            for node, region, units, is_dead in find_lost_owners(conn, fd, self._store.main.path):
                gets_more_time = not is_dead and (was_stalled or node not in reclaimable)
                if gets_more_time:
                    continue
                running = running_keys(fd, region, units) if region is not None else _pop_running(conn, node)
                queues.update(claimed_queues(conn, node))
                requeued += remove_owner(conn, node, running)
            return requeued, queues

        return self._store.main.write(work)

    def _expire(self) -> None:
        """Remove expired rows for a bounded time, releasing the writer lock between batches."""
        until = time.monotonic() + _EXPIRE_FOR_S
        while self._store.main.read(self._any_expired):
            full = self._store.main.write(self._remove_expired)
            if not full or time.monotonic() > until:
                break
        expire_results(self._store.main, until)

    def _any_expired(self, conn: ClockedConnection) -> bool:
        now = conn.clock.wall()
        (due,) = conn.execute(
            "select ifnull((select published_at from broadcast order by id limit 1)<=?, 0) "  # noqa: S608 - our own text
            "or exists(select 1 from dead indexed by unfailed_by_time where not failed and buried_at<=?) "
            "or exists(select 1 from subscription where lease_until<=? or boot_id<>?) "
            f"or exists(select 1 from cancellation where {_CANCEL_EXPIRED})",
            (now - _BROADCAST_TTL_S, now - self._dead_expires_s, conn.clock.monotonic(), BOOT_ID, now),
        ).fetchone()
        return bool(due) or chords.any_expired(conn)

    def _remove_expired(self, conn: ClockedConnection) -> bool:
        """Remove one batch of each kind of expired row and return whether there may be more."""
        now = conn.clock.wall()
        # Ids are in time order, so only the first rows can have expired.
        broadcasts = conn.execute(
            "select id, published_at from broadcast order by id limit ?", (_EXPIRE_MAX,)
        ).fetchall()
        old_broadcasts = [(number,) for number, at in broadcasts if at <= now - _BROADCAST_TTL_S]
        conn.executemany("delete from broadcast where id=?", old_broadcasts)

        conn.execute("delete from subscription where lease_until<=? or boot_id<>?", (conn.clock.monotonic(), BOOT_ID))

        dead_letters = conn.execute(
            "select key from dead indexed by unfailed_by_time where not failed and buried_at<=? limit ?",
            (now - self._dead_expires_s, _EXPIRE_MAX),
        ).fetchall()
        messages_sql.delete_dead(conn, [key for (key,) in dead_letters])

        flags = conn.execute(
            f"delete from cancellation where id in (select id from cancellation where {_CANCEL_EXPIRED} limit ?)",  # noqa: S608
            (now, _EXPIRE_MAX),
        ).rowcount

        had_chord = chords.remove_expired(conn, kv.clocks(conn), _EXPIRE_MAX)
        return had_chord or max(len(old_broadcasts), len(dead_letters), flags) >= _EXPIRE_MAX

    def _remove_stale_files(self) -> None:
        """Remove result sockets and subscriber FIFOs that no process owns any more."""
        folder = self._store.channels.folder
        if folder is None:
            return
        alive = self._store.main.read(
            lambda conn: {oid for (oid,) in conn.execute("select subscriber from subscription").fetchall()}
        )
        with suppress(OSError):
            for path in Path(folder).iterdir():
                if _is_stale(path, alive):
                    path.unlink(missing_ok=True)
        remove_orphaned_dirs(folder)


def running_key(node: int) -> str:
    """Return the key under which a lease owner without a slot table may list its running messages, as JSON."""
    return f"celeriac-running:{node}"


def _pop_running(conn: ClockedConnection, node: int) -> set[int]:
    """Return and delete the list of running messages that ``celeriac serve`` stores for an owner without a region."""
    (listed,) = kv.get_many(conn, [running_key(node)])
    kv.delete_many(conn, [running_key(node)])
    return set(json.loads(listed or b"[]"))


def claimed_queues(conn: ClockedConnection, node: int) -> list[str]:
    """Return the queues from which a lease owner holds messages."""
    rows = conn.execute("select name from queue where id in (select queue from claimed where node=?)", (node,))
    return [name for (name,) in rows]


def remove_owner(conn: ClockedConnection, node: int, running: Collection[int]) -> int:
    """Remove a dead lease owner, requeue its messages and return their number. Those in `running` count a crash."""
    keys = conn.execute("select key from claimed where node=?", (node,)).fetchall()
    for (key,) in keys:
        # A message that is not marked as running may have finished without being committed.
        cause = Cause.WORKER_LOST if key in running else Cause.HELD_BY_LOST_WORKER
        messages_sql.count_start(conn, key, cause)

    for key in running:
        row = conn.execute(
            "select queue, rank, attempt, crashes + 1 from claimed where key=? and node=?", (key, node)
        ).fetchone()
        if row is not None:
            conn.execute("delete from claimed where key=?", (key,))
            state = StateRow(*row)
            messages_sql.requeue(conn, key, state, _PAUSE_AFTER_CRASH_S.get(state.crashes, 0.0))

    conn.execute(make_ready("(select * from claimed where node=?)"), (node,))
    conn.execute("delete from claimed where node=?", (node,))
    conn.execute("delete from node where id=?", (node,))
    return len(keys)


def _is_stale(path: Path, subscribers: Collection[str]) -> bool:
    """Return whether a file is a result socket without a process, or the channel of a subscriber that is long gone."""
    # A result socket is named r-ADDRESS, and the channel of a subscriber s-SUBSCRIBER.
    kind, _, owner = path.name.partition("-")
    if kind == "r":
        return not is_bound(str(path))
    return kind == "s" and owner not in subscribers and _age_s(path) > _CLEAN_EACH_S


def _age_s(path: Path) -> float:
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return 0.0
