"""Chord counting in a SQLite store. Each function that takes `conn` is the body of a transaction.

Each chord has a row in the table ``chord`` that counts its header results, so adding one costs the same for any chord
size. The results themselves are in the column ``entry`` of the table ``chord_part``. Expired chords are hidden
immediately and removed a few rows per write and by each sweep.

When a chord completes, `_RESULTS` is appended to the id of its row, and that row expires together with the results. A
new row under the original id remembers which task completed the chord.

`celeriac.adapters.base.chords` explains how a failed chord becomes resumable, and the log that bounds the storage of
such chords. That log is stored as if it were a chord, with the id `RESUMABLE_LOG_ID`.

Besides the header tasks, the table ``chord_part`` has *chord marks*. These are rows for bookkeeping, which have no
``entry`` and put the other columns to different uses:

===============  ==================  =========================================  ====================================
kind of row      ``chord``           ``task_id``                                ``position``
===============  ==================  =========================================  ====================================
header task      key of the chord    id of the task                             index of the task in the header
mark of failure  key of the chord    `_FAILED` + id of the failed task          seconds for which it can be retried
resumable mark   key of the chord    `_RESUMABLE` + id of the task that         offset of the chord in the log
                                     completed the chord
mark in the log  key of the log      offset of a chord, as text                 key of the resumable chord
===============  ==================  =========================================  ====================================
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.ports import ChordStore
from celeriac._core.model.ports.transfer import StoredChord
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.workflows.chords import SEALED, ChordFailures, ChordHeader, CompletedHeader, HeaderResult
from celeriac.adapters.base.chords import (
    COMPLETED_CHORD_TTL_S,
    DROPS_MAX,
    REOPENED_CHORD_TTL_S,
    RESUMABLE_LOG_ID,
    ChordOutcome,
    chord_outcome,
    is_full,
    keep_s_of,
    next_offsets,
    reopens,
    results_ttl_s,
    resumable_ttl_s,
    stored_result,
)
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.kv import ALIVE, REMOVE_WITH_EACH_WRITE, Clocks, clocks
from celeriac.adapters.sqlite.store import StoreHandle

_LIFE = "expires_at=:wall + :ttl, expires_monotonic=:mono + :ttl, boot_id=:boot"
# `size` is the registered size of the header. `extra_size` counts the tasks that were added later, and one if it is
# resumable.
_FIND = f"select key, size + extra_size, counted, completed_by, {ALIVE} from chord where id=:id"  # noqa: S608 - our own text, here and below
_NEW = "insert into chord(id, completed_by, expires_at, expires_monotonic, boot_id) values(:id, :task, :wall + :ttl, :mono + :ttl, :boot)"
# Ends a chord: without an id it is no longer found, and it counts as expired. `remove_expired` deletes its rows later.
_END = "update chord set id=null, expires_at=0, expires_monotonic=0 where id=:id"
# Never shortens the lifetime. The remainder is taken from the wall clock, as the monotonic one restarts at boot.
_RENEW = (
    "update chord set expires_monotonic=:mono + max(:ttl, coalesce(expires_at, 0) - :wall), "
    "expires_at=max(:wall + :ttl, coalesce(expires_at, 0)), boot_id=:boot where key=:key"
)
_SIZE = "update chord set size=:size where key=:key"
_SAVE = "insert or replace into chord_header(chord, saved) values(:key, :saved)"
# Records a task that is added to a header after the chord was registered. The task is counted once its row has an
# entry.
_ANNOUNCE = (
    "insert into chord_part(chord, task_id, announced) values(:key, :task, 1) "
    "on conflict(chord, task_id) do update set announced=1 where not announced"
)
_ADD_TO_SIZE = "update chord set extra_size=extra_size + :added where key=:key"
_ADD_RESULT = (
    "insert into chord_part(chord, task_id, position, entry) values(:key, :task, :position, :entry) "
    "on conflict(chord, task_id) do update set position=excluded.position, entry=excluded.entry where entry is null"
)
_COUNT = "update chord set counted=counted + :added where key=:key"
_IS_COUNTED = "select 1 from chord_part where chord=:key and task_id=:task and entry is not null"
_COMPLETE = f"update chord set id=:id, {_LIFE} where key=:key"  # noqa: S608
_RESULTS = "\nresults"
"""Ends the id of the row that has the results of a completed chord."""
_FAILED = "\nfailed "
_RESUMABLE = "\nresumable "
"""The prefixes of the ``task_id`` of marks, as in the table above."""
_MARK = "insert into chord_part(chord, task_id, position) values(:key, :mark, :position)"
_UNMARK = "delete from chord_part where chord=:key and task_id=:mark"
# The marks with the prefix `:mark`. A prefix ends with a space, and "!" is the next character.
_MARKS = "from chord_part where chord=:key and task_id>=:mark and task_id<rtrim(:mark) || '!'"
_KEEP_S = f"select coalesce(max(position), 0) {_MARKS}"
_SET_LIFE = f"update chord set {_LIFE} where key=:key"  # noqa: S608
# The oldest marks in the log of resumable chords, up to an offset.
_DISPLACED = "select task_id, position from chord_part where chord=? and task_id<=? order by task_id limit ?"
# Like `_END`, but only if the chord is still resumable with `:offset`. One that has reopened meanwhile is kept.
_DROP = f"update chord set id=null, expires_at=0, expires_monotonic=0 where key=:key and {ALIVE} and exists(select 1 {_MARKS} and position=:offset)"  # noqa: S608
_UNCOUNT = "update chord_part set entry=null where chord=:key and task_id=:task"
_IS_MARKED = "select 1 from chord_part where chord=:key and task_id=:mark"
_NO_RESULTS = -1
"""A key that no row has, so that `_read_results` returns no results for it."""
# The saved header comes first, then the results with a position, then the others.
_SAVED_SECTION = 0
_READ_RESULTS = (
    "select saved, 0 as section, 0 as position, '' as task_id from chord_header where chord=:key "
    "union all select entry, 1 + (position is null), position, task_id from chord_part where chord=:key and entry is not null "
    "order by section, position, task_id"
)
_EXPIRED = f"select key from chord where expires_at<=:wall and not {ALIVE} order by expires_at limit 1"  # noqa: S608
# Deletes up to `:many` of the header tasks and marks of a chord that has expired or was ended.
_REMOVE = (
    "delete from chord_part where chord=:key and task_id in "
    "(select task_id from chord_part where chord=:key limit :many)"
)


class SqliteChords(ChordStore):
    """The chords of a SQLite store."""

    counts_in_batches = True
    is_resumable = True
    reports_progress = True

    def __init__(self, handle: StoreHandle) -> None:
        self._handle = handle

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of these chords."""
        self._handle.connection().write(_register_chords, headers)
        self._handle.flush()  # the flush of the send does not cover it if the broker is another store

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header of a chord."""
        self._handle.connection().write(_add_header_task, group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None."""
        connection = self._handle.connection()
        key_or_header = connection.write(_add_result, part)
        # Read outside the write transaction: there may be many results, and they no longer change.
        return connection.read(_read_results, key_or_header) if isinstance(key_or_header, int) else key_or_header

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Count header results of one chord. Return the ids of those that would complete it, without counting them."""
        return self._handle.connection().write(_add_results, parts)

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        """Keep these tasks from completing a chord again, and return whether it has completed for good."""
        connection = self._handle.connection()
        if dry_run:
            return connection.read(_seal, group_id, ())
        return connection.write(_seal, group_id, task_ids)

    def progress(self, group_id: str) -> Progress | None:
        """Return how many header tasks of an open or failed chord are counted."""
        return self._handle.connection().read(_read_progress, group_id)

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        connection = self._handle.connection()
        run = connection.read if dry_run else connection.write
        return run(_withdraw_failures, group_id, list(tasks), dry_run)


class _Row(Struct):
    """The state of an existing or new chord."""

    key: int
    size: int | None = None
    counted: int = 0
    completed_by: str | None = None
    is_alive: bool = True


def _find(conn: ClockedConnection, chord_id: str, now: Clocks) -> _Row | None:
    columns = conn.execute(_FIND, {**now, "id": chord_id}).fetchone()
    return None if columns is None else _Row(*columns)


def _read_progress(conn: ClockedConnection, group_id: str) -> Progress | None:
    row = _find(conn, group_id, clocks(conn))
    if row is None or not row.is_alive or row.size is None or row.completed_by is not None:
        return None
    is_resumable = _first_mark(conn, row, _RESUMABLE) is not None  # that adds one to the size
    return Progress(row.counted, row.size - is_resumable)


def _seal(conn: ClockedConnection, group_id: str, task_ids: Collection[str]) -> bool:
    row = _find(conn, group_id, clocks(conn))
    if row is None or not row.is_alive or row.completed_by is None:
        return False

    if row.completed_by in task_ids:
        conn.execute("update chord set completed_by=? where key=?", (SEALED, row.key))
    return True


def _register_chords(conn: ClockedConnection, headers: Sequence[ChordHeader]) -> None:
    now = clocks(conn)
    for header in headers:
        row = _get_or_create(conn, header.group_id, header.expires_s, now)
        conn.execute(_SIZE, {"key": row.key, "size": header.size})
        if header.saved:
            conn.execute(_SAVE, {"key": row.key, "saved": header.saved})
    remove_expired(conn, now)


def _add_header_task(conn: ClockedConnection, group_id: str, task_id: str, expires_s: float | None) -> None:
    row = _get_or_create(conn, group_id, expires_s, clocks(conn))
    if conn.execute(_ANNOUNCE, {"key": row.key, "task": task_id}).rowcount:
        conn.execute(_ADD_TO_SIZE, {"key": row.key, "added": 1})


def _add_result(conn: ClockedConnection, part: HeaderResult) -> int | CompletedHeader | None:
    """Count a header result. If this task completed the chord, return the key to pass to `_read_results`.

    The results of a resumable chord are returned instead of its key, because a retry may change them after this
    transaction. None means that the task has not completed the chord.
    """
    now = clocks(conn)
    results_id = part.group_id + _RESULTS
    row = _get_or_create(conn, part.group_id, part.expires_s, now)
    if row.completed_by == part.task_id:
        # The task that completed the chord has run again, and gets the same results while they last.
        results = _find(conn, results_id, now)
        return results.key if results is not None and results.is_alive else _NO_RESULTS
    if row.completed_by is not None:
        return None

    is_new = _count(conn, row, part, now)
    remove_expired(conn, now)

    # The task that completed a resumable chord has to fail the chord's body, and may run again before it has done so.
    # Such a repeated run is recognized by the task's id in the `_RESUMABLE` mark, and gets all results again.
    has_become_resumable = not is_new and _first_mark(conn, row, _RESUMABLE) == _RESUMABLE + part.task_id
    keep_s = _keep_s(conn, row) if is_full(row.size, row.counted) else 0.0
    outcome = chord_outcome(row.size, row.counted, keep_s=keep_s, has_become_resumable=has_become_resumable)
    if outcome is ChordOutcome.WAIT:
        return None
    if outcome is ChordOutcome.REPEAT_RESUMABLE:
        return replace(_read_results(conn, row.key), keep_s=_keep_s(conn, row))
    if outcome is ChordOutcome.RESUMABLE:
        return _make_resumable(conn, row, part, keep_s, now)

    # The chord is complete. Its row is renamed and keeps the results, and a new row records who completed it.
    conn.execute(_END, {"id": results_id})  # an earlier chord with this id may not have been removed yet
    conn.execute(_COMPLETE, {**now, "key": row.key, "id": results_id, "ttl": results_ttl_s(part.expires_s)})
    conn.execute(_NEW, {**now, "id": part.group_id, "task": part.task_id, "ttl": COMPLETED_CHORD_TTL_S})
    return row.key


def _count(conn: ClockedConnection, row: _Row, part: HeaderResult, now: Clocks) -> bool:
    """Count a result unless its task has one; a success replaces a failure. Return whether the task had none."""
    params = {"key": row.key, "task": part.task_id, "position": part.index, "entry": part.entry}
    is_new = bool(conn.execute(_ADD_RESULT, params).rowcount)
    if not is_new:
        if part.is_failure or not _withdraw(conn, row, part.task_id):
            return False
        conn.execute(_ADD_RESULT, params)

    conn.execute(_COUNT, {"key": row.key, "added": 1})
    row.counted += 1

    if part.is_failure:
        conn.execute(_MARK, {"key": row.key, "mark": _FAILED + part.task_id, "position": keep_s_of(part)})
        if _first_mark(conn, row, _RESUMABLE) is not None:
            conn.execute(_RENEW, {**now, "key": row.key, "ttl": keep_s_of(part)})
    return is_new


def _keep_s(conn: ClockedConnection, row: _Row) -> float:
    """Return the longest time for which one of the chord's failures can be retried, or 0 if it has no failures."""
    return float(conn.execute(_KEEP_S, {"key": row.key, "mark": _FAILED}).fetchone()[0])


