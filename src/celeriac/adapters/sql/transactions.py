"""Publishing on a connection of the caller, so that the messages are committed or rolled back with the caller's data.

The caller's transaction sends no notification. On PostgreSQL, one follows the commit on our own connection (`commits.py`).
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy import exc as sa_exc

from celeriac._core.model.message import Message
from celeriac._core.model.ports import TaskTransaction, Transactions
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.sql.atomic import AlchemyTransaction
from celeriac.adapters.sql.commits import CommitAnnouncer
from celeriac.adapters.sql.database import Database, Row, fit_mysql_row
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, SQLITE, family_of
from celeriac.adapters.sql.messages import NO_LANE, ROW_COLUMNS, decode_message, m, rows_of
from celeriac.adapters.sql.schema import DEAD, FAILED, message

_IDENTITY = {
    POSTGRESQL: "current_database() || ' ' || extract(epoch FROM pg_postmaster_start_time())",
    MYSQL: "concat_ws(' ', database(), @@hostname, @@port, @@datadir)",
    SQLITE: "(SELECT file FROM pragma_database_list WHERE name = 'main')",
}
"""Expressions that tell two databases apart, however they are reached. They cannot fail and so abort a transaction."""
_XID = "CASE WHEN NOT pg_is_in_recovery() THEN txid_current() END"
"""The id of the outermost transaction on PostgreSQL. On a standby, the function alone would fail."""
_DRIVERS = {"psycopg": POSTGRESQL, "psycopg2": POSTGRESQL, "pymysql": MYSQL, "MySQLdb": MYSQL, "sqlite3": SQLITE}
_PLAIN_CURSORS: dict[str, Callable[[Any, Any], Any]] = {
    "psycopg": lambda driver, connection: driver.ClientCursor(connection, row_factory=driver.rows.tuple_row),
    "psycopg2": lambda driver, connection: connection.cursor(cursor_factory=driver.extensions.cursor),
    "sqlite3": lambda driver, connection: driver.Cursor(connection),
}
"""Cursors with the usual rows and placeholders, whichever factories the caller has set on the connection."""
_SCHEMA_IN_SEARCH_PATH = sa.text(
    "SELECT nspname FROM pg_namespace JOIN pg_class c ON relnamespace = pg_namespace.oid WHERE c.oid = to_regclass(:name)"
)
_COLUMNS = (*ROW_COLUMNS, *NO_LANE)
_ACCEPTED = "pass a SQLAlchemy Session or Connection, or a DB-API connection such as psycopg's"


class SqlTransactions(Transactions):
    """Inserts messages on connections that the caller owns, after checking that they lead to the broker's database.

    Args:
        for_tasks: The same database, with the connections for the transactions of atomic tasks.
    """

    def __init__(self, db: Database, for_tasks: Database) -> None:
        self.database = db
        self._for_tasks = for_tasks
        self.announcer = CommitAnnouncer(db)
        """On PostgreSQL, it wakes the workers once the caller's transaction has committed."""
        xid = _XID if db.family == POSTGRESQL else "NULL"
        self._identify = f"SELECT {_IDENTITY[db.family]} AS identity, {xid} AS xid"
        # `_describe` sets the next four attributes when they are first needed. `_identity` is the value of `_IDENTITY`
        # in the broker's database, and `_packet_bytes` is MySQL's limit on the size of a statement.
        self._identity: object = None
        self._table = sa.table(message.name)
        self._insert = ""
        self._packet_bytes: int | None = None

    def publish_in(self, transaction: Any, messages: Sequence[Message]) -> None:
        """Store messages on a SQLAlchemy session or connection, or a DB-API connection. Never ends its transaction.

        Raises:
            StoreRejected: `transaction` is not a connection to the broker's database, or the database refuses a row.
            StoreUnavailable: The connection failed, or its transaction is aborted.
        """
        rows = [NO_LANE | row for row in rows_of(messages)]
        try:
            connection = connection_of(transaction)
            _check_family(connection, self.database.family)
            xid = self._insert_rows(connection, rows)
        except Exception as exc:
            if isinstance(exc, sa_exc.SQLAlchemyError) or _driver_of(exc):
                raise self.database.error(exc) from exc
            raise

        if xid is not None and self._may_announce():
            self.announcer.add(xid, rows)

    def _may_announce(self) -> bool:
        """Return whether a thread may use the database after a send has returned."""
        return True

    def find_unsettled(self, first_id: str, last_id: str, limit: int) -> Sequence[Message]:
        """Return the committed messages in a range of task ids that wait or are claimed, oldest first."""
        return self.database.read(_find_unsettled, first_id, last_id, limit)

    def task_transaction(self, outer: TaskTransaction | None = None) -> TaskTransaction:
        """Return the transaction of an atomic task, which has a connection of its own."""
        connection = None if outer is None else outer.connection
        return AlchemyTransaction(self.database, self.name_of, tasks=self._for_tasks, outer=connection)

    def _insert_rows(self, connection: Any, rows: Sequence[Row]) -> int | None:
        """Insert rows on the caller's connection. Return the id of its transaction on PostgreSQL, and else None."""
        if isinstance(connection, sa.engine.Connection):
            identity, xid = connection.exec_driver_sql(self._identify).one()
            self._check_identity(identity)
            connection.execute(self._table.insert(), self._fitted(rows))
            return cast("int | None", xid)

        with closing(_plain_cursor(connection)) as cursor:
            cursor.execute(self._identify)
            found = cursor.fetchone()
            identity, xid = found.values() if isinstance(found, Mapping) else found
            self._check_identity(identity)
            cursor.executemany(self._insert, [tuple(map(row.get, _COLUMNS)) for row in self._fitted(rows)])
        return cast("int | None", xid)

    def name_of(self, table: sa.Table) -> str:
        """Return the quoted name by which any connection to the database reaches one of the broker's tables."""
        if self._identity is None:
            self.database.read(self._describe)
        named = sa.table(table.name, schema=self._table.schema)
        return self.database.check_open().dialect.identifier_preparer.format_table(named)

    def _check_identity(self, identity: object) -> None:
        """Raise StoreRejected unless the caller's connection, which has this identity, leads to the broker's database.

        Call it before each insert, because its first call also prepares the table and the statement.
        """
        # The known identity is missing at first, and on PostgreSQL it changes when the server restarts.
        if identity != self._identity:
            self.database.read(self._describe)
        if identity != self._identity:
            raise StoreRejected(
                f"transaction is connected to another database than the broker ({self.database.store_id}), so the task "
                "cannot be committed with it; send the task after the commit instead"
            )

    def _fitted(self, rows: Sequence[Row]) -> Sequence[Row]:
        """On MySQL, return the rows in their shortest form. Raises StoreRejected if one is too large."""
        limit = self._packet_bytes
        return [fit_mysql_row(row, limit - len(self._insert)) for row in rows] if limit else rows

    def _describe(self, conn: sa.Connection) -> None:
        """Look up what an insert on a caller's connection needs: the table, the statement and the identity."""
        # With the schema, because the caller's connection may have another search path.
        schema = self.database.schema
        if not schema and self.database.family == POSTGRESQL:
            schema = conn.scalar(_SCHEMA_IN_SEARCH_PATH, {"name": message.name})
        table = sa.table(message.name, *map(sa.column, _COLUMNS), schema=schema)
        self._table = table
        marks = ", ".join(["?" if self.database.family == SQLITE else "%s"] * len(_COLUMNS))
        name = conn.dialect.identifier_preparer.format_table(table)
        self._insert = f"INSERT INTO {name} ({', '.join(_COLUMNS)}) VALUES ({marks})"  # noqa: S608 - our own names
        self._packet_bytes = conn.info.get("packet_bytes")
        self._identity = conn.exec_driver_sql(f"SELECT {_IDENTITY[self.database.family]}").scalar()


