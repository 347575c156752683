"""The connections to one SQL database, and the transactions that run on them."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal, TypeVar

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy import exc as sa_exc
from sqlalchemy.dialects import postgresql

from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.options import parse_seconds_option
from celeriac.adapters.sql import dialects
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL
from celeriac.model.shield import shielded
from celeriac.runtime.fork import after_fork_each

T = TypeVar("T")
Row = dict[str, Any]

BATCH_ROWS = 1000
"""The most rows that one statement looks up or cleans up. Oracle accepts no longer list."""
ENGINE_OPTIONS = ("connect_args", "echo", "max_overflow", "pool_recycle", "pool_size", "pool_timeout", "poolclass")
"""Arguments of `sqlalchemy.create_engine` that are also accepted outside ``engine_options``, as in Celery."""
_ATTEMPTS_MAX = 10
_CONFLICT_PAUSE_S = 0.005
_PING_AFTER_S = 2.0
"""A connection that was idle for longer is tested before use, because the server may have closed it."""
_PREPARE_AFTER_RUNS = 5
_LARGE_BYTES = 1 << 18


class Database:
    """A pool of connections. Thread-safe; a forked child opens its own connections.

    `read`, `execute` and `write` call a function with a connection and raise only store errors. They call it again after
    a deadlock or a duplicate key, so it must have no effects outside the database.

    Args:
        url: A SQLAlchemy URL, optionally after ``db+``, ``sqla+`` or ``sqlalchemy+``.
        options: ``connect_timeout_s``, ``base_dir``, ``schema`` (also accepted in the URL), ``engine_options`` for
            `sqlalchemy.create_engine`, and ``engine_callback``, which is called with each new engine. ``join_caller``
            is called before each write, and may return a context manager with the connection to use for it.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.family, parsed = dialects.parse_database_url(url, options.get("base_dir", ""))
        self.schema: str | None = options.get("schema") or parsed.normalized_query.get("schema", (None,))[0]
        self.url = parsed.difference_update_query(["schema"])
        self.store_id = dialects.store_id(self.family, self.url, self.schema)
        self.is_shared = not dialects.is_in_memory(self.family, self.url)
        self._where = f"the database {self.store_id.partition('#')[0]}"
        self._options = options
        self._timeout_s = parse_seconds_option(options, ("connect_timeout_s",), 4.0)
        self._engine: sa.Engine | None = None
        self._opening = threading.Lock()
        self._inherited: list[object] = []
        _databases.add(self)

    def check_open(self) -> sa.Engine:
        """Return the engine. Raises StoreUnavailable unless the database is open."""
        engine = self._engine
        if engine is None:
            raise StoreUnavailable(f"{self._where} is closed; call open() first")
        return engine

    @shielded
    def open(self, prepare: Callable[[], object]) -> None:
        """Create the pool and call `prepare`, which checks the tables. Idempotent."""
        with self._opening:
            if self._engine is None:
                self._engine = self._create_engine()
                try:
                    prepare()
                except BaseException:
                    self.close()
                    raise

    def close(self) -> None:
        """Close all connections; one that is in use is closed after its transaction. Idempotent."""
        engine, self._engine = self._engine, None
        if engine is not None:
            engine.pool.dispose()

    def reset_after_fork(self) -> None:
        """Start an empty pool. The parent's connections stay referenced, so that no finalizer closes them."""
        self._opening = threading.Lock()
        if self._engine is not None:
            self._inherited.append(self._engine.pool)
            self._engine.dispose(close=False)

    def _create_engine(self) -> sa.Engine:
        given = dict(self._options.get("engine_options") or {})
        given |= {name: self._options[name] for name in ENGINE_OPTIONS if name in self._options}
        # Idle connections are always tested, and the isolation level is part of the adapter's guarantees.
        given |= {"pool_pre_ping": False, "isolation_level": "READ COMMITTED"}
        if self.family in dialects.BEGIN:
            # A single statement then takes one round trip, not three.
            given |= {"isolation_level": "AUTOCOMMIT", "skip_autocommit_rollback": True}
        if not self.is_shared:
            given |= {"poolclass": sa.QueuePool, "pool_size": 1, "max_overflow": 0, "pool_recycle": -1}
        if self.schema:
            given["execution_options"] = {"schema_translate_map": {None: self.schema}}
        may_prepare = "prepare_threshold" not in given.get("connect_args", {})
        try:
            given["connect_args"] = dialects.connect_arguments(self.url, self._timeout_s) | given.get(
                "connect_args", {}
            )
            engine = sa.create_engine(self.url, **{"hide_parameters": True, **given})
        except ImportError as exc:
            raise StoreMisconfigured(f"{self._where} needs a driver ({exc}); {dialects.INSTALL[self.family]}") from exc
        except (TypeError, ValueError, sa_exc.ArgumentError) as exc:
            raise StoreMisconfigured(f"{self._where}: {exc}; check the URL and the engine options") from exc
        if engine.dialect.is_async:
            raise StoreMisconfigured(f"{self._where}: {engine.driver} is an asyncio driver; leave it out of the URL")
        if self.family == MYSQL:
            event.listen(engine, "connect", _prepare_mysql_session)
            event.listen(engine, "before_cursor_execute", _fit_mysql_packet, retval=True)
        if engine.driver == "psycopg" and may_prepare:
            event.listen(engine, "connect", _prepare_statements_if_direct)
        if self._options.get("engine_callback"):
            self._options["engine_callback"](engine)
        return engine

    # ---------------------------------------------------------------- transactions

    def read(self, body: Callable[..., T], *args: Any) -> T:
        """Return ``body(connection, *args)``, without a transaction. It is repeated if the connection is lost."""
        return self._run(body, args, "read")

    def execute(self, body: Callable[..., T], *args: Any) -> T:
        """Return ``body(connection, *args)``, which writes with a single statement and so needs no transaction."""
        return self._run(body, args, "execute")

    def write(self, body: Callable[..., T], *args: Any) -> T:
        """Return ``body(connection, *args)`` after committing it as one transaction."""
        return self._run(body, args, "write")

    @shielded
    def _run(self, body: Callable[..., T], args: Sequence[Any], mode: Literal["read", "execute", "write"]) -> T:
        join = self._options.get("join_caller")
        if join is not None and mode != "read" and (joined := join()) is not None:
            try:
                with joined as conn:
                    return body(conn, *args)
            except (sa_exc.SQLAlchemyError, ValueError) as exc:
                raise self.error(exc) from exc
        attempt = 0
        while True:
            attempt += 1
            engine, maybe_done = self.check_open(), False
            try:
                with engine.connect() as conn:
                    try:
                        _ping_if_idle(conn)
                        maybe_done = mode == "execute"
                        if mode == "write" and self.family in dialects.BEGIN:
                            conn.exec_driver_sql(dialects.BEGIN[self.family])
                        result = body(conn, *args)
                        maybe_done = mode != "read"
                        if self.family not in dialects.BEGIN:
                            conn.commit()
                        elif mode == "write":
                            conn.exec_driver_sql("COMMIT")
                        return result
                    except BaseException:
                        if mode == "write":
                            _roll_back(conn)
                        raise
                    finally:
                        if self._engine is not engine:
                            conn.invalidate()
            except (sa_exc.SQLAlchemyError, ValueError) as exc:
                is_lost = getattr(exc, "connection_invalidated", False)
                if is_lost and attempt == 1 and not maybe_done:
                    continue
                if attempt == 1 and dialects.is_outdated_statement(exc):
                    engine.pool.dispose()
                    continue
                if not dialects.is_conflict(exc) or attempt == _ATTEMPTS_MAX:
                    raise self.error(exc, maybe_done and is_lost) from exc
            time.sleep(random.uniform(0, _CONFLICT_PAUSE_S * attempt))

    def error(self, exc: Exception, maybe_done: bool = False) -> Exception:
        """Return the store error for an error of SQLAlchemy or the driver."""
        error = dialects.translate(exc, self._where)
        if isinstance(error, StoreUnavailable):
            error.maybe_done = maybe_done
        return error

    # ---------------------------------------------------------------- statements

    def among(self, column: sa.Column[Any], name: str) -> sa.ColumnElement[bool]:
        """Return the condition that `column` is in the list that is passed as the parameter `name`."""
        if self.family == POSTGRESQL:  # one array, so that the text of the statement is always the same
            return column == sa.any_(sa.bindparam(name, type_=postgresql.ARRAY(_array_item(column))))
        return column.in_(sa.bindparam(name, expanding=True))