def _make_resumable(
    conn: ClockedConnection, row: _Row, part: HeaderResult, keep_s: float, now: Clocks
) -> CompletedHeader:
    """Make a failed chord resumable, and return its results. The oldest such chords are dropped if there is no room."""
    completed = _read_results(conn, row.key)
    ttl_s = resumable_ttl_s(keep_s)

    log = _get_or_create(conn, RESUMABLE_LOG_ID, ttl_s, now).key
    (last_offset,) = conn.execute("select max(task_id) from chord_part where chord=?", (log,)).fetchone()
    # The chords whose offsets are at most `displaced` no longer fit into the limit.
    offset, displaced = next_offsets(part, completed.entries, int(last_offset or 0))
    # An offset is padded, as in "00000000000000004096", so that the marks sort in its order.
    conn.execute(_MARK, {"key": log, "mark": f"{offset:020}", "position": row.key})

    conn.execute(_MARK, {"key": row.key, "mark": _RESUMABLE + part.task_id, "position": offset})
    conn.execute(_ADD_TO_SIZE, {"key": row.key, "added": 1})
    conn.execute(_SET_LIFE, {**now, "key": row.key, "ttl": ttl_s})

    dropped = 0
    for old_offset, key in conn.execute(_DISPLACED, (log, f"{displaced:020}", DROPS_MAX)).fetchall():
        conn.execute(_UNMARK, {"key": log, "mark": old_offset})
        dropped += conn.execute(_DROP, {**now, "key": key, "mark": _RESUMABLE, "offset": int(old_offset)}).rowcount
    return replace(completed, keep_s=keep_s, dropped=dropped)


