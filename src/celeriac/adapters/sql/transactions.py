"""Publishing on a connection of the caller, so that the messages are committed or rolled back with the caller's data."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

import sqlalchemy as sa
from sqlalchemy import exc as sa_exc

from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.sql.database import Database, Row, fit_mysql_row
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, SQLITE, family_of
from celeriac.adapters.sql.messages import ROW_COLUMNS, notifications_of
from celeriac.adapters.sql.schema import message

_IDENTITY = {
    POSTGRESQL: "SELECT current_database() || ' ' || extract(epoch FROM pg_postmaster_start_time())",
    MYSQL: "SELECT concat_ws(' ', database(), @@hostname, @@port, @@datadir)",
    SQLITE: "SELECT file FROM pragma_database_list WHERE name = 'main'",
}
"""Queries that tell two databases apart, however they are reached. They cannot fail and so abort a transaction."""
_DRIVERS = {"psycopg": POSTGRESQL, "psycopg2": POSTGRESQL, "pymysql": MYSQL, "MySQLdb": MYSQL, "sqlite3": SQLITE}
_ACCEPTED = "pass a SQLAlchemy Session or Connection, or a DB-API connection such as psycopg's"


class CallerTransactions:
    """Inserts messages on connections that the caller owns, after checking that they lead to the broker's database."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._identity: object = None
        self._insert = ""
        self._packet_bytes: int | None = None

    def publish(self, transaction: Any, rows: Sequence[Row]) -> None:
        """Insert rows. Never commits, rolls back or repeats anything.

        Raises:
            StoreRejected: `transaction` is not a connection to the broker's database, or the database refuses a row.
            StoreUnavailable: The connection failed, or its transaction is aborted.
        """
        db = self._db
        try:
            connection = _driver_connection(transaction, db.family)
            with closing(connection.cursor()) as cursor:
                cursor.execute(_IDENTITY[db.family])
                found = cursor.fetchone()
                identity = next(iter(found.values() if isinstance(found, Mapping) else found))
                if identity != self._identity:  # also after a restart of the server
                    db.read(self._describe)
                if identity != self._identity:
                    raise StoreRejected(
                        f"transaction is connected to another database than the broker ({db.store_id}), so the task "
                        "cannot be committed with it; send the task after the commit instead"
                    )
                values = [tuple(row[name] for name in ROW_COLUMNS) for row in rows]
                if self._packet_bytes:
                    values = [fit_mysql_row(each, self._packet_bytes - len(self._insert)) for each in values]
                cursor.executemany(self._insert, values)
                for notification in notifications_of(rows) if db.family == POSTGRESQL else ():
                    cursor.execute("SELECT pg_notify(%s, %s)", notification)
        except Exception as exc:
            if isinstance(exc, sa_exc.SQLAlchemyError) or _driver_family(exc):
                raise db.error(exc) from exc
            raise

    def _describe(self, conn: sa.Connection) -> None:
        # With the schema, because the caller's connection may have another search path.
        default = conn.dialect.default_schema_name if self._db.family == POSTGRESQL else None
        table = sa.table(message.name, schema=self._db.schema or default)
        marks = ", ".join(["?" if self._db.family == SQLITE else "%s"] * len(ROW_COLUMNS))
        name = conn.dialect.identifier_preparer.format_table(table)
        self._insert = f"INSERT INTO {name} ({', '.join(ROW_COLUMNS)}) VALUES ({marks})"  # noqa: S608 - our own names
        self._packet_bytes = conn.info.get("packet_bytes")
        self._identity = conn.exec_driver_sql(_IDENTITY[self._db.family]).scalar()


def _driver_connection(transaction: Any, family: str) -> Any:
    """Return the DB-API connection behind a session or connection, which must be to this family of databases."""
    if hasattr(transaction, "run_sync") or inspect.iscoroutinefunction(getattr(transaction, "commit", None)):
        raise StoreRejected(
            f"transaction is an asynchronous {type(transaction).__name__}; with SQLAlchemy, write "
            "await session.run_sync(lambda s: task.apply_async(args, transaction=s))"
        )
    if hasattr(transaction, "get_bind"):  # a Session or scoped_session
        transaction = transaction.connection()
    found: str | None
    if isinstance(transaction, sa.Connection):
        if not transaction.in_transaction():
            transaction.begin()  # as a statement would; otherwise its commit() does nothing
        found, connection = family_of(transaction.dialect.name), transaction.connection
    else:
        found, connection = _driver_family(transaction), transaction
    if found is None or not hasattr(connection, "cursor"):
        raise StoreRejected(f"transaction is a {type(transaction).__name__}; {_ACCEPTED}")
    if found != family:
        raise StoreRejected(f"transaction is connected to {found}, but the broker's database is {family}")
    return connection


def _driver_family(value: object) -> str | None:
    """Return the family of the driver that defines the class of `value` or one of its bases."""
    packages = (each.__module__.partition(".")[0] for each in type(value).__mro__)
    return next((_DRIVERS[package] for package in packages if package in _DRIVERS), None)
