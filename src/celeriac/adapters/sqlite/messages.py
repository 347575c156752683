"""Publishing, claiming and settling of messages in a SQLite store.

Each function runs inside the caller's transaction. Wherever possible, one statement handles a whole batch.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from celeriac.adapters.base import failures
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.base.priorities import LEVELS, NORMAL, rotated, validate_message
from celeriac.adapters.sqlite.connection import SqliteConnection
from celeriac.adapters.sqlite.leases import SqliteLeaseOwner, lease_now
from celeriac.model.failures import GROUPS_MAX
from celeriac.model.history import Cause, after
from celeriac.model.message import Ack, Bury, Claim, Delivery, Message, Receipt, Verdict

_encode = msgspec.msgpack.Encoder().encode
UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError)
"""The exceptions raised by decoding damaged bytes."""
decode_message = msgspec.msgpack.Decoder(Message).decode
"""Decodes a stored message. Raises one of `UNREADABLE`."""

# Due messages promoted per claim, so that a flood of them never holds the writer lock for long.
_PROMOTE_MAX = 256

_TAKE = (
    # `cross join` fixes the order of the loops: the planner, knowing no statistics, may choose the other one.
    "select r.key, r.rank, r.attempt, r.crashes, m.data, m.history from ready r cross join message m on m.key=r.key "
    "where r.queue=? order by r.rank, r.key limit ?"
)

QueueStatus = tuple[str, int, int, int, int, "float | None"]


class PackedMessage(NamedTuple):
    """A message that was validated and encoded for storage before any lock is taken."""

    queue: str
    rank: int
    eta_at: float | None
    data: bytes


# A claimed row, not yet decoded: (key, rank, previous attempt, crashes, data, history). A plain tuple, for speed.
TakenRow = tuple[int, int, int, int, bytes, int]


class ClaimedRows(NamedTuple):
    """The result of a claim, before decoding."""

    rows: list[TakenRow]
    more: list[str]
    """Queues that still have ready messages after the limit was reached."""
    cancelled: frozenset[int]
    """Keys of messages whose tasks were cancelled."""


NOTHING_CLAIMED = ClaimedRows([], [], frozenset())


class StaleReceipt(Exception):
    """At least one receipt of a batch is no longer held, so the batch must be settled one by one."""


class DamagedRow(NamedTuple):
    """A claimed row whose bytes cannot be decoded as a message."""

    receipt: Receipt
    reason: str
    data: bytes


def pack(messages: Iterable[Message]) -> list[PackedMessage]:
    """Validate and encode messages. Raises BrokerRejected."""
    packed_messages: list[PackedMessage] = []
    for one in messages:
        # A message with a queue and the default priority needs no validation.
        rank = LEVELS - 1 - (NORMAL if one.priority is None and one.queue else validate_message(one))
        try:
            packed_messages.append(PackedMessage(one.queue, rank, one.eta_at, _encode(one)))
        except (TypeError, ValueError, OverflowError) as exc:
            raise StoreRejected(
                f"message {one.id!r} cannot be stored: {exc}; its fields must have their declared types"
            ) from exc
    return packed_messages


class QueueIds:
    """A cache of queue ids by name.

    The cache is cleared when the connection's generation changes, because an id may then have been rolled back or the
    file may have been replaced.
    """

    def __init__(self, connection: SqliteConnection) -> None:
        self._connection = connection
        self._generation = -1
        self._known: dict[str, int] = {}

    def known(self) -> dict[str, int]:
        """Return the cached ids by queue name."""
        if self._connection.generation != self._generation:
            self._known.clear()
            self._generation = self._connection.generation
        return self._known

    def declare(self, conn: sqlite3.Connection, name: str) -> int:
        """Look up and cache the id of a queue, creating the queue if needed."""
        row = conn.execute("select id from queue where name=?", (name,)).fetchone()
        number = row[0] if row else conn.execute("insert into queue(name) values(?)", (name,)).lastrowid
        assert number is not None
        self._known[name] = number
        return number


def insert(conn: sqlite3.Connection, queues: QueueIds, packed_messages: Sequence[PackedMessage]) -> None:
    """Insert messages, preserving their order."""
    now_us = time.time_ns() // 1000
    now = now_us / 1e6
    known = queues.known()
    if len(packed_messages) == 1:  # saves one statement of three
        name, rank, eta_at, data = packed_messages[0]
        number = known.get(name) or queues.declare(conn, name)
        last = conn.execute(
            "insert into message(key, data, history) "
            "values(max(?, (select ifnull(max(key), 0) + 1 from message)), ?, 0)",
            (now_us, data),
        ).lastrowid
        if eta_at is not None and eta_at > now:
            conn.execute(
                "insert into due(queue, due_at, key, rank, attempt, crashes) values(?,?,?,?,0,0)",
                (number, eta_at, last, rank),
            )
        else:
            conn.execute(
                "insert into ready(queue, rank, key, attempt, crashes) values(?,?,?,0,0)", (number, rank, last)
            )
        return
    (key,) = conn.execute("select max(?, ifnull(max(key), 0) + 1) from message", (now_us,)).fetchone()
    bodies: list[tuple[int, bytes]] = []
    ready: list[tuple[int, int, int]] = []
    due: list[tuple[int, float, int, int]] = []
    for name, rank, eta_at, data in packed_messages:
        number = known.get(name) or queues.declare(conn, name)
        bodies.append((key, data))
        if eta_at is not None and eta_at > now:
            due.append((number, eta_at, key, rank))
        else:
            ready.append((number, rank, key))
        key += 1
    conn.executemany("insert into message(key, data, history) values(?,?,0)", bodies)
    if ready:
        conn.executemany("insert into ready(queue, rank, key, attempt, crashes) values(?,?,?,0,0)", ready)
    if due:
        conn.executemany("insert into due(queue, due_at, key, rank, attempt, crashes) values(?,?,?,?,0,0)", due)


def queue_status(conn: sqlite3.Connection, node: int, queues: Sequence[str]) -> dict[str, QueueStatus]:
    """Fetch what a claim needs to know about each existing, unpaused queue, in one statement.

    Returns:
        By queue name: (name, id, has ready messages, has due messages, any cancellation exists, lease expiry of
            `node`).
    """
    placeholders = ",?" * (len(queues) - 1)
    rows = conn.execute(
        "select name, id, exists(select 1 from ready where queue=q.id), "  # noqa: S608 - question marks only
        "exists(select 1 from due where queue=q.id and due_at<=?), exists(select 1 from cancel), "
        f"(select lease_until from node where id=?) from queue q where not paused and name in (?{placeholders})",
        (time.time(), node, *queues),
    ).fetchall()
    return {row[0]: row for row in rows}


def has_claimable(conn: sqlite3.Connection, queues: Sequence[str]) -> bool:
    """Return whether a claim would find a message. Needs no writer lock."""
    return any(row[2] or row[3] for row in queue_status(conn, 0, queues).values())


def claim(
    conn: sqlite3.Connection,
    owner: SqliteLeaseOwner,
    request: Claim,
    rotation: int,
    seen: dict[str, QueueStatus] | None = None,
) -> ClaimedRows:
    """Claim messages for `owner`.

    `rotation` selects the first queue, so that the queues take turns. `seen` is the result of `queue_status` in this
    transaction, if no message has become ready since.
    """
    names = request.queues
    if not names or request.limit <= 0:
        return NOTHING_CLAIMED
    if seen is None:
        seen = queue_status(conn, owner.node, names)
    taken: list[TakenRow] = []
    more: list[str] = []
    any_cancelled = 0
    for name in rotated(names, rotation) if len(names) > 1 else names:
        remaining = request.limit - len(taken)
        row = seen.get(name)
        if row is None or remaining <= 0 or not (row[2] or row[3]):
            continue
        _, number, _, is_due, any_cancelled, lease_until = row
        if is_due:
            _promote(conn, number, max(remaining, _PROMOTE_MAX))
        if not taken and (lease_until is None or lease_until < lease_now() + owner.lease_s / 2):
            owner.ensure(conn)
        starved = owner.starvation_guard.find_starved(conn, number)
        if starved is not None:
            taken.append(_claim_one(conn, owner.node, number, starved))
            remaining -= 1
        rows = conn.execute(_TAKE, (number, remaining)).fetchall()
        if rows:
            last = rows[-1]
            owner.starvation_guard.record_claim(number, len(rows), last[1])
            conn.execute(
                "insert into claimed(key, node, attempt, crashes, queue, rank) "
                "select key, ?, attempt + 1, crashes, queue, rank from ready "
                "where queue=? order by rank, key limit ?",
                (owner.node, number, remaining),
            )
            conn.execute("delete from ready where queue=? and (rank, key) <= (?, ?)", (number, last[1], last[0]))
            taken += rows
        if len(rows) == remaining and conn.execute("select 1 from ready where queue=? limit 1", (number,)).fetchone():
            more.append(name)
    return ClaimedRows(taken, more, _cancelled(conn, taken) if any_cancelled else NOTHING_CLAIMED.cancelled)


def _claim_one(conn: sqlite3.Connection, node: int, queue: int, position: tuple[int, int]) -> TakenRow:
    """Claim the ready message at `position`, a (rank, key) pair."""
    where = (queue, *position)
    row: TakenRow = conn.execute(
        "select r.key, r.rank, r.attempt, r.crashes, m.data, m.history from ready r cross join message m on m.key=r.key "
        "where r.queue=? and r.rank=? and r.key=?",
        where,
    ).fetchone()
    conn.execute(
        "insert into claimed(key, node, attempt, crashes, queue, rank) "
        "select key, ?, attempt + 1, crashes, queue, rank from ready where queue=? and rank=? and key=?",
        (node, *where),
    )
    conn.execute("delete from ready where queue=? and rank=? and key=?", where)
    return row


def _cancelled(conn: sqlite3.Connection, taken: Iterable[TakenRow]) -> frozenset[int]:
    keys: set[int] = set()
    for key, _, _, _, data, _ in taken:
        with suppress(*UNREADABLE):
            task_id = decode_message(data).id
            if conn.execute(
                "select 1 from cancel where id=? and (upto>=? or until_at*1e6>?)", (task_id, key, key)
            ).fetchone():
                keys.add(key)
    return frozenset(keys)


def _promote(conn: sqlite3.Connection, queue: int, limit: int) -> None:
    """Move up to `limit` due messages to the `ready` table."""
    now = time.time()
    last = conn.execute(
        "select due_at, key from due where queue=? and due_at<=? order by due_at, key limit 1 offset ?",
        (queue, now, limit - 1),
    ).fetchone() or (now, 1 << 62)
    args = (queue, *last)
    conn.execute(
        "insert into ready(queue, rank, key, attempt, crashes) select queue, rank, key, attempt, crashes from due "
        "where queue=? and (due_at, key) <= (?, ?)",
        args,
    )
    conn.execute("delete from due where queue=? and (due_at, key) <= (?, ?)", args)


def decode_deliveries(claimed_rows: ClaimedRows) -> tuple[list[Delivery], list[DamagedRow]]:
    """Decode claimed rows into deliveries, and return the undecodable rows separately."""
    good: list[Delivery] = []
    bad: list[DamagedRow] = []
    cancelled = claimed_rows.cancelled
    for key, _, before, crashes, data, history in claimed_rows.rows:
        receipt = Receipt(key, before + 1)
        try:
            message = decode_message(data)
        except UNREADABLE as exc:
            bad.append(DamagedRow(receipt, f"the stored message is damaged: {exc}", data))
            continue
        good.append(Delivery(message, receipt, crashes, before > 0, key in cancelled, False, history))
    return good, bad


def bury_damaged(conn: sqlite3.Connection, node: int, damaged: Iterable[DamagedRow]) -> None:
    """Turn undecodable rows into dead letters that have the original bytes as their body."""
    for receipt, reason, data in damaged:
        row = _held(conn, node, receipt)
        if row is not None:
            queue = queue_name(conn, row[0])
            shown = damaged_message(receipt.key, data, queue)
            conn.execute("update message set data=? where key=?", (_encode(shown), receipt.key))
            _apply_verdict(conn, receipt, row, Bury(reason))


def damaged_message(key: int | str, data: bytes, queue: str = "") -> Message:
    """Return a placeholder for a message whose stored bytes cannot be decoded."""
    return Message(f"damaged-{key}", "", queue, b"{}", data, "application/octet-stream", "binary")


def settle_acks(conn: sqlite3.Connection, node: int, receipts: Sequence[Receipt], any_cancelled: bool) -> None:
    """Acknowledge all of `receipts`. Raises StaleReceipt, after which the transaction must be rolled back."""
    if any_cancelled:
        start_cancellation_expiry(conn, [receipt.key for receipt in receipts])
    done = conn.executemany(
        "delete from claimed where key=? and attempt=? and node=?", [(key, attempt, node) for key, attempt in receipts]
    ).rowcount
    if done != len(receipts):
        raise StaleReceipt
    conn.executemany("delete from message where key=?", [(key,) for key, _ in receipts])


def any_cancellation(conn: sqlite3.Connection) -> bool:
    """Return whether any task is flagged as cancelled."""
    return conn.execute("select 1 from cancel limit 1").fetchone() is not None


def settle_one(conn: sqlite3.Connection, node: int, receipt: Receipt, verdict: Verdict) -> int | None:
    """Apply a verdict and return the queue's id, or None if the receipt is no longer held."""
    row = _held(conn, node, receipt)
    if row is None:
        return None
    _apply_verdict(conn, receipt, row, verdict)
    return row[0]