def _add_results(conn: ClockedConnection, parts: Sequence[HeaderResult]) -> list[str]:
    """Count the results that do not complete the chord, and return the ids of those that `_add_result` has to handle.

    The caller passes only successes, all of the same chord. So no mark of a failure is written here, and each result
    replaces an earlier failure of its task.

    Two kinds of result are left to `_add_result`: an uncounted one that would complete the chord, and a repeated one of
    the task that has completed the chord or made it resumable.
    """
    now = clocks(conn)
    row = _get_or_create(conn, parts[0].group_id, parts[0].expires_s, now)
    if row.completed_by is not None:
        return [part.task_id for part in parts if part.task_id == row.completed_by]

    added = 0
    refused: list[str] = []
    resumable_mark = None
    if _first_mark(conn, row, _FAILED) is not None:
        for part in parts:
            _withdraw(conn, row, part.task_id)
        resumable_mark = _first_mark(conn, row, _RESUMABLE)

    for part in parts:
        params = {"key": row.key, "task": part.task_id, "position": part.index, "entry": part.entry}
        if resumable_mark == _RESUMABLE + part.task_id:
            refused.append(part.task_id)
        elif not is_full(row.size, row.counted + added + 1):
            added += conn.execute(_ADD_RESULT, params).rowcount
        elif conn.execute(_IS_COUNTED, params).fetchone() is None:
            refused.append(part.task_id)

    conn.execute(_COUNT, {"key": row.key, "added": added})
    remove_expired(conn, now, REMOVE_WITH_EACH_WRITE * len(parts))
    return refused