_databases = after_fork_each(Database.reset_after_fork)


class BulkInsert:
    """An INSERT of any number of rows. On PostgreSQL it is one statement, which also sends notifications.

    Args:
        columns: The names of the values in each row.
        finish: On PostgreSQL, adds clauses to the statement.
    """

    def __init__(
        self,
        family: str,
        table: sa.Table,
        columns: Sequence[str],
        finish: Callable[[postgresql.Insert], postgresql.Insert] = lambda statement: statement,
    ) -> None:
        self._columns = columns
        self._one: sa.Executable = table.insert().inline()
        self._many: sa.Executable | None = None
        if family == POSTGRESQL:
            types = {name: _array_item(table.c[name]) for name in columns}
            arrays = [sa.bindparam(f"{name}_", type_=postgresql.ARRAY(kind)) for name, kind in types.items()]
            source = sa.func.unnest(*arrays).table_valued(*columns).render_derived()
            values = {name: column_parameter(table.c[name]) for name in columns}
            insert = postgresql.insert(table).inline()
            self._one = _NOTIFY_ONE.add_cte(finish(insert.values(values)).cte())
            self._many = _NOTIFY.add_cte(finish(insert.from_select(columns, sa.select(source))).cte())

    def __call__(
        self, conn: sa.Connection, rows: Sequence[Row], notifications: Sequence[tuple[str, str]], **parameters: Any
    ) -> None:
        """Insert the rows. `notifications` are as for `notify`, and `parameters` are for the added clauses."""
        if self._many is None:
            conn.execute(self._one, rows)
        elif len(rows) == len(notifications) == 1:  # arrays would cost more than the row
            values = {f"{name}_": rows[0][name] for name in self._columns}
            channel, payload = notifications[0]
            conn.execute(self._one, values | {"channel": channel, "payload": payload} | parameters)
        else:
            values = {f"{name}_": [row[name] for row in rows] for name in self._columns}
            conn.execute(self._many, values | _lists(notifications) | parameters)


