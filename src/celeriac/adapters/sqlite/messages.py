"""Publishing, claiming and settling of messages in a SQLite store.

Each function runs inside the caller's transaction. Wherever possible, one statement handles a whole batch.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import zip_longest
from typing import NamedTuple

import msgspec

from celeriac.adapters.base import failures
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.base.lanes import is_retry_in_lane
from celeriac.adapters.base.priorities import LEVELS, rotated, validate_message
from celeriac.adapters.sqlite import lanes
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

# `cross join` fixes the order of the loops: the planner, knowing no statistics, may choose the other one.
_READY = (
    "select r.key, r.rank, r.attempt, r.crashes, m.data, m.history from ready r cross join message m on m.key=r.key"
)
_TAKE = f"{_READY} where r.queue=? order by r.rank, r.key limit ?"
_TAKE_OF_LANE = f"{_READY} where r.queue=? and r.rank=? and r.key>? order by r.key limit ?"
_HAS_LANES = f"exists(select 1 from ready indexed by ready_in_lane where queue=q.id and {lanes.HAS_LANE})"  # noqa: S608
_NEW_KEY = "max(?, (select ifnull(max(key), 0) + 1 from message))"

StateRow = tuple[int, float, int, int]
"""The queue, rank, attempt and crashes of a message."""
QueueStatus = tuple[str, int, int, int, int, "float | None", int]


class PackedMessage(NamedTuple):
    """A message that was validated and encoded for storage before any lock is taken."""

    queue: str
    rank: float
    eta_at: float | None
    data: bytes
    ordered: bool


# A claimed row, not yet decoded: (key, rank, previous attempt, crashes, data, history). A plain tuple, for speed.
TakenRow = tuple[int, float, int, int, bytes, int]


class ClaimedRows(NamedTuple):
    """The result of a claim, before decoding."""

    rows: list[TakenRow]
    more: list[str]
    """Queues that still have ready messages after the limit was reached."""
    cancelled: frozenset[int]
    """Keys of messages whose tasks were cancelled."""
    retries: frozenset[int] = frozenset()
    """Keys of retries in ordered lanes that are delivered for the first time, although they continue the attempts."""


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
        rank: float = LEVELS - 1 - validate_message(one)
        ordered = False
        try:
            if one.lane:
                rank, ordered = rank + lanes.fraction_of(one.lane), one.ordered
            packed_messages.append(PackedMessage(one.queue, rank, one.eta_at, _encode(one), ordered))
        except (AttributeError, TypeError, ValueError, OverflowError) as exc:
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
    if len(packed_messages) == 1 and not packed_messages[0].ordered:  # saves one statement of three
        name, rank, eta_at, data, _ = packed_messages[0]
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
    ready: list[tuple[int, float, int]] = []
    due: list[tuple[int, float, int, float]] = []
    for name, rank, eta_at, data, ordered in packed_messages:
        number = known.get(name) or queues.declare(conn, name)
        bodies.append((key, data))
        due_at = eta_at if eta_at is not None and eta_at > now else None
        if not ordered or lanes.join(conn, key, (number, rank, 0, 0), due_at):
            if due_at is None:
                ready.append((number, rank, key))
            else:
                due.append((number, due_at, key, rank))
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
            `node`, has ready messages in lanes).
    """
    placeholders = ",?" * (len(queues) - 1)
    rows = conn.execute(
        "select name, id, exists(select 1 from ready where queue=q.id), "  # noqa: S608 - question marks only
        "exists(select 1 from due where queue=q.id and due_at<=?), exists(select 1 from cancellation), "
        f"(select lease_until from node where id=?), {_HAS_LANES} from queue q "
        f"where not paused and name in (?{placeholders})",
        (time.time(), node, *queues),
    ).fetchall()
    return {row[0]: row for row in rows}