def _withdraw_failures(
    conn: ClockedConnection, group_id: str, task_ids: Sequence[str], dry_run: bool
) -> ChordFailures | None:
    now = clocks(conn)
    row = _find(conn, group_id, now)
    if row is None or not row.is_alive:
        return None
    if row.size is None or row.completed_by is not None:
        return None

    key = {"key": row.key}
    resumable_mark = _first_mark(conn, row, _RESUMABLE)
    counted = frozenset(
        task_id for task_id in task_ids if conn.execute(_IS_COUNTED, {**key, "task": task_id}).fetchall()
    )
    failed = frozenset(
        task_id for task_id in counted if conn.execute(_IS_MARKED, {**key, "mark": _FAILED + task_id}).fetchall()
    )
    (total,) = conn.execute(f"select count(*) {_MARKS}", {**key, "mark": _FAILED}).fetchone()
    failures = ChordFailures(total, resumable_mark is not None, failed, counted - failed)
    if dry_run:
        return failures

    if reopens(failures):
        conn.execute(_RENEW, {**now, **key, "ttl": REOPENED_CHORD_TTL_S})
    # If the task that made the chord resumable is retried, its next run must not count as a repetition, so the mark
    # loses its id.
    if resumable_mark is not None and resumable_mark.removeprefix(_RESUMABLE) in failed:
        conn.execute(
            "update chord_part set task_id=? where chord=? and task_id=?", (_RESUMABLE, row.key, resumable_mark)
        )
    for task_id in failed:
        _withdraw(conn, row, task_id)
    return failures


