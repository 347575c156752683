"""The failures and dead letters of a SQLite store.

Both are rows of ``dead``. Letters with the same task, exception and line form a group. Triggers keep the counts per
group and per queue. The position of a letter is the microsecond of its burial, made unique. It orders the letters, and
is the cursor for paging.
"""

from __future__ import annotations

from collections.abc import Sequence

from celeriac._core.model.marks.cancel_scope import revocable_ids, revoked_among
from celeriac._core.model.message import DeadLetter, Message
from celeriac._core.model.stores.failures import FailureGroup, FailureLimits, FailureTotals
from celeriac.adapters.base import failures as base
from celeriac.adapters.sqlite.admin import read_letters
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.messages import delete_dead
from celeriac.adapters.sqlite.store import StoreHandle

# For each group: its id, its count, its first position, and then the position and details of its newest letter.
_GROUPS = """
select g.id, g.count, (select min(position) from dead where group_id=g.id), d.position, d.task_id, d.task, d.error,
  d.failed
from dead_group g cross join dead d on d.key=(select key from dead where group_id=g.id order by position desc limit 1)
"""
# For each group of failures: its id, its count, the mean size of its oldest and its newest letter, its first position.
_LOADS = """
select g.id, g.count, (oldest.size + newest.size) / 2.0, oldest.position
from dead_group g
cross join dead oldest on oldest.key=(select key from dead where group_id=g.id order by position limit 1)
cross join dead newest on newest.key=(select key from dead where group_id=g.id order by position desc limit 1)
where oldest.failed
"""
_MEMBERS = "select key, position, size from dead indexed by dead_by_group where group_id=? and position>=? order by position limit ?"
_EXPIRED = "select key from dead indexed by failed_by_position where failed and position<=? order by position limit ?"
_TOTALS = """
select ifnull(sum(count), 0), ifnull(sum(size), 0), ifnull((select value from meta where name='failures_dropped'), 0)
from failed_queue
"""
# The time of the cancellation of the id `:revoked`, if it covers the id `:letter`. It covers the messages
# that existed when it was made (`last_key`) or were published before `until_at`. A key is a time in microseconds.
# A message that is no letter has no row in ``dead``, and `revoked_among` alone decides about it.
_REVOKED_AT = """
select c.revoked_at from cancellation c left join dead d on d.task_id=:letter
where c.id=:revoked and (d.key is null or c.last_key>=d.key or c.until_at*1e6>d.key)
"""


class SqliteFailures(base.BaseFailureStore):
    """The failures and dead letters of a SQLite store."""

    def __init__(self, handle: StoreHandle) -> None:
        self._handle = handle

    def find(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        """Return the letters with these task ids, newest first."""
        found = self._handle.connection().read(
            lambda conn: [one for task_id in set(ids) for one in read_letters(conn, "where task_id=?", task_id)]
        )
        return sorted(found, key=lambda letter: -letter.buried_at)

    def cancelled(self, messages: Sequence[Message]) -> frozenset[str]:
        """Take the messages of some letters, and return the task ids of the messages that have been revoked."""
        return self._handle.connection().read(
            lambda conn: frozenset(message.id for message in messages if _is_cancelled(conn, message))
        )

    def totals(self) -> FailureTotals:
        """Return the number and size of the failures, and how many were dropped."""
        return self._handle.connection().read(_totals)

    def trim(self, limits: FailureLimits) -> tuple[int, int]:
        """Delete a batch of the failures that are outside the limits. Return how many expired and were dropped."""
        connection = self._handle.connection()
        # A read tells whether there is anything to delete, without taking the writer lock.
        return connection.write(_trim, limits) if connection.read(_needs_trim, limits) else (0, 0)

    def _groups(self) -> list[FailureGroup]:
        rows = self._handle.connection().read(lambda conn: conn.execute(_GROUPS).fetchall())
        return [base.make_group(name, count, first, last, tuple(newest)) for name, count, first, last, *newest in rows]

    def _between(
        self, group: str | None, low: int, high: int, limit: int, oldest_first: bool
    ) -> list[tuple[int, DeadLetter]]:
        of_group, values = ("", ()) if group is None else ("group_id=? and", (group,))
        clauses = (
            f"where {of_group} position between ? and ? order by position {'' if oldest_first else 'desc'} limit ?"
        )
        letters = self._handle.connection().read(read_letters, clauses, *values, low, high, limit)
        return [(base.position_at(letter.buried_at), letter) for letter in letters]


def _totals(conn: ClockedConnection) -> FailureTotals:
    return FailureTotals(*conn.execute(_TOTALS).fetchone())


def _expired(conn: ClockedConnection, limits: FailureLimits, limit: int) -> list[int]:
    """Return the keys of up to `limit` failures that have expired."""
    rows = conn.execute(_EXPIRED, (base.expired_until(limits, conn.clock.wall()), limit))
    return [key for (key,) in rows]


def _needs_trim(conn: ClockedConnection, limits: FailureLimits) -> bool:
    return bool(_expired(conn, limits, 1)) or base.is_over(_totals(conn), limits)


def _dropped(conn: ClockedConnection, limits: FailureLimits, limit: int) -> list[int]:
    """Return the keys of up to `limit` failures for which there is no room."""
    totals = _totals(conn)
    if not base.is_over(totals, limits):
        return []

    def read_members(group: str, position: int, count: int) -> list[base.GroupMember]:
        return [base.GroupMember(*row) for row in conn.execute(_MEMBERS, (group, position, count))]

    groups = [base.GroupLoad(*row) for row in conn.execute(_LOADS)]
    return base.choose_dropped(groups, read_members, totals, limits, limit)


def _trim(conn: ClockedConnection, limits: FailureLimits) -> tuple[int, int]:
    expired = _expired(conn, limits, base.TRIM_MAX)
    delete_dead(conn, expired)

    dropped = _dropped(conn, limits, base.TRIM_MAX - len(expired))
    delete_dead(conn, dropped)
    conn.execute(
        "insert into meta(name, value) values('failures_dropped', ?) on conflict(name) do update set value=value+excluded.value",
        (len(dropped),),
    )
    return len(expired), len(dropped)


def _is_cancelled(conn: ClockedConnection, message: Message) -> bool:
    revoked_at = {
        task_id: at
        for task_id in revocable_ids(message)
        for (at,) in conn.execute(_REVOKED_AT, {"revoked": task_id, "letter": message.id})
    }
    return bool(revoked_among([message], revoked_at))
