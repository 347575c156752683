"""The promotion of delayed messages when they are due.

Every consumer that wants messages keeps its own timer for the delayed messages of all queues, so none depends on
another that may be full or dead. It learns the due times from notifications, and from a query that looks up the next
due time of each queue. Each promotion includes that lookup, so on PostgreSQL a delayed message costs each consumer one
statement.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac.adapters.sql.bounds import ScanBounds
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.dialects import NOW, POSTGRESQL, SECONDS
from celeriac.adapters.sql.messages import NEW_DELAY, READY_AGAIN, in_state, m, notify_queues
from celeriac.adapters.sql.schema import DELAYED, message
from celeriac.adapters.sql.statements import SKIP_DISK_WAIT, fetch

LOOKUP_EACH_S = 0.5
"""The longest time between two lookups, unless the consumer can rely on notifications."""

_FIRST = (
    sa.select(m.id, m.queue, m.due_at)
    .where(in_state(DELAYED), m.due_at >= sa.bindparam("due_from", type_=SECONDS))
    .order_by(m.due_at)
    .limit(BATCH_ROWS)
)
"""The next batch of delayed messages, of all queues together.

``due_from`` is `ScanBounds.due_from`, a time before which no message is due. It is usually 0.
"""


def _first_of_each_queue(messages: sa.Select[Any, Any, Any]) -> sa.Select[Any, Any, float]:
    batch = messages.subquery()
    due_at = sa.func.min(batch.c.due_at)
    return sa.select(batch.c.queue, due_at.label("due_at"), NOW.label("read_at")).group_by(batch.c.queue)


_LOOKUP = _first_of_each_queue(_FIRST)
_DUE = _FIRST.where(m.due_at <= NOW).with_for_update(skip_locked=True)
_PROMOTE = message.update().values(state=READY_AGAIN, due_at=NOW)
_LOOKUP_LATER = _first_of_each_queue(_FIRST.where(m.due_at > NOW))
"""The lookup that goes with a promotion. It leaves out the messages that are due already.

This consumer promotes those, unless they are locked. In that case another consumer is promoting them.
"""
_PROMOTED = (
    _PROMOTE.where(m.id == sa.any_(sa.func.array(_DUE.with_only_columns(m.id).correlate(None).scalar_subquery())))
    .returning(m.queue, SKIP_DISK_WAIT)  # a promotion that the server loses is repeated
    .cte("promoted")
)
_PROMOTE_AND_LOOK_UP: sa.ClauseElement = sa.union_all(_LOOKUP_LATER, sa.select(_PROMOTED.c.queue, sa.null(), NOW))
"""PostgreSQL's statement for the rows of a lookup, and a row without a ``due_at`` for each promoted message."""


class _Found(NamedTuple):
    """The rows of a lookup, and the number of messages that were promoted with it."""

    rows: Sequence[Any]
    promoted: int = 0


