"""The statements that publish, claim and settle messages. Each method runs on the caller's connection.

A message is one row from its publication until it is acknowledged. A claim locks rows with SKIP LOCKED only for the
moment in which it marks them; after that, the lease protects them.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import msgspec
import sqlalchemy as sa

from celeriac.adapters.base.priorities import LEVELS, validate_message
from celeriac.adapters.sql import failures
from celeriac.adapters.sql.bounds import ScanBounds
from celeriac.adapters.sql.database import BATCH_ROWS, BulkInsert, Database, Row, notify
from celeriac.adapters.sql.dialects import NOW, POSTGRESQL, SECONDS
from celeriac.adapters.sql.lanes import LaneClaims
from celeriac.adapters.sql.schema import (
    CLAIMED,
    DEAD,
    DELAYED,
    FAILED,
    IN_LANE,
    ORDERED,
    PARKED,
    POSITION,
    READY,
    RETRY,
    UNORDERED,
    cancellation,
    message,
    paused_queue,
)
from celeriac.model.errors import BrokerRejected
from celeriac.model.history import after
from celeriac.model.message import LANE_CHARS_MAX, Ack, Bury, Claim, Delivery, Message, Receipt, Release, Verdict
from celeriac.runtime.batches import batched

CHANNEL = "celeriac"
"""The channel of all notifications of brokers. A payload is one of the following, a queue's or a topic's."""
NEW_DELAY = "delay"
"""The payload that announces a delayed message, so that consumers look up when the next one is due."""
ROW_COLUMNS = ("state", "queue", "precedence", "due_at", "task_id", "task", "data")
NO_LANE: Row = dict.fromkeys(("lane", "lane_rank", "held_lane"))
"""The further columns that only the row of a message with a lane has."""
_NAME_CHARS_MAX = 255
_is_lane_name = re.compile(f"[!-~]{{1,{LANE_CHARS_MAX}}}").fullmatch

_encode = msgspec.msgpack.Encoder().encode
decode_message = msgspec.msgpack.Decoder(Message).decode
m = message.c


def queue_payload(queue: str) -> str:
    """Return the payload of the notification that a queue has a ready message."""
    return f"queue {queue}"


def notify_queues(conn: sa.Connection, queues: Iterable[str]) -> None:
    """Wake the consumers of these queues when the transaction commits."""
    notify(conn, [(CHANNEL, queue_payload(queue)) for queue in set(queues)])


def rows_of(messages: Iterable[Message]) -> list[Row]:
    """Return the rows for new messages. Raises BrokerRejected, naming the field, if one cannot be stored."""
    now, rows = time.time(), []
    for each in messages:
        level = validate_message(each)
        for field, text in (("queue", each.queue), ("id", each.id), ("task", each.task)):
            if len(text) > _NAME_CHARS_MAX or "\0" in text:
                raise BrokerRejected(
                    f"message {each.id[:60]!r}: {field} has a zero byte or more than {_NAME_CHARS_MAX} characters"
                )
        try:
            data = _encode(each)
        except UnicodeEncodeError as exc:
            raise BrokerRejected(f"message {each.id!r}: {exc.object!r} is not valid text") from exc
        due_at = float(each.eta_at) if each.eta_at is not None and each.eta_at > now else None
        values = (
            READY if due_at is None else DELAYED,
            each.queue,
            LEVELS - 1 - level,
            due_at,
            each.id,
            each.task,
            data,
        )
        rows.append(dict(zip(ROW_COLUMNS, values, strict=True)))
        if each.lane:
            if not _is_lane_name(each.lane):
                raise BrokerRejected(
                    f"message {each.id!r}: lane must be at most {LANE_CHARS_MAX} printable ASCII characters without spaces"
                )
            rows[-1] |= NO_LANE | {"lane": each.lane, "lane_rank": ORDERED if each.ordered else UNORDERED}
            rows[-1]["state"] = IN_LANE if due_at is None else DELAYED
    return rows


def as_retries(rows: Sequence[Row]) -> list[Row]:
    """Return the rows of retries in ordered lanes. The first of each lane holds it, in place of the settled message."""
    held: set[tuple[str, str]] = set()
    retries = []
    for row in rows:
        lane = (row["queue"], row["lane"])
        retries.append(row | {"lane_rank": RETRY, "held_lane": None if lane in held else row["lane"]})
        held.add(lane)
    return retries


def notifications_of(rows: Iterable[Row]) -> list[tuple[str, str]]:
    """Return the notifications that announce new rows."""
    payloads = {queue_payload(row["queue"]) if row["state"] != DELAYED else NEW_DELAY for row in rows}
    return [(CHANNEL, payload) for payload in payloads]


def in_state(state: int) -> sa.ColumnElement[bool]:
    """Return the condition that a message is in this state."""
    return m.state == sa.literal_column(str(state))


READY_AGAIN = sa.case((m.lane.is_(None), READY), else_=IN_LANE)
"""The state in which a stored message is ready."""
HOLDS_LANE = sa.func.length(m.held_lane) > 0
"""Written so that PostgreSQL cannot read the index of all holders, where a few rows are wanted by id."""


def _next_ready(queue: Any, *states: int) -> sa.Select[Any]:
    is_ready = m.state.in_([sa.literal_column(str(state)) for state in states])
    is_paused = sa.exists().where(paused_queue.c.queue == queue)
    return sa.select(m.id).where(is_ready, m.queue == queue, ~is_paused).order_by(m.state, m.precedence, POSITION)


@lru_cache(maxsize=64)
def _first_ready(count: int, *states: int) -> sa.Select[Any]:
    """Return the first ready message of each of the queues ``q0``, ``q1`` and so on."""
    queues = (sa.bindparam(f"q{at}", type_=sa.String) for at in range(count))
    return sa.select(*(_next_ready(queue, *states).limit(1).scalar_subquery() for queue in queues))


def _filled_queues(state: int) -> sa.Select[Any]:
    """Return the names of up to ``limit`` queues with messages in this state, with one index lookup for each."""
    first = (
        sa.select(m.queue).where(in_state(state), m.queue.is_not(None)).order_by(m.queue).limit(sa.literal_column("1"))
    )
    found = sa.select(first.scalar_subquery().label("queue")).cte(f"filled_{state - IN_LANE}", recursive=True)
    following = first.where(m.queue > found.c.queue).correlate(found).scalar_subquery()
    found = found.union_all(sa.select(following).where(found.c.queue.is_not(None)))
    names = sa.select(found.c.queue).where(found.c.queue.is_not(None)).limit(sa.bindparam("limit", type_=sa.Integer))
    return sa.select(names.subquery())


_FILLED_QUEUES = sa.union_all(_filled_queues(IN_LANE), _filled_queues(READY))
_FEW_QUEUES = 8
_FIRST_IN_LANE = sa.select(m.id).where(in_state(IN_LANE), m.queue == sa.bindparam("source"), m.lane.is_not(None))
_LANES = sa.select(
    _FIRST_IN_LANE.order_by(m.precedence, m.lane).limit(sa.literal_column("1")).scalar_subquery().label("in_lane")
).cte("lanes")
"""One row. ``in_lane`` is NULL unless the queue has a ready message in a lane."""


_IS_DELAYED = in_state(DELAYED) & (m.due_at >= sa.bindparam("due_from", type_=SECONDS))
"""``due_from`` is `ScanBounds.due_from`."""
_NEXT_DUE_S = sa.select(sa.func.min(m.due_at) - NOW).where(_IS_DELAYED)


def next_due_s(conn: sa.Connection, due_from: float) -> float | None:
    """Return the seconds until the next delayed message of any queue is due, or None if there is none."""
    due_s: float | None = conn.scalar(_NEXT_DUE_S, {"due_from": due_from})
    return due_s


_DUE_FIRST = sa.select(m.queue, m.due_at).where(_IS_DELAYED).order_by(m.due_at).limit(BATCH_ROWS).subquery()


def next_due_at(conn: sa.Connection, queues: Sequence[str], due_from: float) -> float | None:
    """Return when the next delayed message of `queues` is due, if it is among the first batch of all queues."""
    due_at: float | None = conn.scalar(
        sa.select(sa.func.min(_DUE_FIRST.c.due_at)).where(_DUE_FIRST.c.queue.in_(queues)), {"due_from": due_from}
    )
    return due_at


def promote(conn: sa.Connection, due_from: float) -> int:
    """Make one batch of the delayed messages that are due ready, and return their number."""
    due = sa.select(m.id, m.queue).where(_IS_DELAYED, m.due_at <= NOW).order_by(m.due_at)
    rows = conn.execute(due.limit(BATCH_ROWS).with_for_update(skip_locked=True), {"due_from": due_from}).all()
    if rows:
        conn.execute(message.update().where(m.id.in_([row.id for row in rows])).values(state=READY_AGAIN, due_at=NOW))
        notify_queues(conn, (row.queue for row in rows))
    return len(rows)


def deliveries_of(rows: Iterable[Sequence[Any]]) -> list[Delivery]:
    """Return the deliveries for the rows of a claim. The first column is for the caller."""
    return [
        Delivery(decode_message(data), Receipt(key, attempt), crashes, attempt > 1, bool(flag), False, history)
        for _, _, key, attempt, crashes, history, flag, data in rows
    ]


class Messages:
    """The statements that differ between databases or that every task passes through."""

    def __init__(self, db: Database) -> None:
        self.claims_in_one_statement = db.family == POSTGRESQL
        self.bounds = ScanBounds(db)
        self._insert = BulkInsert(db.family, message, ROW_COLUMNS)
        self._insert_in_lanes = BulkInsert(db.family, message, (*ROW_COLUMNS, *NO_LANE))
        is_cancelled = sa.exists().where(cancellation.c.task_id == m.task_id).correlate(message)
        delivered = (m.precedence, m.id, m.attempt, m.crashes, m.history, is_cancelled.label("is_cancelled"), m.data)
        limit = sa.bindparam("limit", type_=sa.Integer)
        plain, either = (
            _next_ready(sa.bindparam("source"), *states).limit(limit).with_for_update(skip_locked=True)
            for states in ((READY,), (IN_LANE, READY))
        )
        self._next = either.add_columns(m.state)
        mark = message.update().values(
            state=CLAIMED,
            owner=sa.bindparam("me"),
            attempt=m.attempt + 1,
            due_at=NOW + sa.bindparam("lease_s", type_=SECONDS),
        )
        # ARRAY makes the server run the subquery once; with IN, a plan may repeat it and exceed the limit.
        has_no_lanes = sa.select(_LANES.c.in_lane).scalar_subquery().is_(None)
        claims = (
            mark.where(m.id == sa.any_(sa.func.array(chosen.scalar_subquery())), has_no_lanes).returning(*delivered)
            for chosen in (plain.correlate(None), self.bounds.next_ready)
        )
        self.claim_statements = [
            sa.select(_LANES, claimed).select_from(_LANES.outerjoin(claimed, sa.true()))
            for claimed in (each.cte("claimed") for each in claims)
        ]
        """PostgreSQL's claim, without and with the parameters of `ScanBounds.spans_of`. See `claimed`."""
        self.lanes = LaneClaims(db, mark, delivered)
        self._mark = mark.where(db.among(m.id, "ids"))
        self._delivered = sa.select(sa.null(), *delivered).where(db.among(m.id, "ids"))
        mine = (db.among(m.id, "ids"), m.owner == sa.bindparam("me"))
        self._held = sa.select(m.id, m.attempt, m.queue, m.crashes, m.history).where(*mine).with_for_update()
        self._delete = message.delete().where(*mine, m.attempt == sa.bindparam("number"))

    def insert(self, conn: sa.Connection, rows: Sequence[Row]) -> None:
        """Add the rows of new messages and wake their consumers."""
        if any("lane" in row for row in rows):
            self._insert_in_lanes(conn, [NO_LANE | row for row in rows], notifications_of(rows))
        else:
            self._insert(conn, rows, notifications_of(rows))

    def ready_queues(self, conn: sa.Connection, queues: tuple[str, ...]) -> tuple[str, ...]:
        """Return those of `queues` from which a message can be claimed, with one statement for a thousand queues."""
        spans = self.bounds.spans_of(queues)
        if self.claims_in_one_statement and not spans and len(queues) > _FEW_QUEUES:
            # Usually far fewer queues have messages than a consumer has queues.
            filled = conn.scalars(_FILLED_QUEUES, {"limit": len(queues)}).all()
            if len(filled) < len(queues):
                queues = tuple(filter(set(filled).__contains__, queues))
        ready, states = (self.bounds.ready_queues(conn, spans), (IN_LANE,)) if spans else (set(), (IN_LANE, READY))
        for some in batched(queues, BATCH_ROWS):
            found = conn.execute(_first_ready(len(some), *states), {f"q{at}": each for at, each in enumerate(some)})
            ready.update(queue for queue, key in zip(some, found.one(), strict=True) if key is not None)
        return tuple(filter(ready.__contains__, queues))

    def claim(self, conn: sa.Connection, owner: str, lease_s: float, claim: Claim) -> list[Delivery]:
        """Claim messages from the queues in their given order, in the caller's transaction."""
        deliveries: list[Delivery] = []
        for queue in claim.queues:
            values = {"source": queue, "limit": claim.limit - len(deliveries), "me": owner, "lease_s": lease_s}
            rows = self.lanes.claim(conn, values) if queue in self.lanes.queues else None
            if rows is None and (plain := self.claim_plain(conn, values)) is not None:
                deliveries += plain
            else:
                deliveries += deliveries_of((self.lanes.claim(conn, values) or ()) if rows is None else rows)
            if len(deliveries) >= claim.limit:
                break
        return deliveries

    def claim_plain(self, conn: sa.Connection, values: Row) -> list[Delivery] | None:
        """Claim from one queue, or return None if it has lanes. `values` are as for `LaneClaims.claim`."""
        queue = values["source"]
        if self.claims_in_one_statement:
            spans = self.bounds.spans_of((queue,)) or {}
            return self.claimed(queue, conn.execute(self.claim_statements[bool(spans)], values | spans).all())
        found = conn.execute(self._next, values).all()
        if not found:
            return []
        if found[0].state == IN_LANE:
            self.lanes.queues.add(queue)
            return None
        ids = [key for key, _ in found]
        conn.execute(self._mark, {"ids": ids, "me": values["me"], "lease_s": values["lease_s"]})
        return deliveries_of(sorted(map(tuple, conn.execute(self._delivered, {"ids": ids}))))

    def claimed(self, queue: str, rows: Sequence[Any]) -> list[Delivery] | None:
        """Return the deliveries of one of `claim_statements`, or None if it made no claim because the queue has lanes."""
        if rows[0][0] is not None:
            self.lanes.queues.add(queue)
            return None
        return [] if rows[0][2] is None else deliveries_of(sorted(map(tuple, rows)))

    def acknowledge(self, conn: sa.Connection, owner: str, receipts: Sequence[Receipt]) -> bool:
        """Delete claimed messages. Return False if a receipt is stale; the caller must then roll back."""
        by_attempt: dict[int, list[int | str]] = defaultdict(list)
        for key, attempt in receipts:
            by_attempt[attempt].append(key)
        return len(receipts) == sum(
            conn.execute(self._delete, {"ids": ids, "me": owner, "number": attempt}).rowcount
            for attempt, keys in by_attempt.items()
            for ids in batched(keys, BATCH_ROWS)
        )

    def apply(self, conn: sa.Connection, owner: str, verdicts: Sequence[tuple[Receipt, Verdict]]) -> list[bool]:
        """Apply verdicts, and return for each whether its receipt was still held."""
        found = (
            conn.execute(self._held, {"ids": ids, "me": owner})
            for ids in batched([r.key for r, _ in verdicts], BATCH_ROWS)
        )
        held = {Receipt(row.id, row.attempt): row for rows in found for row in rows}
        rows = [held.pop(receipt, None) for receipt, _ in verdicts]
        acked: list[Receipt] = []
        returned: list[tuple[Any, Release | Bury]] = []
        for row, (receipt, verdict) in zip(rows, verdicts, strict=True):
            if row is not None and isinstance(verdict, Ack):
                acked.append(receipt)
            elif row is not None and not isinstance(verdict, Ack):
                returned.append((row, verdict))
        self.acknowledge(conn, owner, acked)
        release_or_bury(conn, returned)
        return [row is not None for row in rows]


