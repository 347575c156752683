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
_TOTALS = """
select ifnull(sum(count), 0), ifnull(sum(size), 0), ifnull((select value from meta where name='failures_dropped'), 0)
from failed_queue
"""
# The time of the cancellation with the first id, if it covers the letter with the second id. It covers the messages
# that existed when it was made (`last_key`) or were published before `until_at`. A key is a time in microseconds.
_REVOKED_AT = """
select c.revoked_at from cancellation c cross join dead d
where c.id=? and d.task_id=? and (c.last_key>=d.key or c.until_at*1e6>d.key)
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
        """Delete a batch of the oldest failures that are outside the limits. Return how many expired and were dropped."""
        connection = self._handle.connection()
        # A read of the oldest failure tells whether there is anything to delete, without taking the writer lock.
        return connection.write(_trim, limits) if any(connection.read(_count_outside, limits, 1)) else (0, 0)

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


def _count_outside(conn: ClockedConnection, limits: FailureLimits, limit: int) -> tuple[int, int]:
    """Return how many of the `limit` oldest failures have expired, and how many more exceed the count or the size."""
    oldest = conn.execute(
        "select position, size from dead indexed by failed_by_position where failed order by position limit ?", (limit,)
    ).fetchall()
    return base.count_outside(oldest, _totals(conn), limits, conn.clock.wall())


def _trim(conn: ClockedConnection, limits: FailureLimits) -> tuple[int, int]:
    expired, dropped = _count_outside(conn, limits, base.TRIM_MAX)
    rows = conn.execute(
        "select key from dead indexed by failed_by_position where failed order by position limit ?",
        (expired + dropped,),
    ).fetchall()
    delete_dead(conn, [key for (key,) in rows])
    conn.execute(
        "insert into meta(name, value) values('failures_dropped', ?) on conflict(name) do update set value=value+excluded.value",
        (dropped,),
    )
    return expired, dropped


def _is_cancelled(conn: ClockedConnection, message: Message) -> bool:
    revoked_at = {
        task_id: at for task_id in revocable_ids(message) for (at,) in conn.execute(_REVOKED_AT, (task_id, message.id))
    }
    return bool(revoked_among([message], revoked_at))
