"""Chord counting in a SQLite store. Each function runs inside the caller's read or write transaction.

Each chord has a row that counts its header results, so adding one costs the same for any chord size. Expired chords are
hidden immediately and removed a few rows per write and by each sweep.

The row of a completed chord is renamed and expires with its results. A new row remembers which task completed the chord.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from celeriac.adapters.base.chords import COMPLETED_CHORD_TTL_S, results_ttl_s
from celeriac.adapters.sqlite.kv import ALIVE, Clocks, clocks
from celeriac.model.chords import ChordHeader, CompletedHeader, HeaderResult

# More than one write can add, so that expired rows never accumulate.
_REMOVE_WITH_EACH_WRITE = 4
_LIFE = "expires_at=:wall + :ttl, until=:mono + :ttl, boot_id=:boot"
_FIND = f"select key, size + more, told, taker, {ALIVE} from chord where id=:id"  # noqa: S608 - our own text, here and below
_NEW = "insert into chord(id, taker, expires_at, until, boot_id) values(:id, :task, :wall + :ttl, :mono + :ttl, :boot)"
# A chord without an id is being removed.
_END = "update chord set id=null, expires_at=0, until=0 where id=:id"
# Never shortens the lifetime. The remainder is taken from the wall clock, as the monotonic one restarts at boot.
_RENEW = (
    "update chord set until=:mono + max(:ttl, coalesce(expires_at, 0) - :wall), "
    "expires_at=max(:wall + :ttl, coalesce(expires_at, 0)), boot_id=:boot where key=:key"
)
_SIZE = "update chord set size=:size where key=:key"
_SAVE = "insert or replace into chord_header(chord, saved) values(:key, :saved)"
# A row without an entry only announces a header task. It is counted once it has an entry.
_ANNOUNCE = (
    "insert into chord_part(chord, task_id, announced) values(:key, :task, 1) "
    "on conflict(chord, task_id) do update set announced=1 where not announced"
)
_MORE = "update chord set more=more + 1 where key=:key"
_ADD_RESULT = (
    "insert into chord_part(chord, task_id, place, entry) values(:key, :task, :place, :entry) "
    "on conflict(chord, task_id) do update set place=excluded.place, entry=excluded.entry where entry is null"
)
_COUNT = "update chord set told=told + :added where key=:key"
_IS_COUNTED = "select 1 from chord_part where chord=:key and task_id=:task and entry is not null"
_COMPLETE = f"update chord set id=:id, {_LIFE} where key=:key"  # noqa: S608
_NO_RESULTS = -1
"""A key that no row has."""
_READ_RESULTS = (
    "select saved, 0 as after, 0 as place, '' as task_id from chord_header where chord=:key "
    "union all select entry, 1 + (place is null), place, task_id from chord_part where chord=:key and entry is not null "
    "order by after, place, task_id"
)
_EXPIRED = f"select key from chord where expires_at<=:wall and not {ALIVE} order by expires_at limit 1"  # noqa: S608
_REMOVE = (
    "delete from chord_part where chord=:key and task_id in "
    "(select task_id from chord_part where chord=:key limit :many)"
)


class _Row:
    """The state of an existing or new chord."""

    __slots__ = ("counted", "key", "size", "taker")

    def __init__(self, key: int, size: int | None = None, counted: int = 0, taker: str | None = None) -> None:
        self.key = key
        self.size = size
        self.counted = counted
        self.taker = taker


def register_chords(conn: sqlite3.Connection, headers: Sequence[ChordHeader]) -> None:
    """Record the sizes of these chords."""
    now = clocks()
    for header in headers:
        row = _get_or_create(conn, header.group_id, header.expires_s, now)
        conn.execute(_SIZE, {"key": row.key, "size": header.size})
        if header.saved:
            conn.execute(_SAVE, {"key": row.key, "saved": header.saved})
    remove_expired(conn, now)


def add_header_task(conn: sqlite3.Connection, group_id: str, task_id: str, expires_s: float | None) -> None:
    """Add one task to the header of a chord. Idempotent."""
    row = _get_or_create(conn, group_id, expires_s, clocks())
    if conn.execute(_ANNOUNCE, {"key": row.key, "task": task_id}).rowcount:
        conn.execute(_MORE, {"key": row.key})


def add_result(conn: sqlite3.Connection, part: HeaderResult) -> int | None:
    """Count a header result. If this task completed the chord, return the key to pass to `read_results`."""
    now, results_id = clocks(), f"{part.group_id}\nresults"
    row = _get_or_create(conn, part.group_id, part.expires_s, now)
    if row.taker == part.task_id:
        found = conn.execute(_FIND, {**now, "id": results_id}).fetchone()
        return found[0] if found and found[-1] else _NO_RESULTS
    if row.taker is not None:
        return None
    params = {"key": row.key, "task": part.task_id, "place": part.index, "entry": part.entry}
    if conn.execute(_ADD_RESULT, params).rowcount:
        conn.execute(_COUNT, {"key": row.key, "added": 1})
        row.counted += 1
    remove_expired(conn, now)
    if row.size is None or row.counted < row.size:
        return None
    conn.execute(_END, {"id": results_id})  # an earlier chord with this id may not have been removed yet
    conn.execute(_COMPLETE, {**now, "key": row.key, "id": results_id, "ttl": results_ttl_s(part.expires_s)})
    conn.execute(_NEW, {**now, "id": part.group_id, "task": part.task_id, "ttl": COMPLETED_CHORD_TTL_S})
    return row.key


def add_results(conn: sqlite3.Connection, parts: Sequence[HeaderResult]) -> list[str]:
    """Count header results of one chord. Return the ids of those that would complete it, without counting them."""
    now = clocks()
    row = _get_or_create(conn, parts[0].group_id, parts[0].expires_s, now)
    if row.taker is not None:
        return [part.task_id for part in parts if part.task_id == row.taker]
    added, refused = 0, list[str]()
    for part in parts:
        params = {"key": row.key, "task": part.task_id, "place": part.index, "entry": part.entry}
        if row.size is None or row.counted + added + 1 < row.size:
            added += conn.execute(_ADD_RESULT, params).rowcount
        elif conn.execute(_IS_COUNTED, params).fetchone() is None:
            refused.append(part.task_id)
    conn.execute(_COUNT, {"key": row.key, "added": added})
    remove_expired(conn, now, _REMOVE_WITH_EACH_WRITE * len(parts))
    return refused


def read_results(conn: sqlite3.Connection, key: int) -> CompletedHeader:
    """Return all header results of a completed chord."""
    rows = conn.execute(_READ_RESULTS, {"key": key}).fetchall()
    saved = rows.pop(0)[0] if rows and rows[0][1] == 0 else b""
    return CompletedHeader(tuple([row[0] for row in rows]), saved)


def _get_or_create(conn: sqlite3.Connection, group_id: str, expires_s: float | None, now: Clocks) -> _Row:
    """Return the chord with this id and renew its lifetime. Create it if it is missing or expired."""
    found = conn.execute(_FIND, {**now, "id": group_id}).fetchone()
    if found is not None:
        *columns, is_alive = found
        row = _Row(*columns)
        if is_alive:
            if expires_s is not None and row.taker is None:
                conn.execute(_RENEW, {**now, "key": row.key, "ttl": expires_s})
            return row
        conn.execute(_END, {"id": group_id})
    key = conn.execute(_NEW, {**now, "id": group_id, "task": None, "ttl": expires_s}).lastrowid
    assert key is not None
    return _Row(key)


def any_expired(conn: sqlite3.Connection) -> bool:
    """Return whether `remove_expired` has anything to delete."""
    return conn.execute(_EXPIRED, clocks()).fetchone() is not None


def remove_expired(conn: sqlite3.Connection, now: Clocks, many: int = _REMOVE_WITH_EACH_WRITE) -> bool:
    """Delete a few header results of one expired chord, and the chord once none are left. Return whether there was one."""
    expired = conn.execute(_EXPIRED, now).fetchone()
    if expired is not None and conn.execute(_REMOVE, {"key": expired[0], "many": many}).rowcount < many:
        conn.execute("delete from chord_header where chord=?", expired)
        conn.execute("delete from chord where key=?", expired)
    return expired is not None