def queue_name(conn: sqlite3.Connection, number: int) -> str:
    """Return the name of an existing queue."""
    (name,) = conn.execute("select name from queue where id=?", (number,)).fetchone()
    return str(name)


def _held(conn: sqlite3.Connection, node: int, receipt: Receipt) -> tuple[int, int, int] | None:
    row: tuple[int, int, int] | None = conn.execute(
        "select queue, rank, crashes from claimed where key=? and attempt=? and node=?", (*receipt, node)
    ).fetchone()
    return row


def _apply_verdict(conn: sqlite3.Connection, receipt: Receipt, row: tuple[int, int, int], verdict: Verdict) -> None:
    queue, rank, crashes = row
    key, attempt = receipt
    conn.execute("delete from claimed where key=?", (key,))
    if isinstance(verdict, Ack):
        start_cancellation_expiry(conn, [key])
        conn.execute("delete from message where key=?", (key,))
    elif isinstance(verdict, Bury):
        _bury(conn, key, (queue, rank, attempt, crashes + verdict.crashed), verdict)
    else:
        if verdict.interruption:
            count_start(conn, key, verdict.interruption)
        release(conn, key, (queue, rank, attempt, crashes + verdict.crashed), verdict.after_s)


def bury_acknowledged(conn: sqlite3.Connection, queues: QueueIds, message: Message, verdict: Bury) -> None:
    """Store a message anew, as a dead letter, that was acknowledged before it ran."""
    ((name, rank, _, data),) = pack([message])
    key = conn.execute(
        "insert into message(key, data) values(max(?, (select ifnull(max(key), 0) + 1 from message)), ?)",
        (time.time_ns() // 1000, data),
    ).lastrowid
    assert key is not None
    _bury(conn, key, (queues.declare(conn, name), rank, 1, 0), verdict)


def _bury(conn: sqlite3.Connection, key: int | str, row: tuple[int, int, int, int], verdict: Bury) -> None:
    """Add the state row of a dead letter. `row` has its queue, rank, attempt and crashes."""
    (data,) = conn.execute("select data from message where key=?", (key,)).fetchone()
    message, at = decode_message(data), time.time()
    position = group = error = None
    if not verdict.parked:
        conn.execute("update message set history=0 where key=? and history", (key,))
        conn.execute(
            "insert into meta(name, value) values('dead_position', ?) "
            "on conflict(name) do update set value=max(value+1, excluded.value)",
            (failures.position_at(at),),
        )
        position, group = conn.execute(
            "select value, case when exists(select 1 from dead_group where id=:id) "
            "or (select count(*) from dead_group)<:most then :id else :mixed end from meta where name='dead_position'",
            {
                "id": failures.group_id(message.task, verdict),
                "most": GROUPS_MAX,
                "mixed": failures.MIXED_GROUPS[verdict.failed],
            },
        ).fetchone()
        at, error = position / 1e6, failures.encode_error(verdict)
    indexed = verdict.failed, position, group, failures.size_of(len(data), verdict), error
    conn.execute(
        "insert into dead(key, queue, rank, attempt, crashes, parked, reason, buried_at, task_id, task, "
        "failed, position, group_id, size, error) values(?,?,?,?,?,?,?,?,?,?,?,?,?,?,?)",
        (key, *row, verdict.parked, verdict.reason, at, message.id, message.task, *indexed),
    )


def count_start(conn: sqlite3.Connection, key: int | str, cause: Cause) -> None:
    """Add one start to the run history of a message."""
    (history,) = conn.execute("select ifnull(max(history), 0) from message where key=?", (key,)).fetchone()
    conn.execute("update message set history=? where key=?", (after(history, cause), key))


def release(conn: sqlite3.Connection, key: int | str, row: tuple[int, int, int, int], after_s: float) -> None:
    """Requeue a message whose state row was deleted. Its key preserves its original position."""
    queue, rank, attempt, crashes = row
    if after_s > 0:
        conn.execute(
            "insert into due(queue, due_at, key, rank, attempt, crashes) values(?,?,?,?,?,?)",
            (queue, time.time() + after_s, key, rank, attempt, crashes),
        )
    else:
        conn.execute(
            "insert into ready(queue, rank, key, attempt, crashes) values(?,?,?,?,?)",
            (queue, rank, key, attempt, crashes),
        )


def delete_dead(conn: sqlite3.Connection, keys: Collection[int]) -> None:
    """Delete dead letters and their messages."""
    start_cancellation_expiry(conn, keys)
    rows = [(key,) for key in keys]
    conn.executemany("delete from dead where key=?", rows)
    conn.executemany("delete from message where key=?", rows)


def start_cancellation_expiry(conn: sqlite3.Connection, keys: Iterable[int | str]) -> None:
    """Start the expiry period of any cancellation that covers these messages, which are about to be deleted."""
    if not any_cancellation(conn):
        return
    now = time.time()
    for key in keys:
        row = conn.execute("select data from message where key=?", (key,)).fetchone()
        if row is not None:
            with suppress(*UNREADABLE):
                task_id = decode_message(row[0]).id
                conn.execute(
                    "update cancel set until_at=?+keep_s where id=? and (upto>=? or until_at*1e6>?)",
                    (now, task_id, key, key),
                )