def has_claimable(conn: sqlite3.Connection, queues: Sequence[str], turns: lanes.LaneTurns) -> bool:
    """Return whether a claim would find a message. Needs no writer lock."""
    for _, number, is_ready, is_due, _, _, has_lanes in queue_status(conn, 0, queues).values():
        if is_due or (is_ready and not (has_lanes and turns.skipped)):
            return True
        if is_ready and any(turns.next_lanes(conn, number, each, 1) for each in lanes.priorities(conn, number)):
            return True
    return False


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
    for name in rotated(names, rotation):
        remaining = request.limit - len(taken)
        row = seen.get(name)
        if row is None or remaining <= 0 or not (row[2] or row[3]):
            continue
        _, number, _, is_due, any_cancelled, lease_until, has_lanes = row
        if is_due:
            _promote(conn, number, max(remaining, _PROMOTE_MAX))
            has_lanes = has_lanes or lanes.has_ready(conn, name)
        if not taken and (lease_until is None or lease_until < lease_now() + owner.lease_s / 2):
            owner.ensure(conn)
        starved = owner.starvation_guard.find_starved(conn, number, owner.turns)
        if starved is not None:
            taken += conn.execute(_TAKE_OF_LANE, (number, starved[0], starved[1] - 1, 1)).fetchall()
            _claim_rows(conn, owner.node, number, taken[-1:])
            remaining -= 1
        if has_lanes:
            owner.turns.is_used = True
            rows = _read_in_turns(conn, owner.turns, number, remaining)
            _claim_rows(conn, owner.node, number, rows)
        elif rows := conn.execute(_TAKE, (number, remaining)).fetchall():
            conn.execute(
                "insert into claimed(key, node, attempt, crashes, queue, rank) "
                "select key, ?, attempt + 1, crashes, queue, rank from ready "
                "where queue=? order by rank, key limit ?",
                (owner.node, number, remaining),
            )
            conn.execute(
                "delete from ready where queue=? and (rank, key) <= (?, ?)", (number, rows[-1][1], rows[-1][0])
            )
        if rows:
            owner.starvation_guard.record_claim(number, len(rows), rows[-1][1])
            taken += rows
        if len(rows) == remaining and conn.execute("select 1 from ready where queue=? limit 1", (number,)).fetchone():
            more.append(name)
    cancelled = _cancelled(conn, taken) if any_cancelled else NOTHING_CLAIMED.cancelled
    return ClaimedRows(
        taken, more, cancelled, _retries(conn, taken) if owner.turns.is_used else NOTHING_CLAIMED.retries
    )


