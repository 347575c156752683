"""Finding the cancellations of claimed messages, and removing those that no message names any more.

A message is cancelled through its own id or through one of its ancestors (`celeriac._core.model.marks.cancel_scope`).
The column ``runs_for`` repeats the ancestors, so that statements can read them. It has no index, which would slow down
every step of every workflow.

A cancellation is stored as a row of ``celeriac_cancellation`` with the id of a revoked call and the time of its
revocation. A message names a cancellation if that id is its own or that of one of its ancestors, such as its workflow.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac._core.model.marks.cancel_scope import scope_of
from celeriac._core.model.message import Message
from celeriac._core.runtime.batches import batched
from celeriac.adapters.sql.by_key import delete_some
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.deadlines import Timeout
from celeriac.adapters.sql.dialects import NOW, POSTGRESQL, read_clock
from celeriac.adapters.sql.schema import cancellation, message

_SEPARATOR = "\x1f"
_SCAN_ROWS = 5000
"""The number of messages that one sweep reads."""
_SCAN_PAUSE_S = 600.0
"""The pause after a scan that has taken several sweeps. Keeping cancellations longer costs little."""

m = message.c
c = cancellation.c


def encode_ancestors(new: Message) -> str | None:
    """Return the value of the column ``runs_for``."""
    ancestors = scope_of(new).ancestors
    return _SEPARATOR.join(ancestors).replace("\0", "") if ancestors else None


def decode_ancestors(texts: Iterable[str | None]) -> set[str]:
    """Return the ids in some values of the column ``runs_for``."""
    return {ancestor for text in texts if text for ancestor in text.split(_SEPARATOR)}


def claim_columns(family: str) -> Sequence[Any]:
    """Return the columns that a claim has to return for `revocation_times`.

    On PostgreSQL, that is the column ``revoked``: an array with one text for each cancellation that the message names,
    or NULL if there is none. The text has the time, `_SEPARATOR` and the id. On other databases, the columns only have
    the ids to look up: ``runs_for``, and ``cancelled_id``, which is the message's own task id if that is cancelled.
    """
    if family != POSTGRESQL:
        is_cancelled = sa.exists().where(c.task_id == m.task_id).correlate(message)
        return m.runs_for, sa.case((is_cancelled, m.task_id)).label("cancelled_id")
    # On PostgreSQL a claim shares its round trip with the commit, so it has to bring the times along.
    separator: Any = sa.literal_column(f"chr({ord(_SEPARATOR)})")
    ids = sa.func.array_append(sa.func.string_to_array(m.runs_for, separator), sa.cast(m.task_id, sa.Text))
    entries = sa.func.array_agg(sa.func.concat(c.revoked_at, separator, c.task_id))
    return (sa.select(entries).where(c.task_id == sa.any_(ids)).correlate(message).scalar_subquery().label("revoked"),)


def revocation_times(conn: sa.Connection, rows: Sequence[Any]) -> dict[str, float]:
    """Return the times of the cancellations that the rows of a claim name, by id."""
    if conn.dialect.name == POSTGRESQL:
        entries = [entry.partition(_SEPARATOR) for row in rows if row.revoked for entry in row.revoked]
        return {task_id: float(at) for at, _, task_id in entries}
    ids = decode_ancestors(row.runs_for for row in rows) | {row.cancelled_id for row in rows if row.cancelled_id}
    query = sa.select(c.task_id, c.revoked_at)
    batches = (conn.execute(query.where(c.task_id.in_(some))) for some in batched(sorted(ids), BATCH_ROWS))
    return {row.task_id: row.revoked_at for batch in batches for row in batch}


class _Scan(NamedTuple):
    """The progress of one pass over all messages."""

    began_at: float
    last_id: int


class SqlCancellationExpirer:
    """Removes the cancellations that have expired and that no message names.

    It first reads all messages, a part in each sweep, and renews the expired cancellations that the messages name.
    """

    def __init__(self) -> None:
        self._scan: _Scan | None = None
        self._pause_until = 0.0

    def advance(self, db: Database, timeout: Timeout | None) -> None:
        """Begin or continue a scan. Call it in each sweep that finds an expired cancellation."""
        if time.monotonic() < self._pause_until:
            return
        was_scanning = self._scan is not None
        self._scan = db.write(_continue_scan, self._scan, timeout=timeout)
        if was_scanning and self._scan is None:
            self._pause_until = time.monotonic() + _SCAN_PAUSE_S


def _continue_scan(conn: sa.Connection, scan: _Scan | None) -> _Scan | None:
    """Do the next part of a scan, and return its progress, or None when it is finished.

    A cancellation must stay for as long as a message names it. So the scan reads all messages, a batch in each call,
    and renews the expired cancellations of their ancestors. After the last batch, it renews those of the messages' own
    ids, and deletes the others that had expired when the scan began.
    """
    scan = scan or _Scan(began_at=read_clock(conn), last_id=0)
    has_expired = c.expires_at < scan.began_at

    rows = conn.execute(sa.select(m.id, m.runs_for).where(m.id > scan.last_id).order_by(m.id).limit(_SCAN_ROWS)).all()
    _renew(conn, sorted(decode_ancestors(row.runs_for for row in rows)), has_expired)
    if rows:
        scan = scan._replace(last_id=rows[-1].id)
    if len(rows) == _SCAN_ROWS:
        return scan

    has_message = sa.exists().where(m.task_id == c.task_id)
    # Read first, because in an UPDATE, MySQL's subquery would wait for a message that is not committed.
    _renew(conn, conn.scalars(sa.select(c.task_id).where(has_expired, has_message)).all(), has_expired)
    deleted_count = delete_some(conn, c.task_id, has_expired, ~has_message)
    # After a full batch there may be more to delete, so the scan is not finished.
    return scan if deleted_count == BATCH_ROWS else None


def _renew(conn: sa.Connection, task_ids: Sequence[str], has_expired: sa.ColumnElement[bool]) -> None:
    for ids in batched(task_ids, BATCH_ROWS):
        conn.execute(cancellation.update().values(expires_at=NOW + c.keep_s).where(c.task_id.in_(ids), has_expired))
