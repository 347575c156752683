"""Chord counting in SQL tables. The functions run in the transaction that `SqlChords` gives them.

A chord has one row in ``celeriac_chord`` with its counts, and rows in ``celeriac_chord_part`` for its header tasks.
Every change locks the chord's row first, so exactly one header task sees the count become complete.

`celeriac.adapters.base.chords` explains how a failed chord becomes resumable, and the log that bounds the storage of
such chords. That log is stored like a chord with the id `RESUMABLE_LOG_ID`. A chord becomes resumable only if one of
its failures has a ``keep_s`` above 0.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import sqlalchemy as sa
from msgspec.structs import replace

from celeriac._core.model.ports import ChordStore
from celeriac._core.model.ports.transfer import StoredChord
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.workflows.chords import (
    SEALED,
    ChordFailures,
    ChordHeader,
    CompletedHeader,
    HeaderResult,
    SharedForm,
)
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.chords import (
    COMPLETED_CHORD_TTL_S,
    DROPS_MAX,
    REOPENED_CHORD_TTL_S,
    RESUMABLE_LOG_ID,
    ChordOutcome,
    chord_outcome,
    header_sort_key,
    is_full,
    keep_s_of,
    next_offsets,
    reopens,
    results_ttl_s,
    resumable_ttl_s,
    stored_result,
)
from celeriac.adapters.sql.by_key import delete_matching, delete_rows, lock_rows
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.dialects import NEVER, NOW, POSTGRESQL, SECONDS, expiry
from celeriac.adapters.sql.expiring import ExpiringTables
from celeriac.adapters.sql.schema import chord, chord_part
from celeriac.adapters.sql.statements import array_parameter, fetch, fetch_and_commit, submit, unindexed

_ADDED, _RESULT, _FAILED, _RESUMABLE = range(4)
"""The values of ``celeriac_chord_part.kind``.

- `_ADDED`: The task was added to the header. In the log of resumable chords, the task id is an offset and the entry a
  chord's id.
- `_RESULT`: The task's result, with its ``header_index``.
- `_FAILED`: That result is a failure, with its ``keep_s``.
- `_RESUMABLE`: The task completed a chord that has failed and is kept. The entry is its offset in the log of resumable
  chords.
"""


class _Chord(NamedTuple):
    """A row of `_LOCK`: the counts of a chord, and the server's time."""

    expected: int | None
    """The registered size of the header, or None if the chord is not registered yet."""
    added: int
    """The number of tasks added to the header. Being resumable counts as one, which keeps the chord incomplete."""
    counted: int
    completed_by: str | None
    expires_at: float
    now: float

    @property
    def size(self) -> int | None:
        return None if self.expected is None else self.expected + self.added

    @property
    def is_expired(self) -> bool:
        return self.expires_at <= self.now


_LOCK = (
    sa.select(chord.c.expected, chord.c.added, chord.c.counted, chord.c.completed_by, chord.c.expires_at, NOW)
    .where(chord.c.id == sa.bindparam("group_id"))
    .with_for_update()
)
_INSERT = chord.insert().inline().values(id=sa.bindparam("group_id"), added=0, counted=0, expires_at=expiry(None))
_UPDATE = chord.update().where(chord.c.id == sa.bindparam("group_id"))
_HAS_PART = sa.select(1).where(*(column == sa.bindparam(column.name) for column in chord_part.primary_key))
_OF_CHORD = chord_part.c.chord_id == sa.bindparam("group_id")
_KINDS = sa.select(chord_part.c.task_id, chord_part.c.kind).where(
    _OF_CHORD, chord_part.c.task_id.in_(sa.bindparam("ids", expanding=True))
)
_FAILURES = sa.select(chord_part.c.task_id).where(_OF_CHORD, chord_part.c.kind == _FAILED)
_IS_RESUMABLE = _OF_CHORD & (chord_part.c.kind == _RESUMABLE)
_KEEP_S = _FAILURES.with_only_columns(sa.func.max(chord_part.c.keep_s))
_KEPT_FAILURES = _FAILURES.where(chord_part.c.keep_s > 0)
_RESUMABLE_MARKS = sa.select(sa.func.count()).where(_IS_RESUMABLE).scalar_subquery()
# Being resumable counts as an added task, so the parts of an ordinary chord need not be searched for that mark.
_SIZE = chord.c.expected + sa.case((chord.c.added > 0, chord.c.added - _RESUMABLE_MARKS), else_=0)
_PROGRESS = sa.select(chord.c.counted, _SIZE.label("size")).where(
    chord.c.id == sa.bindparam("group_id"),
    chord.c.expected.is_not(None),
    chord.c.completed_by.is_(None),
    chord.c.expires_at > NOW,
)


