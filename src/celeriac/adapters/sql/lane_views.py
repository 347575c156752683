"""What operators see of lanes. Each function runs on the caller's connection and reads a bounded number of rows."""

from __future__ import annotations

from collections import Counter
from typing import Any

import sqlalchemy as sa

from celeriac.adapters.base.backlog import spread
from celeriac.adapters.base.priorities import LEVELS
from celeriac.adapters.sql.database import BATCH_ROWS
from celeriac.adapters.sql.dialects import NOW
from celeriac.adapters.sql.messages import decode_message, in_state, m
from celeriac.adapters.sql.schema import CLAIMED, DEAD, DELAYED, FAILED, IN_LANE, PARKED, READY, UNORDERED, message
from celeriac.model.message import MessageState, PeekedMessage
from celeriac.model.ports.lanes import Lane

_COUNTED_MAX = 10_000
_WAITING = (IN_LANE, DELAYED)
_FIRST = sa.select(m.id, m.state, m.lane_rank, m.data, m.due_at, m.attempt, m.crashes, (m.due_at > NOW).label("later"))


def _in_lanes(query: sa.Select[Any], queue: str, state: int, name: str | None = None) -> sa.Select[Any]:
    """Restrict a query to the lanes of a queue, or to one, in the order of their index."""
    is_named = m.lane.is_not(None) if name is None else (m.lane == name) & m.precedence.in_(range(LEVELS))
    query = query.where(in_state(state), m.queue == queue, is_named).order_by(m.precedence, m.lane, m.lane_rank, m.id)
    for dialect in ("mysql", "mariadb"):
        query = query.with_hint(message, "FORCE INDEX (celeriac_message_lane)", dialect)
    return query


def lane(conn: sa.Connection, queue: str, name: str) -> Lane | None:
    """Return one lane, or None if it is empty."""
    if not name.isascii() or "\0" in name:
        return None
    rows = (_in_lanes(sa.select(m.id), queue, state, name).limit(_COUNTED_MAX).subquery() for state in _WAITING)
    counts = conn.execute(sa.select(*(sa.select(sa.func.count()).select_from(r).scalar_subquery() for r in rows))).one()
    is_live = (m.state + 0).not_in((DEAD, FAILED))
    first = conn.execute(_FIRST.where(m.held_lane == name, m.queue + "" == queue, is_live)).first()
    waiting = sum(counts) + (first is not None and first.state == READY)
    if first is None:
        firsts = [row for state in _WAITING for row in conn.execute(_in_lanes(_FIRST, queue, state, name).limit(1))]
        if not firsts:
            return None
        first = firsts[0] if firsts[0].lane_rank == UNORDERED else min(firsts, key=lambda row: (row.lane_rank, row.id))
    is_later, is_parked = first.state == DELAYED and first.later, first.state == PARKED
    state: MessageState = "claimed" if first.state == CLAIMED else "delayed" if is_later or is_parked else "ready"
    due_at = first.due_at if is_later else None
    seen = PeekedMessage(decode_message(first.data), state, due_at, first.attempt, first.crashes)
    return Lane(name, waiting, seen, _COUNTED_MAX in counts, is_parked)


def largest_lanes(conn: sa.Connection, queue: str, limit: int) -> list[Lane]:
    """Return the longest lanes. In a long queue, they are chosen among the first ones and by a sample of the table."""
    found = [conn.scalars(_in_lanes(sa.select(m.lane), queue, state).limit(_COUNTED_MAX)).all() for state in _WAITING]
    sizes = Counter(name for names in found for name in names)
    if _COUNTED_MAX in map(len, found):
        low, high = conn.execute(sa.select(sa.func.min(m.id), sa.func.max(m.id))).one()
        span = 0 if low is None else high - low + 1
        sample = sa.select(m.lane, m.queue, m.state).where(m.id.in_([low + at for at in spread(span, BATCH_ROWS)]))
        hits = Counter(row.lane for row in conn.execute(sample) if row.queue == queue and row.state in _WAITING)
        # One hit says little about a lane's length.
        sizes |= Counter({name: n * span // BATCH_ROWS for name, n in hits.items() if name and n > 1})
    lanes = []
    for name, size in sizes.most_common(max(limit, 0)):
        if each := lane(conn, queue, name):
            lanes.append(each._replace(waiting=max(each.waiting, size)) if each.is_estimate else each)
    return sorted(lanes, key=lambda each: -each.waiting)
