"""Administrative operations on the queues of a SQLite store.

Each function that takes `conn` is the body of a transaction.

The letters are the rows of the table ``dead``: dead letters, failures that are kept for a retry, and parked messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import asdict

from celeriac._core.model.message import CountLimits, DeadLetter, Depth, Message, MessageState, PeekedMessage
from celeriac._core.model.ports import BrokerAdmin
from celeriac.adapters.base.backlog import make_depth
from celeriac.adapters.base.failures import decode_error
from celeriac.adapters.sqlite import lanes
from celeriac.adapters.sqlite import messages as messages_sql
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.schema import StateRow
from celeriac.adapters.sqlite.store import StoreHandle

_COUNTED = (
    ("ready", f"ready where queue=q.id and rank in {tuple(lanes.WHOLE_RANKS)}"),
    ("ready", "due where queue=q.id and due_at<=:now"),
    ("in_lanes", f"ready indexed by ready_in_lane where queue=q.id and {lanes.HAS_LANE}"),
    ("in_lanes", "ordered where queue=q.id and is_blocked=1"),
    ("delayed", "due where queue=q.id and due_at>:now"),
    ("claimed", "claimed where queue=q.id"),
    ("dead", "dead where queue=q.id and not failed and parked=0"),
    ("parked", "dead where queue=q.id and not failed and parked=1"),
)
"""Pairs of a field of `CountLimits` and the rows of the queue ``q`` that are counted for that field."""
_COUNTS = ", ".join(f"(select count(*) from {rows})" for _, rows in _COUNTED)  # noqa: S608 - our own text
_COUNTS_UP_TO = ", ".join(f"(select count(*) from (select 1 from {rows} limit :{state}))" for state, rows in _COUNTED)  # noqa: S608
_DEPTH = "select q.name, q.paused, ifnull((select count from failed_queue where queue=q.id), 0), {} from queue q"
# The letters with a task id. If the second parameter is a time, those that were buried after it are left out:
# `position` is the microsecond of the burial. Without a time, or for a parked message, which has no position, the
# comparison is null, and the letter is selected.
_NAMED = "task_id=? and ifnull(position<=round(?*1e6), 1)"
# Maximum number of rows that one `purge` call deletes from each table.
_PURGE_MAX = 1000


class _DeadRow(NamedTuple):
    key: int
    queue: int
    rank: float
    attempt: int
    parked: bool
    task_id: str


class SqliteAdmin(BrokerAdmin):
    """The administration of a SQLite store's queues."""

    bounds_counts = True

    def __init__(self, handle: StoreHandle) -> None:
        self._handle = handle

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return the message counts per queue, sorted by name."""
        return self._handle.connection().read(_depth, queues, None)

    def depth_up_to(self, queues: Sequence[str], limits: CountLimits) -> Sequence[Depth]:
        """Return the message counts as far as `limits`."""
        return self._handle.connection().read(_depth, queues, limits)

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        return self._handle.connection().read(_peek, queue, limit, state)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue, in several transactions, and return their number."""
        connection = self._handle.connection()
        total = 0
        while count := connection.write(_purge, queue):
            total += count
        self._handle.flush()
        return total

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead letters, including parked ones, newest first."""
        clauses = (
            "indexed by unfailed_by_time where not failed and (? is null or queue=(select id from queue where name=?)) "
            "order by buried_at desc, key desc limit ?"
        )
        return self._handle.connection().read(read_letters, clauses, queue, queue, max(limit, 0))

    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Requeue dead letters, clearing their crash counts and failure results. Return their number."""
        connection = self._handle.connection()
        if not ids and not connection.read(_has_parked):
            return 0
        queues = connection.write(_revive, ids, parked_tasks, until_at)
        self._notify(queues)
        self._handle.flush()
        return len(queues)

    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Delete dead letters permanently and return their number."""
        count, freed = self._handle.connection().write(_drop, ids, until_at)
        self._notify(freed)
        self._handle.flush()
        return count

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue, creating the queue if necessary."""
        upsert = "insert into queue(name, paused) values(?,?) on conflict(name) do update set paused=excluded.paused"
        self._handle.connection().write(lambda conn: conn.execute(upsert, (queue, int(paused))).rowcount)
        self._notify([queue])
        self._handle.flush()

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Flag tasks as cancelled and requeue their parked messages."""
        self._notify(self._handle.connection().write(_cancel, ids, keep_s))
        self._handle.flush()

    def revoked_at(self, task_id: str) -> float | None:
        """See `BrokerAdmin.revoked_at`."""
        query = "select revoked_at from cancellation where id=?"
        row = self._handle.connection().read(lambda conn: conn.execute(query, (task_id,)).fetchone())
        return None if row is None else float(row[0])

    def _notify(self, queues: Iterable[str]) -> None:
        for queue in set(queues):
            self._handle.store.notify_queue(queue)


def _depth(conn: ClockedConnection, queues: Sequence[str], limits: CountLimits | None) -> list[Depth]:
    """Return the message counts of the named queues (default: all), sorted by name."""
    query = _DEPTH.format(_COUNTS if limits is None else _COUNTS_UP_TO)
    values = {"now": conn.clock.wall(), **asdict(limits or CountLimits())}
    if queues:
        rows = [row for name in queues for row in conn.execute(f"{query} where q.name=:name", {**values, "name": name})]
    else:
        rows = conn.execute(query, values).fetchall()

    found = {name: Depth(name) for name in queues}
    for name, paused, failed, *totals in rows:
        counts = Counter(paused=paused, failed=failed)
        for (state, _), total in zip(_COUNTED, totals, strict=True):
            counts[state] += total
        found[name] = make_depth(name, counts, limits)
    return [found[name] for name in sorted(found)]


def decode_or_placeholder(key: int, data: bytes) -> Message:
    """Decode a stored message, or return a placeholder if its bytes are damaged."""
    try:
        return messages_sql.decode_message(data)
    except messages_sql.UNREADABLE:
        return messages_sql.damaged_message(key, data)


def _peek(conn: ClockedConnection, queue: str, limit: int, wanted: MessageState | None) -> list[PeekedMessage]:
    """Return the next messages in delivery order, optionally only those in the state `wanted`."""
    if limit <= 0:
        return []
    now = conn.clock.wall()
    queue_id = messages_sql.queue_id(conn, queue)

    views: list[PeekedMessage] = []
    # A delayed message stays in `due` until a claim moves it. If its time has come, it is listed among the ready ones,
    # at the position that it will get there.
    sources: tuple[tuple[str, MessageState], ...] = (
        (
            """select rank, key, attempt, crashes, null as due_at from ready where queue=:queue union all
            select rank, key, attempt, crashes, null from ordered where queue=:queue and is_blocked=1 union all
            select rank, key, attempt, crashes, null from due where queue=:queue and due_at<=:now order by rank, key""",
            "ready",
        ),
        (
            "select rank, key, attempt, crashes, due_at from due where queue=:queue and due_at>:now order by due_at, key",
            "delayed",
        ),
        ("select rank, key, attempt, crashes, null from claimed where queue=:queue order by key", "claimed"),
    )

    for source, state in sources:
        if wanted not in {None, state}:
            continue
        rows = conn.execute(
            f"{source} limit :limit", {"queue": queue_id, "now": now, "limit": limit - len(views)}
        ).fetchall()
        for _, key, attempt, crashes, due_at in rows:
            body = conn.execute("select data from message where key=?", (key,)).fetchone()
            if body is not None:
                views.append(PeekedMessage(decode_or_placeholder(key, body[0]), state, due_at, attempt, crashes))
    return views


def _purge(conn: ClockedConnection, queue: str) -> int:
    """Delete one batch of ready and delayed messages and return their number, 0 once the queue is empty."""
    queue_id = messages_sql.queue_id(conn, queue)
    keys = conn.execute(
        "select key from ordered where queue=? and is_blocked=1 limit ?", (queue_id, _PURGE_MAX)
    ).fetchall()
    # Deleting the first message of an ordered lane would make the next one ready. So while blocked messages are left, a
    # batch takes only those.
    batch = (queue_id, 0 if keys else _PURGE_MAX)
    ready = conn.execute("select queue, rank, key from ready where queue=? limit ?", batch).fetchall()
    due = conn.execute("select queue, due_at, key from due where queue=? limit ?", batch).fetchall()
    keys += [(key,) for _, _, key in ready + due]

    messages_sql.start_cancellation_expiry(conn, [key for (key,) in keys])
    conn.executemany("delete from ready where queue=? and rank=? and key=?", ready)
    conn.executemany("delete from due where queue=? and due_at=? and key=?", due)
    conn.executemany("delete from message where key=?", keys)
    return len(keys)


def read_letters(conn: ClockedConnection, clauses: str, *values: object) -> list[DeadLetter]:
    """Return the rows of ``dead`` that `clauses` select, with their messages."""
    rows = conn.execute(
        "select key, (select data from message m where m.key=dead.key), reason, buried_at, crashes, parked, error, "  # noqa: S608 - our own text
        f"failed from dead {clauses}",
        values,
    ).fetchall()
    return [
        DeadLetter(
            decode_or_placeholder(key, data or b""),
            reason=reason,
            buried_at=at,
            crashes=crashes,
            parked=bool(parked),
            error=decode_error(error),
            failed=bool(failed),
        )
        for key, data, reason, at, crashes, parked, error, failed in rows
    ]


def _revive(
    conn: ClockedConnection, ids: Iterable[str], parked_tasks: Iterable[str], until_at: float | None
) -> list[str]:
    """Requeue dead letters, clearing their crash counts and failure results. Return the queue of each."""
    found = {row.key: row for task_id in ids for row in _dead_rows(conn, _NAMED, task_id, until_at)}
    found.update({row.key: row for task in parked_tasks for row in _dead_rows(conn, "parked and task=?", task)})

    failed_ids = [(row.task_id,) for row in found.values() if not row.parked]
    conn.executemany("delete from result where id=? and state<>'SUCCESS'", failed_ids)
    return _requeue_dead(conn, found.values())


def _requeue_dead(conn: ClockedConnection, rows: Iterable[_DeadRow]) -> list[str]:
    """Move letters back to their queues in the order of publishing, and return the queue of each."""
    queues: list[str] = []
    for row in sorted(rows):
        conn.execute("delete from dead where key=?", (row.key,))
        state = StateRow(row.queue, row.rank, row.attempt, crashes=0)
        if row.parked:  # it has kept its position in an ordered lane
            messages_sql.enqueue(conn, row.key, state, due_at=None)
        else:
            messages_sql.enqueue_as_new(conn, row.key, state, due_at=None)
        queues.append(messages_sql.queue_name(conn, row.queue))
    return queues


def _has_parked(conn: ClockedConnection) -> bool:
    """Return whether any message is parked, waiting for a worker that knows its task."""
    return conn.execute("select 1 from dead where parked limit 1").fetchone() is not None


def _dead_rows(conn: ClockedConnection, where: str, *values: object) -> list[_DeadRow]:
    rows = conn.execute(
        f"select key, queue, rank, attempt, parked, task_id from dead where {where}",  # noqa: S608 - our own text
        values,
    ).fetchall()
    return [_DeadRow(*row) for row in rows]


def _drop(conn: ClockedConnection, ids: Iterable[str], until_at: float | None) -> tuple[int, set[str]]:
    """Delete dead letters permanently. Return their number, and the queues in which that has freed a lane."""
    keys = {row.key for task_id in ids for row in _dead_rows(conn, _NAMED, task_id, until_at)}
    freed = lanes.queues_of(conn, keys)
    messages_sql.delete_dead(conn, keys)
    return len(keys), freed


def _cancel(conn: ClockedConnection, ids: Sequence[str], keep_s: float) -> list[str]:
    """Flag tasks as cancelled and requeue their parked messages. Return the queue of each requeued message."""
    now = conn.clock.wall()
    conn.executemany(
        "insert or replace into cancellation(id, until_at, keep_s, revoked_at, last_key) "
        "select ?, ?, ?, ?, ifnull(max(key), 0) from message",
        [(task_id, now + keep_s, keep_s, now) for task_id in ids],
    )
    if not _has_parked(conn):
        return []
    found = {row.key: row for task_id in ids for row in _dead_rows(conn, "parked and task_id=?", task_id)}
    return _requeue_dead(conn, found.values())