def _find_unsettled(conn: sa.Connection, first_id: str, last_id: str, limit: int) -> list[Message]:
    # The sums keep the server from reading a whole index of states or of ids, instead of the range of task ids.
    is_unsettled = (m.state + 0).not_in((DEAD, FAILED))
    query = sa.select(m.data).where(m.task_id.between(first_id, last_id), is_unsettled).order_by(m.id + 0)
    return [decode_message(data) for data in conn.scalars(query.limit(limit))]


def connection_of(transaction: Any) -> Any:
    """Return the SQLAlchemy or DB-API connection of a transaction. Raises StoreRejected if it has none."""
    if hasattr(transaction, "run_sync") or inspect.iscoroutinefunction(getattr(transaction, "commit", None)):
        raise StoreRejected(
            f"transaction is an asynchronous {type(transaction).__name__}; with SQLAlchemy, write "
            "await task.aapply_async(args, transaction=session), or send inside session.run_sync()"
        )
    if hasattr(transaction, "get_bind"):  # a Session or scoped_session
        transaction = transaction.connection()
    if isinstance(transaction, sa.engine.Connection) or (_driver_of(transaction) and hasattr(transaction, "cursor")):
        return transaction
    raise StoreRejected(f"transaction is a {type(transaction).__name__}; {_ACCEPTED}")


def _check_family(connection: Any, family: str) -> None:
    is_alchemy = isinstance(connection, sa.engine.Connection)
    found = family_of(connection.dialect.name) if is_alchemy else _DRIVERS[_driver_of(connection)]
    if found != family:
        raise StoreRejected(f"transaction is connected to {found}, but the broker's database is {family}")


def _plain_cursor(connection: Any) -> Any:
    driver = _driver_of(connection)
    return _PLAIN_CURSORS[driver](sys.modules[driver], connection) if driver in _PLAIN_CURSORS else connection.cursor()


def _driver_of(value: object) -> str:
    """Return the package of the driver that defines the class of `value` or one of its bases, or an empty string."""
    packages = (each.__module__.partition(".")[0] for each in type(value).__mro__)
    return next((package for package in packages if package in _DRIVERS), "")