def column_parameter(column: sa.Column[Any]) -> sa.BindParameter[Any]:
    """Return the parameter for a value of a column. Its name is the column's with an underscore."""
    return sa.bindparam(f"{column.name}_", type_=_array_item(column))


_NOTIFY_ONE = sa.select(
    sa.func.pg_notify(sa.bindparam("channel", type_=sa.Text), sa.bindparam("payload", type_=sa.Text))
)
_NOTIFY = sa.select(
    sa.func.pg_notify(
        sa.func.unnest(sa.bindparam("channels", type_=postgresql.ARRAY(sa.Text))),
        sa.func.unnest(sa.bindparam("payloads", type_=postgresql.ARRAY(sa.Text))),
    )
)


def notify(conn: sa.Connection, notifications: Sequence[tuple[str, str]]) -> None:
    """Send (channel, payload) pairs to the listeners when the transaction commits. Only PostgreSQL has listeners."""
    if notifications and conn.dialect.name == POSTGRESQL:
        conn.execute(_NOTIFY, _lists(notifications))


def batches(items: Sequence[T]) -> Iterator[list[T]]:
    """Split `items` into lists of at most `BATCH_ROWS`."""
    return (list(items[start : start + BATCH_ROWS]) for start in range(0, len(items), BATCH_ROWS))


def delete_some(conn: sa.Connection, key: sa.Column[Any], *conditions: sa.ColumnElement[bool]) -> int:
    """Delete up to `BATCH_ROWS` rows of the table of `key` that meet the conditions, and return their number."""
    keys = conn.scalars(sa.select(key).where(*conditions).limit(BATCH_ROWS)).all()
    return conn.execute(sa.delete(key.table).where(key.in_(keys), *conditions)).rowcount if keys else 0


