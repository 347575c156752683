"""Locking and deleting several rows without waiting for any others, such as those of a sender's open transaction.

InnoDB waits for every locked row that a ``DELETE`` or ``SELECT ... FOR UPDATE`` reads, even if it does not match. It reads
one row past a range, and a whole table for ``id IN (...)`` if that is cheaper, also under ``FORCE INDEX``. So on MySQL,
these statements join a list of keys to the primary key, which looks up each row by itself.

``SKIP LOCKED`` needs none of this. Nor does an ``UPDATE`` by primary keys: at ``READ COMMITTED``, it passes over the
locked rows that do not match.

In this module, `key` is the first column of a table's primary key.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa

from celeriac._core.runtime.batches import batched
from celeriac.adapters.sql.database import BATCH_ROWS
from celeriac.adapters.sql.dialects import MYSQL, family_of

if TYPE_CHECKING:
    from typing_extensions import Unpack

    Query = sa.Select[Unpack[tuple[Any, ...]]]

_BY_PRIMARY_KEY = "FORCE INDEX (PRIMARY)"


def lock_rows(conn: sa.Connection, query: Query, key: sa.Column[Any], keys: Iterable[Any]) -> list[Any]:
    """Lock and return those rows of a query that have one of these keys."""
    query = query.with_for_update()
    rows: list[Any] = []
    for batch in batched(sorted(set(keys)), BATCH_ROWS):
        if _is_mysql(conn):
            joined = query.select_from(_join_from_keys(key, len(batch)))
            joined = joined.prefix_with("STRAIGHT_JOIN").with_hint(key.table, _BY_PRIMARY_KEY)
            rows += conn.execute(joined, {f"key{index}": value for index, value in enumerate(batch)})
        else:
            rows += conn.execute(query.where(key.in_(batch)))
    return rows


def lock_matching(conn: sa.Connection, query: Query, key: sa.Column[Any]) -> Sequence[Any]:
    """Lock and return the rows of a query."""
    if not _is_mysql(conn):
        return conn.execute(query.with_for_update()).all()
    return lock_rows(conn, query, key, conn.scalars(query.with_only_columns(key)))


def delete_rows(conn: sa.Connection, key: sa.Column[Any], keys: Iterable[Any], **required: Any) -> int:
    """Delete the rows that have one of these keys and the `required` values in other columns. Return their number."""
    count = 0
    for batch in batched(sorted(set(keys)), BATCH_ROWS):
        if _is_mysql(conn):
            statement = _joined_delete(conn, key, len(batch), required)
            count += conn.exec_driver_sql(statement, (*batch, *required.values())).rowcount
        else:
            count += conn.execute(sa.delete(key.table).where(key.in_(batch)).filter_by(**required)).rowcount
    return count


def delete_matching(conn: sa.Connection, key: sa.Column[Any], *conditions: sa.ColumnElement[bool]) -> int:
    """Delete the rows that meet the conditions, and return their number.

    If the primary key has several columns, several rows can have the same value of `key`. Either all or none of those
    rows must meet the conditions, because on MySQL they are deleted by that value alone.
    """
    if not _is_mysql(conn):
        return conn.execute(sa.delete(key.table).where(*conditions)).rowcount
    # The keys are selected first. In a DELETE, a subquery among the conditions would wait for the locked rows of the
    # table that it reads.
    rows = lock_matching(conn, sa.select(key).where(*conditions), key)
    return delete_rows(conn, key, [value for (value,) in rows])


def delete_some(conn: sa.Connection, key: sa.Column[Any], *conditions: sa.ColumnElement[bool]) -> int:
    """Do as `delete_matching`, for up to `BATCH_ROWS` keys."""
    keys = conn.scalars(sa.select(key).where(*conditions).limit(BATCH_ROWS)).all()
    return delete_matching(conn, key, key.in_(keys), *conditions) if keys else 0


def _is_mysql(conn: sa.Connection) -> bool:
    return family_of(conn.dialect.name) == MYSQL


def _key_list(placeholders: Iterable[str]) -> str:
    return " UNION ALL ".join(f"SELECT {placeholder} AS listed_key" for placeholder in placeholders)


@lru_cache(maxsize=64)
def _join_from_keys(key: sa.Column[Any], count: int) -> sa.Join:
    """Return the join from the parameters ``key0``, ``key1`` and so on to their rows."""
    text = sa.text(_key_list(f":key{index}" for index in range(count)))
    key_list = text.columns(sa.column("listed_key")).subquery("key_list")
    return key_list.join(key.table, key == key_list.c.listed_key)


def _joined_delete(conn: sa.Connection, key: sa.Column[Any], count: int, columns: Iterable[str]) -> str:
    """Return a DELETE that takes `count` keys and then a value for each column. SQLAlchemy cannot order its tables."""
    qualified = sa.table(key.table.name, schema=conn.schema_for_object(key.table))
    table = conn.dialect.identifier_preparer.format_table(qualified)
    key_list = _key_list(["%s"] * count)
    condition = " AND ".join([f"{key.name} = listed_key", *(f"{column} = %s" for column in columns)])
    return f"DELETE {table} FROM ({key_list}) AS key_list STRAIGHT_JOIN {table} {_BY_PRIMARY_KEY} ON {condition}"
