"""Delayed messages. Every consumer makes those of all queues ready when they are due."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

import sqlalchemy as sa

from celeriac.adapters.sql.bounds import ScanBounds
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.dialects import NOW, SECONDS
from celeriac.adapters.sql.messages import READY_AGAIN, in_state, m, notify_queues
from celeriac.adapters.sql.schema import DELAYED, message

LOOKUP_EACH_S = 0.5
"""The longest time between two lookups of the next delayed message, unless the consumer is quiet."""
_LOCKED_RETRY_S = 0.01

_IS_DELAYED = in_state(DELAYED) & (m.due_at >= sa.bindparam("due_from", type_=SECONDS))
"""``due_from`` is `ScanBounds.due_from`."""
_NEXT_DUE_S = sa.select(sa.func.min(m.due_at) - NOW).where(_IS_DELAYED)
_DUE_FIRST = sa.select(m.queue, m.due_at).where(_IS_DELAYED).order_by(m.due_at).limit(BATCH_ROWS).subquery()


class DelayedMessages:
    """What one consumer knows of the delayed messages, so that most claims need no lookup."""

    def __init__(self, db: Database, bounds: ScanBounds) -> None:
        self._db = db
        self._bounds = bounds
        self.lookup_at = -math.inf
        """The monotonic time at which the next known message is due."""
        self._looked_up_at = -math.inf
        self._due_at: dict[tuple[str, ...], float | None] | None = None
        """The answers of `next_due_at` since the last lookup, or None if that found no delayed message."""

    def note_new(self) -> None:
        """Make the next `promote_if_due` look, because a delayed message may have been added. Thread-safe."""
        self.lookup_at = -math.inf

    def promote_if_due(self, *, is_quiet: bool) -> bool:
        """Make a batch of due messages ready, and return whether any was due. Most calls do nothing.

        Args:
            is_quiet: Whether `note_new` is certain to be called for each new delayed message.
        """
        now = time.monotonic()
        if now < self.lookup_at and (is_quiet or now < self._looked_up_at + LOOKUP_EACH_S):
            return False
        self.lookup_at = math.inf
        self._looked_up_at = now
        due_s = self._db.read(_next_due_s, self._bounds.due_from)
        if due_s is None:
            self._due_at = None
            return False
        self._due_at = {}
        is_due = due_s <= 0
        if is_due:
            promoted = self._db.write(_promote, self._bounds.due_from)
            due_s = 0.0 if promoted else _LOCKED_RETRY_S
        self.lookup_at = min(self.lookup_at, time.monotonic() + due_s)  # `note_new` may have been called meanwhile
        return is_due

    def next_due_at(self, queues: tuple[str, ...]) -> float | None:
        """Return when the next delayed message of `queues` is due, with one statement after each lookup."""
        known = self._due_at
        if known is None:
            return None
        if queues not in known:
            known[queues] = self._db.read(_next_due_at, queues, self._bounds.due_from)
        return known[queues]


def _next_due_s(conn: sa.Connection, due_from: float) -> float | None:
    """Return the seconds until the next delayed message of any queue is due, or None if there is none."""
    due_s: float | None = conn.scalar(_NEXT_DUE_S, {"due_from": due_from})
    return due_s


def _next_due_at(conn: sa.Connection, queues: Sequence[str], due_from: float) -> float | None:
    """Return when the next delayed message of `queues` is due, if it is among the first batch of all queues."""
    query = sa.select(sa.func.min(_DUE_FIRST.c.due_at)).where(_DUE_FIRST.c.queue.in_(queues))
    due_at: float | None = conn.scalar(query, {"due_from": due_from})
    return due_at


def _promote(conn: sa.Connection, due_from: float) -> int:
    """Make one batch of the delayed messages that are due ready, and return their number."""
    due = sa.select(m.id, m.queue).where(_IS_DELAYED, m.due_at <= NOW).order_by(m.due_at)
    rows = conn.execute(due.limit(BATCH_ROWS).with_for_update(skip_locked=True), {"due_from": due_from}).all()
    if rows:
        conn.execute(message.update().where(m.id.in_([row.id for row in rows])).values(state=READY_AGAIN, due_at=NOW))
        notify_queues(conn, (row.queue for row in rows))
    return len(rows)