def _withdraw(conn: ClockedConnection, row: _Row, task_id: str) -> bool:
    """Remove a task's result if it is a failure, and return whether it is. Removing the last one reopens the chord."""
    key = {"key": row.key}
    if not conn.execute(_UNMARK, {**key, "mark": _FAILED + task_id}).rowcount:
        return False

    conn.execute(_UNCOUNT, {**key, "task": task_id})
    conn.execute(_COUNT, {**key, "added": -1})
    row.counted -= 1
    if _first_mark(conn, row, _FAILED) is not None:
        return True

    resumable_mark = _first_mark(conn, row, _RESUMABLE)
    if resumable_mark is not None:
        conn.execute(_UNMARK, {**key, "mark": resumable_mark})
        conn.execute(_ADD_TO_SIZE, {**key, "added": -1})
        assert row.size is not None
        row.size -= 1
    return True


def _first_mark(conn: ClockedConnection, row: _Row, prefix: str) -> str | None:
    """Return the ``task_id`` of the chord's first mark with `prefix`, such as `_RESUMABLE` + a task id, or None."""
    columns = conn.execute(f"select task_id {_MARKS} limit 1", {"key": row.key, "mark": prefix}).fetchone()
    return None if columns is None else str(columns[0])


def _read_results(conn: ClockedConnection, key: int) -> CompletedHeader:
    """Return all header results of a completed chord."""
    rows = conn.execute(_READ_RESULTS, {"key": key}).fetchall()
    saved = next((data for data, section, _, _ in rows[:1] if section == _SAVED_SECTION), b"")
    entries = [data for data, section, _, _ in rows if section != _SAVED_SECTION]
    return CompletedHeader(tuple(entries), saved)


def read_stored(conn: ClockedConnection, key: int, row_id: str, size: int, left_s: float | None) -> StoredChord:
    """Return all that is stored about a registered chord, so that it can be copied to another store."""
    group_id = row_id.removesuffix(_RESULTS)
    (saved,) = conn.execute("select max(saved) from chord_header where chord=?", (key,)).fetchone()
    (completed_by,) = conn.execute("select max(completed_by) from chord where id=?", (group_id,)).fetchone()
    if (resumable_mark := _first_mark(conn, _Row(key), _RESUMABLE)) is not None:
        completed_by = resumable_mark.removeprefix(_RESUMABLE)

    keep_s_by_mark = dict(conn.execute(f"select task_id, position {_MARKS}", {"key": key, "mark": _FAILED}).fetchall())
    parts = conn.execute("select task_id, position, announced, entry from chord_part where chord=?", (key,)).fetchall()
    results = [
        stored_result(group_id, task_id, index, entry, keep_s_by_mark.get(_FAILED + task_id))
        for task_id, index, _, entry in parts
        if entry is not None
    ]
    added_ids = [task_id for task_id, _, announced, _ in parts if announced]
    return StoredChord(ChordHeader(group_id, size, saved or b"", left_s), added_ids, results, completed_by)


def _get_or_create(conn: ClockedConnection, group_id: str, expires_s: float | None, now: Clocks) -> _Row:
    """Return the chord with this id and renew its lifetime. Create it if it is missing or expired."""
    row = _find(conn, group_id, now)
    if row is not None:
        if row.is_alive:
            if expires_s is not None and row.completed_by is None:
                conn.execute(_RENEW, {**now, "key": row.key, "ttl": expires_s})
            return row
        conn.execute(_END, {"id": group_id})
    key = conn.execute(_NEW, {**now, "id": group_id, "task": None, "ttl": expires_s}).lastrowid
    assert key is not None
    return _Row(key)


def any_expired(conn: ClockedConnection) -> bool:
    """Return whether `remove_expired` has anything to delete."""
    return conn.execute(_EXPIRED, clocks(conn)).fetchone() is not None


def remove_expired(conn: ClockedConnection, now: Clocks, many: int = REMOVE_WITH_EACH_WRITE) -> bool:
    """Delete a few header results of one expired chord, and the chord once none are left. Return whether there was one."""
    expired = conn.execute(_EXPIRED, now).fetchone()
    if expired is not None and conn.execute(_REMOVE, {"key": expired[0], "many": many}).rowcount < many:
        conn.execute("delete from chord_header where chord=?", expired)
        conn.execute("delete from chord where key=?", expired)
    return expired is not None
