"""The `SortedStore` table of a SQL database. Each function runs on the caller's connection."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import sqlalchemy as sa

from celeriac.adapters.sql.database import BATCH_ROWS, BulkInsert
from celeriac.adapters.sql.schema import task_history as table
from celeriac.model.ports import KeyRange
from celeriac.runtime.batches import batched


def write(conn: sa.Connection, insert: BulkInsert, entries: Mapping[bytes, bytes], delete: Sequence[bytes]) -> None:
    """Add or replace `entries` and delete the keys in `delete`."""
    for some in batched([*entries, *delete], BATCH_ROWS):
        conn.execute(table.delete().where(table.c.name.in_(some)))
    for rows in batched([{"name": key, "data": value} for key, value in entries.items()], BATCH_ROWS):
        insert(conn, rows, ())


def read(conn: sa.Connection, keys: Sequence[bytes]) -> list[bytes | None]:
    """Return the values in the order of `keys`, with None for missing keys."""
    found: dict[bytes, bytes] = {}
    for some in batched(keys, BATCH_ROWS):
        rows = conn.execute(sa.select(table.c.name, table.c.data).where(table.c.name.in_(some)))
        found |= {row.name: row.data or b"" for row in rows}  # Oracle stores an empty value as NULL
    return [found.get(key) for key in keys]


def scan(conn: sa.Connection, span: KeyRange, limit: int, reverse: bool) -> list[bytes]:
    """Return up to `limit` keys from one end of a range."""
    name = table.c.name
    start, end = span
    query = sa.select(name).where(name >= start, name < end).order_by(name.desc() if reverse else name)
    return list(conn.scalars(query.limit(limit)))