def _counting_statement() -> sa.Select[Any]:
    """Return PostgreSQL's statement for `_count_ordinary`.

    The statement adds the given results that are new to the count, and stores them. It does so only if the chord meets
    the conditions in `is_ordinary`, and then returns one row with ``completed_by``. Otherwise it changes nothing and
    returns no row.
    """
    names = ("task_id", "header_index", "entry")
    arrays = (array_parameter(chord_part.c[name], f"{name}_") for name in names)
    given = sa.select(sa.func.unnest(*arrays).table_valued(*names).render_derived()).cte("given")

    def lacks(kind: int) -> sa.ColumnElement[bool]:
        # The condition that a given task has no row of this kind. It is a scalar subquery, because with NOT EXISTS, a
        # plan may read all rows of the chord.
        row = sa.select(chord_part.c.kind).where(_OF_CHORD, chord_part.c.task_id == given.c.task_id)
        return row.where(chord_part.c.kind == kind).correlate(given).scalar_subquery().is_(None)

    new = sa.select(given).where(lacks(_RESULT)).cte("new_part")
    counted = chord.c.counted + sa.select(sa.func.count()).select_from(new).scalar_subquery()
    is_complete = counted >= chord.c.expected
    last_id = sa.bindparam("last_id", type_=sa.Text)
    is_ordinary = (
        chord.c.expected.is_not(None),
        chord.c.completed_by.is_(None),
        unindexed(chord.c.expires_at) > NOW,
        chord.c.added == 0,
        # The chord may be completed only by the task `last_id`, and only if it does not have to become resumable.
        ~is_complete | (last_id.is_not(None) & ~_KEPT_FAILURES.exists()),
        # None of the given tasks has failed before.
        ~sa.select(given.c.task_id).where(~lacks(_FAILED)).exists(),
    )

    ends_at = NOW + sa.bindparam("expires_s", type_=SECONDS)
    is_extended = (ends_at > chord.c.expires_at) | (ends_at.is_not(None) & (chord.c.expires_at >= NEVER))
    update = _UPDATE.where(*is_ordinary).values(
        counted=counted,
        completed_by=sa.case((is_complete, last_id)),
        expires_at=sa.case(
            (is_complete, NOW + sa.bindparam("results_ttl_s", type_=SECONDS)),
            (is_extended, ends_at),
            else_=chord.c.expires_at,
        ),
    )

    updated = update.returning(chord.c.id, chord.c.completed_by).cte("updated")
    rows = sa.select(updated.c.id, sa.literal(_RESULT), new).select_from(updated.join(new, sa.true()))
    stored = chord_part.insert().from_select(("chord_id", "kind", *names), rows).cte("stored")
    return sa.select(updated.c.completed_by).add_cte(stored)


_COUNT = _counting_statement()


class _Ordinary(Enum):
    """The outcome of `_count_ordinary`, the shortcut that counts the successes of an ordinary chord in one request."""

    NOT_POSSIBLE = auto()
    """Nothing has changed, and the general way has to count them."""
    COUNTED = auto()
    COMPLETED = auto()