_NEW_STATE = sa.bindparam("new_state", type_=sa.Integer)
_RELEASE_OR_BURY = (
    message.update()
    .where(m.id == sa.bindparam("key"))
    .values(owner=None, due_at=NOW + sa.bindparam("after_s", type_=SECONDS))
    .values(state=sa.case((_NEW_STATE == READY, READY_AGAIN), else_=_NEW_STATE))
    .values(held_lane=sa.case(((_NEW_STATE == DEAD) | (_NEW_STATE == FAILED), sa.null()), else_=m.held_lane))
)


def release_or_bury(conn: sa.Connection, verdicts: Sequence[tuple[Any, Release | Bury]]) -> None:
    """Release or bury locked messages. A burial frees an ordered lane, unless it parks the message.

    Each row has ``id``, ``queue``, ``crashes`` and ``history``.
    """
    changes: list[Row] = []
    woken: list[Row] = []
    for row, verdict in verdicts:
        if isinstance(verdict, Bury):
            state, after_s = PARKED if verdict.parked else FAILED if verdict.failed else DEAD, 0.0
            history, reason = row.history if verdict.parked else 0, verdict.reason.encode("utf-8", "backslashreplace")
        else:
            state, after_s = (DELAYED, verdict.after_s) if verdict.after_s > 0 else (READY, 0.0)
            history, reason = after(row.history, verdict.interruption), None
            woken.append({"queue": row.queue, "state": state})
        values = {"new_state": state, "crashes": row.crashes + verdict.crashed, "history": history, "reason": reason}
        changes.append({"key": row.id, "after_s": after_s, **values})
    if changes:
        conn.execute(_RELEASE_OR_BURY, changes)
        notify(conn, notifications_of(woken))
    if buried := [(row.id, verdict) for row, verdict in verdicts if isinstance(verdict, Bury) and not verdict.parked]:
        failures.index(conn, buried)


def bury_acknowledged(conn: sa.Connection, verdicts: Iterable[Verdict]) -> None:
    """Store the messages anew, as failures, that were acknowledged before they ran. Raises BrokerRejected."""
    buried: list[tuple[int, Bury]] = []
    for verdict in verdicts:
        if isinstance(verdict, Bury) and verdict.message is not None:
            (row,) = rows_of([verdict.message])
            row |= {
                "state": FAILED,
                "due_at": NOW,
                "attempt": 1,
                "reason": verdict.reason.encode("utf-8", "backslashreplace"),
            }
            inserted: Any = conn.execute(message.insert().values(row)).inserted_primary_key
            buried.append((inserted[0], verdict))
    if buried:
        failures.index(conn, buried)
