"""The `SortedStore` table of a SQL database."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property

import sqlalchemy as sa

from celeriac._core.model.ports import KeyRange, SortedStore
from celeriac._core.runtime.batches import batched
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.database import BATCH_ROWS, Database
from celeriac.adapters.sql.schema import task_history as table
from celeriac.adapters.sql.statements import BulkInsert


class SqlSortedKeys(SortedStore):
    """The sorted keys of a database."""

    def __init__(self, tables: schema.Tables) -> None:
        self._tables = tables

    def _database(self) -> Database:
        """Return the database, after making sure that it has the table."""
        db = self._tables.database
        self._tables.require(schema.HISTORY, db.fixed_timeout)
        return db

    @cached_property
    def _insert(self) -> BulkInsert:
        return BulkInsert(self._tables.database.family, table, ("name", "data"))

    def write_sorted(self, entries: Mapping[bytes, bytes], delete: Sequence[bytes] = ()) -> None:
        """Add or replace `entries` and delete the keys in `delete`, in one transaction."""
        self._database().write(_write, self._insert, entries, delete)

    def read_sorted(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        return self._database().read(_read, keys)

    def scan_sorted(self, span: KeyRange, limit: int, reverse: bool = False) -> Sequence[bytes]:
        """Return up to `limit` keys from the start of a range or, with `reverse`, from its end."""
        return self._database().read(_scan, span, limit, reverse)


def _write(conn: sa.Connection, insert: BulkInsert, entries: Mapping[bytes, bytes], delete: Sequence[bytes]) -> None:
    for some in batched([*entries, *delete], BATCH_ROWS):
        conn.execute(table.delete().where(table.c.name.in_(some)))
    for rows in batched([{"name": key, "data": value} for key, value in entries.items()], BATCH_ROWS):
        insert(conn, rows)


def _read(conn: sa.Connection, keys: Sequence[bytes]) -> list[bytes | None]:
    found: dict[bytes, bytes] = {}
    for some in batched(keys, BATCH_ROWS):
        rows = conn.execute(sa.select(table.c.name, table.c.data).where(table.c.name.in_(some)))
        found |= {row.name: row.data or b"" for row in rows}  # Oracle stores an empty value as NULL
    return [found.get(key) for key in keys]


def _scan(conn: sa.Connection, span: KeyRange, limit: int, reverse: bool) -> list[bytes]:
    name = table.c.name
    start, end = span
    query = sa.select(name).where(name >= start, name < end).order_by(name.desc() if reverse else name)
    return list(conn.scalars(query.limit(limit)))
