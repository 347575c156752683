"""The `SortedStore` table of a SQLite store. Each function runs inside the caller's read or write transaction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from celeriac.adapters.sqlite.driver import Connection
from celeriac.model.ports import KeyRange

_ROWS_PER_INSERT = 32
"""Rows are inserted in groups, because a thread must wait for the GIL after each statement."""
_INSERT = "insert or replace into task_history(key, value) values(?,?)"
_INSERT_MANY = _INSERT + ",(?,?)" * (_ROWS_PER_INSERT - 1)
_SCAN = "select key from task_history where key>=? and key<? order by key {} limit ?"


def write(conn: Connection, entries: Mapping[bytes, bytes], delete: Sequence[bytes]) -> None:
    """Add or replace `entries` and delete the keys in `delete`."""
    rows = list(entries.items())
    while len(rows) >= _ROWS_PER_INSERT:
        conn.execute(_INSERT_MANY, [part for row in rows[-_ROWS_PER_INSERT:] for part in row])
        del rows[-_ROWS_PER_INSERT:]
    conn.executemany(_INSERT, rows)
    conn.executemany("delete from task_history where key=?", [(key,) for key in delete])


def read(conn: Connection, keys: Sequence[bytes]) -> list[bytes | None]:
    """Return the values in the order of `keys`, with None for missing keys."""
    rows = (conn.execute("select value from task_history where key=?", (key,)).fetchone() for key in keys)
    return [None if row is None else row[0] for row in rows]


def scan(conn: Connection, span: KeyRange, limit: int, reverse: bool) -> list[bytes]:
    """Return up to `limit` keys from one end of a range."""
    return [key for (key,) in conn.execute(_SCAN.format("desc" if reverse else "asc"), (*span, limit))]
