"""Counting the messages of queues, by their states.

All counts of one queue come from one statement, so that a message that changes its state meanwhile is counted once. A
message that `IS_DUE` is reported as ready, not as delayed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any

import sqlalchemy as sa

from celeriac._core.model.message import CountLimits, Depth
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.backlog import make_depth
from celeriac.adapters.sql.dialects import NOW, POSTGRESQL
from celeriac.adapters.sql.failures import FAILED_BY_QUEUE
from celeriac.adapters.sql.messages import IN_ANY_QUEUE, IS_DUE, in_state, m
from celeriac.adapters.sql.schema import CLAIMED, DEAD, DELAYED, FAILED, IN_LANE, PARKED, READY, paused_queue

_STATES = {
    IN_LANE: "in_lanes",
    READY: "ready",
    DELAYED: "delayed",
    CLAIMED: "claimed",
    DEAD: "dead",
    PARKED: "parked",
}
_PAUSED = FAILED + 1
_DUE = FAILED + 2
_KINDS = {**_STATES, FAILED: "failed", _PAUSED: "paused", _DUE: "due"}
"""The names of the kinds of count. Each statement returns rows of a queue, one of these kinds and a count.

A kind is the number of a message state, or one of the two further numbers `_PAUSED` and `_DUE`, which are not states.
"""
_ALWAYS = (FAILED_BY_QUEUE, sa.select(paused_queue.c.queue, sa.literal(_PAUSED), 1))
"""The queries that are part of every count: the number of failures of each queue, and a 1 for each paused queue."""
_QUEUES_PER_STATEMENT = 20
_SHORT_QUEUE = CountLimits.each(1000)
_LISTED_ROWS = 200


def count_all(conn: sa.Connection, queues: Sequence[str]) -> list[Depth]:
    """Count all messages of these queues, or of all. Only those that are due need more than an index."""
    if 0 < len(queues) <= _QUEUES_PER_STATEMENT:
        # Kept failures are rows of their queue too. PostgreSQL therefore takes a queue with many failures for a long
        # one, and would read the whole table to count it. So a count with limits, which reads indexes, is tried first.
        # Its result is exact unless it has reached a limit.
        depths = count_up_to(conn, queues, _SHORT_QUEUE)
        if not any(each.is_lower_bound for each in depths):
            return depths

    in_any_queue = IN_ANY_QUEUE if conn.dialect.name == POSTGRESQL else sa.true()
    is_wanted = m.queue.in_(queues) if queues else in_any_queue
    stored = sa.select(m.queue, m.state, sa.func.count()).where(m.state.in_(_STATES), is_wanted)
    due = sa.select(m.queue, sa.literal(_DUE), sa.func.count()).where(IS_DUE, is_wanted)

    counts = _tally(conn.execute(sa.union_all(stored.group_by(m.state, m.queue), due.group_by(m.queue), *_ALWAYS)))
    for each in counts.values():
        each["delayed"] -= each["due"]
    return [make_depth(queue, counts[queue], None) for queue in sorted(set(queues or counts))]


def count_up_to(conn: sa.Connection, queues: Sequence[str], limits: CountLimits) -> list[Depth]:
    """Count the messages of these queues, or of all, as far as `limits`."""
    depths: list[Depth] = []
    for some in batched(sorted(set(queues or _names(conn))), _QUEUES_PER_STATEMENT):
        # The first statement counts a due message twice, as ready and as delayed. If it finds any due message, the
        # count is repeated with the costlier statement that tells them apart.
        counts = _tally(conn.execute(_bounded_query(tuple(some), limits, has_due=False)))
        if limits.delayed and any(each["due"] for each in counts.values()):
            counts = _tally(conn.execute(_bounded_query(tuple(some), limits, has_due=True)))
        depths += [make_depth(queue, counts[queue], limits) for queue in some]
    return depths


@lru_cache(maxsize=64)
def _bounded_query(queues: Sequence[str], limits: CountLimits, *, has_due: bool) -> Any:
    """Return a statement that reads one range of an index for each queue and state. The order selects that index.

    Only with `has_due` does it read the table too, to leave the due messages out of the delayed ones.
    """
    conditions = {state: in_state(state) for state in _STATES}
    if has_due:
        conditions[DELAYED] &= m.due_at - NOW > 0  # in this form, the index of all queues' due times cannot serve it
    ranges = [(state, where, m.precedence, getattr(limits, _STATES[state])) for state, where in conditions.items()]
    ranges.append((_DUE, IS_DUE, m.due_at, limits.ready or limits.delayed))
    parts: list[Any] = []
    for queue in queues:
        for kind, where, order, limit in ranges:
            if limit:
                rows = sa.select(m.queue).where(where, m.queue == queue).order_by(order).limit(limit).subquery()
                parts.append(sa.select(rows.c.queue, sa.literal(kind), sa.func.count()).group_by(rows.c.queue))
    return sa.union_all(*parts, *_ALWAYS)


def _names(conn: sa.Connection) -> Iterator[str]:
    """Yield the queues that are paused or have messages, some of them more than once.

    Each statement reads a page of messages by queue, and the next begins after the last queue of that page. A long
    queue therefore costs only one page.
    """
    yield from conn.scalars(sa.union_all(*_ALWAYS))
    for state in _STATES:
        query = sa.select(m.queue).where(in_state(state)).order_by(m.queue).limit(_LISTED_ROWS)
        last = ""
        while names := conn.scalars(query.where(m.queue > last)).all():
            yield from names
            last = names[-1]


def _tally(rows: Iterable[Any]) -> defaultdict[str, Counter[str]]:
    counts = defaultdict[str, Counter[str]](Counter)
    for queue, kind, total in rows:
        counts[queue][_KINDS[kind]] += total
        if kind == _DUE:
            counts[queue]["ready"] += total
    return counts