def put(conn: sa.Connection, key: sa.Column[Any], value: Any, **values: Any) -> None:
    """Update the row whose `key` is `value`, or insert it. If two inserts race, one transaction is repeated."""
    if not conn.execute(sa.update(key.table).where(key == value).values(values)).rowcount:
        conn.execute(sa.insert(key.table).values({key.name: value, **values}))


def _lists(notifications: Sequence[tuple[str, str]]) -> Row:
    return {"channels": [each[0] for each in notifications], "payloads": [each[1] for each in notifications]}


def _array_item(column: sa.Column[Any]) -> Any:
    """Return a column's type without its length, because a cast would silently truncate to it."""
    return sa.Text() if isinstance(column.type, sa.String) else column.type


def _ping_if_idle(conn: sa.Connection) -> None:
    now = time.monotonic()
    used_at, conn.info["used_at"] = conn.info.get("used_at", now), now
    if now - conn.info.get("planned_at", now) > _PING_AFTER_S:
        # A plan that was made for an empty queue is slow on a long one. This statement also serves as the ping.
        conn.info["planned_at"] = now
        conn.exec_driver_sql("DISCARD PLANS")
    elif now - used_at > _PING_AFTER_S:
        conn.execute(sa.select(1))


def is_direct(connection: Any) -> bool:
    """Return whether a psycopg connection leads to the server itself. A pooler reports a process id of its own."""
    return bool(connection.execute("SELECT pg_backend_pid()").fetchone()[0] == connection.info.backend_pid)


def _prepare_statements_if_direct(connection: Any, record: Any) -> None:
    """Let psycopg prepare repeated statements, because planning them takes the server longer than running them."""
    if is_direct(connection):
        connection.prepare_threshold = _PREPARE_AFTER_RUNS
        record.info["planned_at"] = time.monotonic()


def _roll_back(conn: sa.Connection) -> None:
    if not conn.invalidated:
        try:
            conn.exec_driver_sql("ROLLBACK")
        except sa_exc.SQLAlchemyError:
            conn.invalidate()


def _prepare_mysql_session(connection: Any, record: Any) -> None:
    cursor = connection.cursor()
    # The default level locks the gaps between rows, which makes consumers and producers deadlock.
    cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    # Otherwise a value that is too long may be cut off without an error.
    cursor.execute("SET SESSION sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'STRICT_ALL_TABLES')")
    cursor.execute("SELECT @@max_allowed_packet, @@version")
    record.info["packet_bytes"], version = cursor.fetchone()
    if "MariaDB" in version:
        cursor.execute(f"SET SESSION idle_transaction_timeout = {dialects.STALL_S}")
    cursor.close()


def _fit_mysql_packet(
    conn: sa.Connection, _cursor: Any, statement: str, parameters: Any, *rest: Any
) -> tuple[str, Any]:
    """Refuse a row that exceeds ``max_allowed_packet``. The server would disconnect, which looks like an outage."""
    limit, is_many = conn.info.get("packet_bytes"), rest[1]
    if limit is None:
        return statement, parameters
    rows = [fit_mysql_row(row, limit - len(statement)) for row in (parameters if is_many else [parameters])]
    return statement, rows if is_many else rows[0]


def fit_mysql_row(row: Any, limit: int) -> Any:
    """Return a row's parameters in their shortest form. Raises StoreRejected if they need more than `limit` bytes."""
    values = list(row.values() if isinstance(row, dict) else row)
    size = 0
    for index, value in enumerate(values):
        # Drivers may send bytes as hexadecimal digits, but text only with escapes.
        if isinstance(value, bytes) and len(value) > _LARGE_BYTES and value.isascii():
            values[index] = value.decode("ascii")
            size += len(value) + sum(map(value.count, b"\0\n\r\x1a\\'\""))
        else:
            size += 2 * len(value) + 16 if isinstance(value, (bytes, str)) else 32
    if size > limit:
        raise StoreRejected(
            f"a row needs {size} bytes in a statement, more than the server accepts; store less, or raise the server's "
            "max_allowed_packet"
        )
    return dict(zip(row, values, strict=True)) if isinstance(row, dict) else tuple(values)