class SqlChords(ChordStore):
    """The chords of a database."""

    counts_in_batches = True
    is_resumable = True
    reports_progress = True

    def __init__(self, db: Database, tables: ExpiringTables) -> None:
        self._db = db
        self._tables = tables

    def shared_form(self) -> SharedForm:
        """Return the only form that Celery has for a database."""
        return SharedForm.POLLING

    def is_counting(self, group_id: str) -> bool:
        """Return whether the chord is registered."""
        return self._tables.write(_is_registered, group_id)

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of these chords."""
        self._tables.write(register_chords, headers)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header of a chord."""
        self._tables.write(add_header_task, group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None."""
        ordinary = _Ordinary.NOT_POSSIBLE if part.is_failure else self._try_ordinary([part], part.task_id)
        if ordinary is _Ordinary.NOT_POSSIBLE:
            completed = self._tables.write(add_result, part)
        else:
            completed = ordinary is _Ordinary.COMPLETED
        if isinstance(completed, CompletedHeader):
            return completed
        return self._db.read(read_results, part.group_id) if completed else None

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Count header results of one chord. Return the ids of those that would complete it, without counting them."""
        is_counted = self._try_ordinary(parts, last_id=None) is not _Ordinary.NOT_POSSIBLE
        return [] if is_counted else self._tables.write(add_results, parts)

    def _try_ordinary(self, parts: Sequence[HeaderResult], last_id: str | None) -> _Ordinary:
        if self._db.family != POSTGRESQL:
            return _Ordinary.NOT_POSSIBLE
        return self._tables.write(_count_ordinary, parts, last_id)

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        """Keep these tasks from completing a chord again, and return whether it has completed for good."""
        return self._tables.write(_seal, group_id, () if dry_run else task_ids)

    def progress(self, group_id: str) -> Progress | None:
        """Return how many header tasks of an open or failed chord are counted."""
        return self._db.read(_read_progress, group_id)

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        return self._tables.write(withdraw_failures, group_id, [*tasks], dry_run)


def register_chords(conn: sa.Connection, headers: Sequence[ChordHeader]) -> None:
    """Record the sizes of chord headers."""
    for header in sorted(headers, key=lambda header: header.group_id):
        state = _lock(conn, header.group_id)
        _update(conn, header.group_id, state, header.expires_s, expected=header.size, saved=header.saved)


def _read_progress(conn: sa.Connection, group_id: str) -> Progress | None:
    row = conn.execute(_PROGRESS, {"group_id": group_id}).first()
    return None if row is None else Progress(int(row.counted), int(row.size))


def _seal(conn: sa.Connection, group_id: str, task_ids: Collection[str]) -> bool:
    completed_by = conn.scalar(sa.select(chord.c.completed_by).where(chord.c.id == group_id))
    if completed_by in task_ids:
        conn.execute(chord.update().where(chord.c.id == group_id).values(completed_by=SEALED))
    return completed_by is not None


def _is_registered(conn: sa.Connection, group_id: str) -> bool:
    return conn.scalar(sa.select(chord.c.expected).where(chord.c.id == group_id)) is not None


def add_header_task(conn: sa.Connection, group_id: str, task_id: str, expires_s: float | None) -> None:
    """Add one task to a chord header. Idempotent."""
    state = _lock(conn, group_id)
    is_new = _add_part(conn, chord_id=group_id, task_id=task_id, kind=_ADDED)
    _update(conn, group_id, state, expires_s, added=state.added + is_new)


def _count_ordinary(conn: sa.Connection, parts: Sequence[HeaderResult], last_id: str | None) -> _Ordinary:
    """Count successes in one request, so that the chord is not locked for a round trip.

    This works only for an *ordinary* chord: it is registered, has neither been completed nor expired, has no added
    task, and has no earlier failure of these tasks. Only the task `last_id` may complete the chord, so with None, no
    task may. Nor may the chord be completed if it would then have to become resumable. The server applies that part of
    `chord_outcome` itself.
    """
    chord_id = {"group_id": parts[0].group_id}
    first_by_id = {part.task_id: part for part in reversed(parts)}
    values = {
        "task_id_": list(first_by_id),
        "header_index_": [part.index for part in first_by_id.values()],
        "entry_": [part.entry for part in first_by_id.values()],
        "expires_s": parts[0].expires_s,
        "last_id": last_id,
        "results_ttl_s": results_ttl_s(parts[0].expires_s),
    }

    submit(conn, _LOCK, chord_id)  # by itself, so that the next statement sees the rows of the previous writer
    rows = fetch_and_commit(conn, _COUNT, chord_id | values)
    if not rows:
        return _Ordinary.NOT_POSSIBLE
    return _Ordinary.COUNTED if rows[0].completed_by is None else _Ordinary.COMPLETED


def add_result(conn: sa.Connection, part: HeaderResult) -> bool | CompletedHeader:
    """Count a header result once.

    Returns:
        False if this task has not completed the chord. True if it has, and the caller then reads the header results
        after the commit. If the chord that it has completed is resumable, the header results are returned instead of
        True, because a retry may change them as soon as this transaction has ended.
    """
    group_id = part.group_id
    task_id = part.task_id
    state = _lock(conn, group_id)
    if state.completed_by is not None:
        return state.completed_by == task_id

    # Each task is counted once. The exception is a success after a failure of the same task, which replaces that.
    row = {"chord_id": group_id, "task_id": task_id}
    result = {**row, "kind": _RESULT, "header_index": part.index, "entry": part.entry}
    is_first_result = _add_part(conn, **result)
    is_stored = is_first_result
    is_later_success = not is_first_result and not part.is_failure
    if is_later_success and conn.scalar(_HAS_PART, {**row, "kind": _FAILED}):
        state = _withdraw(conn, group_id, state, [task_id])
        is_stored = _add_part(conn, **result)

    # A failure that is counted for the first time is marked as such. It also extends the life of a resumable chord.
    if is_first_result and part.is_failure:
        _add_part(conn, **row, kind=_FAILED, keep_s=keep_s_of(part))
        # Only a chord with an added task can be resumable.
        if state.added and conn.scalar(sa.select(1).where(_IS_RESUMABLE), {"group_id": group_id}):
            part = replace(part, expires_s=max(part.expires_s or 0, keep_s_of(part)))

    counted = state.counted + is_stored
    has_become_resumable = not is_first_result and bool(conn.scalar(_HAS_PART, {**row, "kind": _RESUMABLE}))
    keep_s = _keep_s(conn, group_id) if is_full(state.size, counted) else 0.0
    outcome = chord_outcome(state.size, counted, keep_s=keep_s, has_become_resumable=has_become_resumable)

    if outcome is ChordOutcome.RESUMABLE:
        return _make_resumable(conn, part, state._replace(counted=counted))
    if outcome is ChordOutcome.COMPLETE:
        expires_at = state.now + results_ttl_s(part.expires_s)
        _update(conn, group_id, state, None, counted=counted, completed_by=task_id, expires_at=expires_at)
        return True
    _update(conn, group_id, state, part.expires_s, counted=counted)
    if outcome is ChordOutcome.REPEAT_RESUMABLE:
        return _read_failed(conn, group_id)
    return False


def add_results(conn: sa.Connection, parts: Sequence[HeaderResult]) -> list[str]:
    """Count header results of one chord. Return the ids of those that would complete it, without counting them."""
    group_id = parts[0].group_id
    by_id: dict[str, HeaderResult] = {}
    for part in parts:
        by_id.setdefault(part.task_id, part)

    state = _lock(conn, group_id)
    if state.completed_by is not None:
        return [state.completed_by] if state.completed_by in by_id else []

    kinds = _rows_of(conn, group_id, [*by_id])
    # As in `add_result`, a success replaces an earlier failure of the same task.
    if failed := [task_id for task_id, kind in kinds if kind == _FAILED]:
        state = _withdraw(conn, group_id, state, failed)
        kinds = _rows_of(conn, group_id, [*by_id])

    completer_ids = [task_id for task_id, kind in kinds if kind == _RESUMABLE]
    new_parts = [
        part for task_id, part in by_id.items() if (task_id, _RESULT) not in kinds and task_id not in completer_ids
    ]

    refused_ids = list(completer_ids)
    rows: list[dict[str, Any]] = []
    row = {"chord_id": group_id, "kind": _RESULT}
    for part in new_parts:
        if is_full(state.size, state.counted + len(rows) + 1):
            refused_ids.append(part.task_id)
        else:
            rows.append({**row, "task_id": part.task_id, "header_index": part.index, "entry": part.entry})

    if rows:
        conn.execute(chord_part.insert(), rows)
    _update(conn, group_id, state, parts[0].expires_s, counted=state.counted + len(rows))
    return refused_ids


def _rows_of(conn: sa.Connection, group_id: str, task_ids: Sequence[str]) -> set[tuple[str, int]]:
    """Return the task id and the kind of each row that these tasks have in a chord."""
    batches = (conn.execute(_KINDS, {"group_id": group_id, "ids": ids}) for ids in batched(task_ids, BATCH_ROWS))
    return {(task_id, kind) for rows in batches for task_id, kind in rows}


def _keep_s(conn: sa.Connection, group_id: str) -> float:
    return float(conn.scalar(_KEEP_S, {"group_id": group_id}) or 0)


def _read_failed(conn: sa.Connection, group_id: str) -> CompletedHeader:
    return replace(read_results(conn, group_id), keep_s=_keep_s(conn, group_id))


def _make_resumable(conn: sa.Connection, part: HeaderResult, state: _Chord) -> CompletedHeader:
    """Keep a chord that has failed, in place of the oldest others if there is no room."""
    group_id = part.group_id
    columns = chord_part.c
    log = {"group_id": RESUMABLE_LOG_ID}
    completed = _read_failed(conn, group_id)
    dropped = 0

    ttl_s = resumable_ttl_s(completed.keep_s)
    _update(conn, group_id, state, None, counted=state.counted, added=state.added + 1, expires_at=state.now + ttl_s)
    _update(conn, RESUMABLE_LOG_ID, _lock(conn, RESUMABLE_LOG_ID), ttl_s)

    last_offset = conn.scalar(sa.select(sa.func.max(columns.task_id)).where(_OF_CHORD), log)
    # An offset is padded, as in "00000000000000004096", so that it sorts as text.
    offset, displaced = (f"{number:020}" for number in next_offsets(part, completed.entries, int(last_offset or 0)))
    _add_part(conn, chord_id=RESUMABLE_LOG_ID, task_id=offset, kind=_ADDED, entry=group_id.encode())
    _add_part(conn, chord_id=group_id, task_id=part.task_id, kind=_RESUMABLE, entry=offset.encode())

    # The entries up to the offset `displaced` no longer fit. The chord of such an entry is deleted only if that entry
    # is still its latest one, because the chord may have been retried, or have failed again, since.
    oldest = sa.select(columns.task_id, columns.entry).where(_OF_CHORD, columns.task_id <= displaced)
    for old_offset, entry in conn.execute(oldest.order_by(columns.task_id).limit(DROPS_MAX), log).all():
        old_chord = {"group_id": entry.decode()}
        conn.execute(chord_part.delete().where(_OF_CHORD, columns.task_id == old_offset), log)
        if conn.execute(_LOCK, old_chord).first() is None:
            continue

        current_offset = conn.scalar(sa.select(columns.entry).where(_IS_RESUMABLE), old_chord)
        if current_offset == old_offset.encode():
            conn.execute(_UPDATE, {**old_chord, "expires_at": 0.0})
            _expire(conn, [old_chord["group_id"]])
            dropped += 1
    return replace(completed, dropped=dropped)


def withdraw_failures(
    conn: sa.Connection, group_id: str, task_ids: Sequence[str], dry_run: bool
) -> ChordFailures | None:
    """Make a chord wait again for these failed tasks, and return its earlier state."""
    chord_id = {"group_id": group_id}
    row = conn.execute(_LOCK, chord_id).first()
    if row is None:
        return None
    state = _Chord(*row)
    if state.is_expired or state.expected is None or state.completed_by is not None:
        return None

    kinds = _rows_of(conn, group_id, task_ids)
    counted = frozenset(task_id for task_id, kind in kinds if kind == _RESULT)
    failed = frozenset(task_id for task_id, kind in kinds if kind == _FAILED)
    total = conn.scalar(sa.select(sa.func.count()).select_from(_FAILURES.subquery()), chord_id) or 0
    completed_by = conn.scalar(sa.select(chord_part.c.task_id).where(_IS_RESUMABLE), chord_id) if total else None
    failures = ChordFailures(total, completed_by is not None, failed, counted - failed)

    if failed and not dry_run:
        if reopens(failures):
            _update(conn, group_id, state, REOPENED_CHORD_TTL_S)
        # The `_RESUMABLE` row names the task that completed the chord. If that task is retried, its id is replaced
        # with "". Otherwise `add_result` would take the retry for a repetition of the run that made the chord
        # resumable.
        if completed_by in failed:
            conn.execute(chord_part.update().where(_IS_RESUMABLE).values(task_id=""), chord_id)
        _withdraw(conn, group_id, state, [*failed])
    return failures


def _withdraw(conn: sa.Connection, group_id: str, state: _Chord, failed_ids: Sequence[str]) -> _Chord:
    """Remove the results of failed tasks, and return the new state. The last failure reopens the chord."""
    chord_id = {"group_id": group_id}
    is_removed = chord_part.c.task_id.in_(failed_ids) & chord_part.c.kind.in_((_RESULT, _FAILED))
    conn.execute(chord_part.delete().where(_OF_CHORD, is_removed), chord_id)
    counted = state.counted - len(failed_ids)
    added = state.added
    if conn.scalar(_FAILURES.limit(1), chord_id) is None:
        added -= conn.execute(chord_part.delete().where(_IS_RESUMABLE), chord_id).rowcount
    _update(conn, group_id, state, None, counted=counted, added=added)
    return state._replace(counted=counted, added=added)


def read_results(conn: sa.Connection, group_id: str) -> CompletedHeader:
    """Return all header results of a completed chord."""
    # Only the row of the task that completed the chord carries `saved`, which can be large.
    is_last = (chord.c.id == chord_part.c.chord_id) & (chord.c.completed_by == chord_part.c.task_id)
    query = sa.select(chord_part, chord.c.saved).outerjoin(chord, is_last)
    rows = conn.execute(query.where(chord_part.c.chord_id == group_id, chord_part.c.kind == _RESULT)).all()
    entries = [row.entry or b"" for row in sorted(rows, key=lambda row: header_sort_key(row.header_index, row.task_id))]
    return CompletedHeader(tuple(entries), next((row.saved for row in rows if row.saved), b""))


def read_stored(conn: sa.Connection, row: Any) -> StoredChord:
    """Return the whole chord of a row, which also has ``left_s``."""
    parts = conn.execute(
        chord_part.select().where(_OF_CHORD).order_by(chord_part.c.task_id), {"group_id": row.id}
    ).all()
    keep_s_by_id = {part.task_id: part.keep_s for part in parts if part.kind == _FAILED}

    return StoredChord(
        header=ChordHeader(row.id, row.expected, row.saved or b"", row.left_s),
        added_ids=[part.task_id for part in parts if part.kind == _ADDED],
        results=[
            stored_result(row.id, part.task_id, part.header_index, part.entry or b"", keep_s_by_id.get(part.task_id))
            for part in parts
            if part.kind == _RESULT
        ],
        completed_by=next((part.task_id for part in parts if part.kind == _RESUMABLE), row.completed_by),
    )


def delete_expired(conn: sa.Connection) -> int:
    """Delete one batch of expired chords with their header results, and return their number."""
    is_expired = chord.c.expires_at <= NOW
    ids = conn.scalars(sa.select(chord.c.id).where(is_expired).limit(BATCH_ROWS)).all()
    if ids:
        ids = [row.id for row in lock_rows(conn, sa.select(chord.c.id).where(is_expired), chord.c.id, ids)]
        _expire(conn, ids)
    return len(ids)


def _lock(conn: sa.Connection, group_id: str) -> _Chord:
    """Lock and return a chord, which starts empty if it is missing or has expired."""
    chord_id = {"group_id": group_id}
    rows = fetch(conn, _LOCK, chord_id)
    if rows and _Chord(*rows[0]).is_expired:
        _expire(conn, [group_id])
        rows = fetch(conn, _LOCK, chord_id)
    if not rows:
        submit(conn, _INSERT, chord_id)
        rows = fetch(conn, _LOCK, chord_id)
    return _Chord(*rows[0])


def _update(conn: sa.Connection, group_id: str, state: _Chord, expires_s: float | None, **values: Any) -> None:
    """Write `values`, and extend the lifetime of a chord that is not complete."""
    if expires_s is not None and state.completed_by is None:
        earlier_end = state.expires_at if state.expires_at < NEVER else 0.0
        values["expires_at"] = max(state.now + expires_s, earlier_end)
    conn.execute(_UPDATE, {"group_id": group_id, **values})


def _add_part(conn: sa.Connection, **values: Any) -> bool:
    if conn.scalar(_HAS_PART, values):
        return False
    conn.execute(chord_part.insert(), values)
    return True


def _expire(conn: sa.Connection, ids: Sequence[str]) -> None:
    """Delete these expired chords with their header results.

    A completed chord expires in two stages, so that a header task that runs again still finds it completed. The first
    call deletes its results, sets ``counted`` to 0 and extends the lifetime of its row. When that has ended too, a
    second call deletes the row.
    """
    delete_rows(conn, chord_part.c.chord_id, ids)
    had_results = chord.update().where(chord.c.id.in_(ids), chord.c.completed_by.is_not(None), chord.c.counted > 0)
    conn.execute(had_results.values(counted=0, saved=None, expires_at=chord.c.expires_at + COMPLETED_CHORD_TTL_S))
    delete_matching(conn, chord.c.id, chord.c.id.in_(ids), chord.c.expires_at <= NOW)