def _read_in_turns(conn: sqlite3.Connection, turns: lanes.LaneTurns, queue: int, limit: int) -> list[TakenRow]:
    """Read up to `limit` ready messages: by priority, and within one an equal share of each of the next lanes."""
    found: list[TakenRow] = []
    for priority in lanes.priorities(conn, queue):
        shares: dict[float, list[TakenRow]] = {rank: [] for rank in turns.next_lanes(conn, queue, priority, limit)}
        unfinished = list(shares)
        while unfinished and limit:
            size, ranks, unfinished = max(1, limit // len(unfinished)), unfinished[:limit], []
            for rank in ranks:
                share = shares[rank]
                rows = conn.execute(_TAKE_OF_LANE, (queue, rank, share[-1][0] if share else 0, size)).fetchall()
                share += rows
                limit -= len(rows)
                if len(rows) == size:
                    unfinished.append(rank)
        if interleaved := [row for turn in zip_longest(*shares.values()) for row in turn if row]:
            turns.end_turn(queue, interleaved[-1][1])
            found += interleaved
        if not limit:
            break
    return found


def _claim_rows(conn: sqlite3.Connection, node: int, queue: int, rows: Sequence[TakenRow]) -> None:
    conn.executemany(
        "insert into claimed(key, node, attempt, crashes, queue, rank) values(?,?,?,?,?,?)",
        [(key, node, attempt + 1, crashes, queue, rank) for key, rank, attempt, crashes, _, _ in rows],
    )
    conn.executemany("delete from ready where queue=? and rank=? and key=?", [(queue, row[1], row[0]) for row in rows])


def _retries(conn: sqlite3.Connection, taken: Iterable[TakenRow]) -> frozenset[int]:
    query = "select 1 from ordered where key=? and retried_attempt=?"
    return frozenset(row[0] for row in taken if row[2] and conn.execute(query, (row[0], row[2])).fetchone())


def _cancelled(conn: sqlite3.Connection, taken: Iterable[TakenRow]) -> frozenset[int]:
    keys: set[int] = set()
    for key, _, _, _, data, _ in taken:
        with suppress(*UNREADABLE):
            task_id = decode_message(data).id
            if conn.execute(
                "select 1 from cancellation where id=? and (last_key>=? or until_at*1e6>?)", (task_id, key, key)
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
        redelivered = before > 0 and key not in claimed_rows.retries
        good.append(Delivery(message, receipt, crashes, redelivered, key in cancelled, False, history))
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
    return conn.execute("select 1 from cancellation limit 1").fetchone() is not None


def settle_one(conn: sqlite3.Connection, node: int, receipt: Receipt, verdict: Verdict) -> int | None:
    """Apply a verdict and return the queue's id, or None if the receipt is no longer held."""
    row = _held(conn, node, receipt)
    if row is None:
        return None
    _apply_verdict(conn, receipt, row, verdict)
    return row[0]


def retry_in_lane(conn: sqlite3.Connection, node: int, receipt: Receipt, follow_up: Message) -> bool:
    """Replace a claimed message with `follow_up` if that inherits its place. Return whether it was replaced.

    The retry keeps the key. It continues the count of attempts, so that the receipts of its predecessor stay stale.
    """
    row, (key, attempt) = _held(conn, node, receipt), receipt
    if row is None:
        return False
    (data,) = conn.execute("select data from message where key=?", (key,)).fetchone()
    if not is_retry_in_lane(decode_message(data), follow_up):
        return False
    conn.execute("delete from claimed where key=?", (key,))
    conn.execute("update message set data=?, history=0 where key=?", (_encode(follow_up), key))
    conn.execute("update ordered set retried_attempt=? where key=?", (attempt, key))
    is_delayed = follow_up.eta_at is not None and follow_up.eta_at > time.time()
    enqueue(conn, key, (row[0], row[1], attempt, 0), follow_up.eta_at if is_delayed else None)
    return True


def queue_name(conn: sqlite3.Connection, number: int) -> str:
    """Return the name of an existing queue."""
    (name,) = conn.execute("select name from queue where id=?", (number,)).fetchone()
    return str(name)


def _held(conn: sqlite3.Connection, node: int, receipt: Receipt) -> tuple[int, float, int] | None:
    row: tuple[int, float, int] | None = conn.execute(
        "select queue, rank, crashes from claimed where key=? and attempt=? and node=?", (*receipt, node)
    ).fetchone()
    return row


def _apply_verdict(conn: sqlite3.Connection, receipt: Receipt, row: tuple[int, float, int], verdict: Verdict) -> None:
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
    ((name, rank, _, data, _),) = pack([message])
    key = conn.execute(
        f"insert into message(key, data) values({_NEW_KEY}, ?)",
        (time.time_ns() // 1000, data),
    ).lastrowid
    assert key is not None
    _bury(conn, key, (queues.declare(conn, name), rank, 1, 0), verdict)


def _bury(conn: sqlite3.Connection, key: int | str, row: StateRow, verdict: Bury) -> None:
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


def release(conn: sqlite3.Connection, key: int | str, row: StateRow, after_s: float) -> None:
    """Requeue a message whose state row was deleted. Its key preserves its original position."""
    enqueue(conn, key, row, time.time() + after_s if after_s > 0 else None)


def enqueue(conn: sqlite3.Connection, key: int | str, row: StateRow, due_at: float | None) -> None:
    """Add the state row of a waiting message."""
    if due_at is None:
        conn.execute("insert into ready(key, queue, rank, attempt, crashes) values(?,?,?,?,?)", (key, *row))
    else:
        conn.execute(
            "insert into due(key, queue, rank, attempt, crashes, due_at) values(?,?,?,?,?,?)", (key, *row, due_at)
        )


def enqueue_as_new(conn: sqlite3.Connection, key: int, row: StateRow, due_at: float | None) -> None:
    """Like `enqueue`, for a message that was revived or moved. In an ordered lane it goes last, under a new key."""
    message = None
    if row[1] % 1:
        with suppress(*UNREADABLE):
            message = decode_message(conn.execute("select data from message where key=?", (key,)).fetchone()[0])
    if message is not None and message.ordered:
        copy = f"insert into message(key, data, history) select {_NEW_KEY}, data, history from message where key=?"  # noqa: S608
        old_key, key = key, conn.execute(copy, (time.time_ns() // 1000, key)).lastrowid or 0
        conn.execute("delete from message where key=?", (old_key,))
        if not lanes.join(conn, key, row, due_at):
            return
    enqueue(conn, key, row, due_at)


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
                    "update cancellation set until_at=?+keep_s where id=? and (last_key>=? or until_at*1e6>?)",
                    (now, task_id, key, key),
                )
