"""Chord counting in SQL tables. Each function runs in the caller's transaction.

Every change locks the chord's row first, so exactly one header task sees the count become complete.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa

from celeriac.adapters.base.chords import COMPLETED_CHORD_TTL_S, header_sort_key, results_ttl_s
from celeriac.adapters.sql.database import BATCH_ROWS
from celeriac.adapters.sql.dialects import NEVER, NOW, expiry
from celeriac.adapters.sql.schema import chord, chord_part
from celeriac.model.chords import ChordHeader, CompletedHeader, HeaderResult


class _Chord(NamedTuple):
    expected: int | None
    added: int
    counted: int
    completed_by: str | None
    expires_at: float
    now: float


_LOCK = (
    sa.select(chord.c.expected, chord.c.added, chord.c.counted, chord.c.completed_by, chord.c.expires_at, NOW)
    .where(chord.c.id == sa.bindparam("group_id"))
    .with_for_update()
)
_UPDATE = chord.update().where(chord.c.id == sa.bindparam("group_id"))
_HAS_PART = sa.select(1).where(*(column == sa.bindparam(column.name) for column in chord_part.primary_key))


def register_chords(conn: sa.Connection, headers: Sequence[ChordHeader]) -> None:
    """Record the sizes of chord headers."""
    for header in sorted(headers, key=lambda each: each.group_id):
        state = _lock(conn, header.group_id)
        _update(conn, header.group_id, state, header.expires_s, expected=header.size, saved=header.saved)


def add_header_task(conn: sa.Connection, group_id: str, task_id: str, expires_s: float | None) -> None:
    """Add one task to a chord header. Idempotent."""
    state = _lock(conn, group_id)
    is_new = _add_part(conn, chord_id=group_id, task_id=task_id, is_result=0)
    _update(conn, group_id, state, expires_s, added=state.added + is_new)


def add_result(conn: sa.Connection, part: HeaderResult) -> bool:
    """Count a header result once, and return whether this task is the one that completed the chord."""
    group_id = part.group_id
    state = _lock(conn, group_id)
    if state.completed_by is not None:
        return state.completed_by == part.task_id
    is_new = _add_part(conn, chord_id=group_id, task_id=part.task_id, is_result=1, place=part.index, entry=part.entry)
    counted = state.counted + is_new
    if state.expected is None or counted < state.expected + state.added:
        _update(conn, group_id, state, part.expires_s, counted=counted)
        return False
    values = {"counted": counted, "completed_by": part.task_id, "expires_at": state.now + results_ttl_s(part.expires_s)}
    conn.execute(_UPDATE, {"group_id": group_id, **values})
    return True


def read_results(conn: sa.Connection, group_id: str) -> CompletedHeader:
    """Return all header results of a completed chord."""
    # Only the row of the task that completed the chord carries `saved`, which can be large.
    is_last = (chord.c.id == chord_part.c.chord_id) & (chord.c.completed_by == chord_part.c.task_id)
    query = sa.select(chord_part, chord.c.saved).outerjoin(chord, is_last)
    rows = conn.execute(query.where(chord_part.c.chord_id == group_id, chord_part.c.is_result == 1)).all()
    entries = [row.entry or b"" for row in sorted(rows, key=lambda row: header_sort_key(row.place, row.task_id))]
    return CompletedHeader(tuple(entries), next((row.saved for row in rows if row.saved), b""))


def delete_expired(conn: sa.Connection) -> int:
    """Delete one batch of expired chords with their header results, and return their number."""
    is_expired = chord.c.expires_at <= NOW
    ids = conn.scalars(sa.select(chord.c.id).where(is_expired).limit(BATCH_ROWS)).all()
    if ids:
        ids = conn.scalars(sa.select(chord.c.id).where(chord.c.id.in_(ids), is_expired).with_for_update()).all()
        _expire(conn, ids)
    return len(ids)


def _lock(conn: sa.Connection, group_id: str) -> _Chord:
    """Lock and return a chord, which starts empty if it is missing or has expired."""
    row = conn.execute(_LOCK, {"group_id": group_id}).first()
    if row is not None and (state := _Chord(*row)).expires_at <= state.now:
        _expire(conn, [group_id])
        row = conn.execute(_LOCK, {"group_id": group_id}).first()
    if row is not None:
        return _Chord(*row)
    conn.execute(chord.insert().values(id=group_id, added=0, counted=0, expires_at=expiry(None)))
    return _Chord(*conn.execute(_LOCK, {"group_id": group_id}).one())


def _update(conn: sa.Connection, group_id: str, state: _Chord, expires_s: float | None, **values: Any) -> None:
    """Write `values`, and extend the lifetime of a chord that is not complete."""
    if expires_s is not None and state.completed_by is None:
        values["expires_at"] = max(state.now + expires_s, state.expires_at if state.expires_at < NEVER else 0.0)
    conn.execute(_UPDATE, {"group_id": group_id, **values})


def _add_part(conn: sa.Connection, **values: Any) -> bool:
    if conn.scalar(_HAS_PART, values):
        return False
    conn.execute(chord_part.insert(), values)
    return True


def _expire(conn: sa.Connection, ids: Sequence[str]) -> None:
    """Delete these expired chords. The row of a completed one stays for a while longer, without its results."""
    conn.execute(chord_part.delete().where(chord_part.c.chord_id.in_(ids)))
    had_results = chord.update().where(chord.c.id.in_(ids), chord.c.completed_by.is_not(None), chord.c.counted > 0)
    conn.execute(had_results.values(counted=0, saved=None, expires_at=chord.c.expires_at + COMPLETED_CHORD_TTL_S))
    conn.execute(chord.delete().where(chord.c.id.in_(ids), chord.c.expires_at <= NOW))
