"""The `SortedStore` table of a SQLite store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from celeriac._core.model.ports import KeyRange, SortedStore
from celeriac.adapters.sqlite.driver import ClockedConnection
from celeriac.adapters.sqlite.store import StoreHandle

_ROWS_PER_INSERT = 32
"""Rows are inserted in groups, because a thread must wait for the GIL after each statement."""
_INSERT = "insert or replace into task_history(key, value) values(?,?)"
_INSERT_MANY = _INSERT + ",(?,?)" * (_ROWS_PER_INSERT - 1)
_SCAN = "select key from task_history where key>=? and key<? order by key {} limit ?"


class SqliteSortedKeys(SortedStore):
    """The sorted keys of a SQLite store."""

    def __init__(self, handle: StoreHandle) -> None:
        self._handle = handle

    def write_sorted(self, entries: Mapping[bytes, bytes], delete: Sequence[bytes] = ()) -> None:
        """Add or replace `entries` and delete the keys in `delete`, in one transaction."""
        self._handle.connection().write(_write, entries, delete)

    def read_sorted(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        return self._handle.connection().read(_read, keys)

    def scan_sorted(self, span: KeyRange, limit: int, reverse: bool = False) -> Sequence[bytes]:
        """Return up to `limit` keys from the start of a range or, with `reverse`, from its end."""
        query = _SCAN.format("desc" if reverse else "asc")
        return self._handle.connection().read(lambda conn: [key for (key,) in conn.execute(query, (*span, limit))])


def _write(conn: ClockedConnection, entries: Mapping[bytes, bytes], delete: Sequence[bytes]) -> None:
    rows = list(entries.items())
    while len(rows) >= _ROWS_PER_INSERT:
        conn.execute(_INSERT_MANY, [part for row in rows[-_ROWS_PER_INSERT:] for part in row])
        del rows[-_ROWS_PER_INSERT:]
    conn.executemany(_INSERT, rows)
    conn.executemany("delete from task_history where key=?", [(key,) for key in delete])


def _read(conn: ClockedConnection, keys: Sequence[bytes]) -> list[bytes | None]:
    rows = (conn.execute("select value from task_history where key=?", (key,)).fetchone() for key in keys)
    return [None if row is None else row[0] for row in rows]