class DelayedMessages:
    """What one consumer knows of the delayed messages, so that most claims need no lookup. Thread-safe."""

    def __init__(self, db: Database, bounds: ScanBounds) -> None:
        self._db = db
        self._bounds = bounds
        self._lock = threading.Lock()
        self._due_at: dict[str, float] = {}
        """By queue, when its next delayed message is due on the server's clock."""
        self._offset_s = 0.0
        """The server's time minus this machine's."""
        self._needs_lookup = True
        self._looked_up_at = -math.inf

    def note_new(self) -> None:
        """Make the next `promote_if_due` look, because a message with an unknown due time may have been added."""
        self._needs_lookup = True

    def receive(self, payload: str) -> bool:
        """Record a notification that begins with `NEW_DELAY`, and return whether the timer may have to be set earlier.

        The payload is either ``delay 1798958400.5 mail``, with a due time and a queue, or only ``delay``. In the
        second case, the due time has to be looked up.
        """
        if payload == NEW_DELAY:
            self.note_new()
            return True
        _, due_at, queue = payload.split(" ", 2)
        return self._note_due(queue, float(due_at))

    def _note_due(self, queue: str, due_at: float) -> bool:
        """Record a delayed message, and return whether it is due before all others that are known of its queue."""
        with self._lock:
            is_first = due_at < self._due_at.get(queue, math.inf)
            if is_first:
                self._due_at[queue] = due_at
        return is_first

    def note_probe(self, due_at: float | None) -> None:
        """Make a lookup due if the consumer's periodic query, the probe (`wakeups.py`), has found an unknown message.

        `due_at` is the earliest due time in the table. If it precedes all known ones, a notification may have been
        lost.
        """
        if due_at is not None and due_at < self._first_due_at():
            self.note_new()

    def note_clock(self, read_at: float, began_at: float) -> None:
        """Adjust the timer, given the server's time during a request that began at `began_at` and has just ended.

        The server has read its clock between the start and the end of the request, which gives an upper and a lower
        bound for the offset. The known offset is moved only as far as needed to lie between them.

        `ServerClock` would not do, because it ignores differences that a timer would notice.
        """
        self._offset_s = min(max(self._offset_s, read_at - time.time()), read_at - began_at)

    def _first_due_at(self) -> float:
        """Return the server's time at which the next known message of any queue is due, or infinity."""
        with self._lock:
            return min(self._due_at.values(), default=math.inf)

    def idle_s(self) -> float:
        """Return the seconds until `promote_if_due` is known to have something to do."""
        return 0.0 if self._needs_lookup else self._due_in_s()

    def _due_in_s(self) -> float:
        return self._first_due_at() - self._offset_s - time.time()

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return when the next known message of `queues` is due, on this machine's clock, or None.

        A lookup reads only the first batch of the delayed messages of all queues, so a later message may be unknown.
        """
        with self._lock:
            times = [self._due_at[queue] for queue in queues if queue in self._due_at]
        return min(times) - self._offset_s if times else None

    def promote_if_due(self, *, is_notified: bool) -> bool:
        """Make a batch of due messages ready, and return whether any was due. Most calls do nothing.

        Args:
            is_notified: Whether `receive` is called for each new delayed message.
        """
        is_outdated = not is_notified and time.monotonic() >= self._looked_up_at + LOOKUP_EACH_S
        if self._needs_lookup or is_outdated:
            self._refresh(self._db.read, _look_up)
        if self._due_in_s() > 0:
            return False
        if self._db.family == POSTGRESQL:
            self._refresh(self._db.execute, _promote_at_once)
        else:
            self._refresh(self._db.write, _promote_separately)
        return True

    def _refresh(self, run: Callable[..., _Found], body: Callable[[sa.Connection, float], _Found]) -> None:
        """Replace the due times with those that `body` finds, and those that are announced while it runs."""
        with self._lock:
            self._due_at = {}
        self._needs_lookup = False
        self._looked_up_at = time.monotonic()

        began_at = time.time()
        try:
            rows, promoted = run(body, self._bounds.due_from)
        except BaseException:
            self.note_new()
            raise

        if rows:
            self.note_clock(rows[0].read_at, began_at)
        for row in rows:
            self._note_due(row.queue, row.due_at)
        if promoted == BATCH_ROWS:
            self.note_new()


def _look_up(conn: sa.Connection, due_from: float) -> _Found:
    return _Found(fetch(conn, _LOOKUP, {"due_from": due_from}))


def _promote_at_once(conn: sa.Connection, due_from: float) -> _Found:
    rows = fetch(conn, _PROMOTE_AND_LOOK_UP, {"due_from": due_from})
    queues = [row.queue for row in rows if row.due_at is None]
    notify_queues(conn, queues)
    return _Found([row for row in rows if row.due_at is not None], promoted=len(queues))


def _promote_separately(conn: sa.Connection, due_from: float) -> _Found:
    # In this order, so that a message that becomes due between the statements is in both, not in neither.
    later = fetch(conn, _LOOKUP_LATER, {"due_from": due_from})
    ids = [row.id for row in fetch(conn, _DUE, {"due_from": due_from})]
    if ids:
        conn.execute(_PROMOTE.where(m.id.in_(ids)))
    return _Found(later, promoted=len(ids))
