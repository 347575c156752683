"""The connections to one SQL database, and the transactions that run on them.

A database call is one use of `Database.read`, `execute` or `write`, which tries to run a transaction body once or
several times.

Each call has a timeout, which limits how long the server may be silent. The watchdog shuts down the socket of a call
that reaches it (`deadlines.py`). Such a call is said to have expired.
"""

from __future__ import annotations

import inspect
import math
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeVar, cast
from urllib.parse import unquote

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy import exc as sa_exc
from sqlalchemy.engine.default import DefaultDialect

from celeriac._core.model.advice.extras import install_command, pip_command
from celeriac._core.model.runs.shield import shielded
from celeriac._core.runtime.background import run_within
from celeriac._core.system.files import create_database_file
from celeriac._core.system.fork import after_fork_each
from celeriac._core.system.sockets import wait_readable
from celeriac.adapters.base.errors import MissingDriver, StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.green import is_green
from celeriac.adapters.base.options import DEFAULT_CONNECT_TIMEOUT_S, load_credential_provider, parse_seconds_option
from celeriac.adapters.base.server_order import close_unused
from celeriac.adapters.sql import dialects, hosts
from celeriac.adapters.sql.deadlines import Timeout, WatchedCall, current_call, socket_of
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, SQLITE
from celeriac.adapters.sql.pool import SqlPool, shared_pool
from celeriac.adapters.sql.poolers import greeter
from celeriac.adapters.sql.stalls import CommitsStalled, await_stalled_commits, limit_mysql_lock_waits, may_write
from celeriac.adapters.sql.statements import SqlAttempt, array_parameter, use_pipelines
from celeriac.adapters.sql.tls import LIBPQ_DRIVERS, DatabaseTls

if TYPE_CHECKING:
    from celeriac.adapters.sql.pipeline import RoundTrip

T = TypeVar("T")
Row = dict[str, Any]

DEFAULT_SCHEMA = "celeriac"
"""Where our tables are on PostgreSQL. Migration tools drop unknown tables from the application's schema."""
BATCH_ROWS = 1000
"""The most rows that one statement looks up or cleans up. Oracle accepts no longer list."""
CLEAN_EACH_S = 60.0
_IDLE_CLEAN_EACH_S = 600.0
ENGINE_OPTIONS = ("connect_args", "echo", "max_overflow", "pool_recycle", "pool_size", "pool_timeout", "poolclass")
"""Arguments of `sqlalchemy.create_engine` that are also accepted outside ``engine_options``, as in Celery."""
_CONNECTION_OPTIONS = ("database_engine_callback", "engine_setup", "credential_provider", "ssl")
"""The beginnings of the names of the other options that affect a connection."""
_RECYCLE_S = 3600
"""As in the default of ``database_engine_options``, so that a broker and a backend can share their connections."""
_ATTEMPTS_MAX = 10
_CONFLICT_PAUSE_S = 0.005
_GREEN_CONNECT_S = 30
"""For how long an attempt to connect may go on in a green process, where other greenlets can hold it up."""
_PING_AFTER_S = 2.0
"""A connection that was idle for longer is tested before use, because the server may have closed it."""
_PING = sa.select(sa.literal_column("1", sa.Integer))
_LARGE_BYTES = 1 << 18
"""On MySQL, a longer value of ASCII bytes is sent as text. See `fit_mysql_row`."""
_SKIPS_ROLLBACK = "skip_autocommit_rollback" in inspect.signature(DefaultDialect.__init__).parameters
"""Whether SQLAlchemy is 2.0.43 or later. Earlier releases roll back each connection that returns to the pool."""


_Mode = Literal["read", "execute", "write"]


class OpenCall(NamedTuple):
    """The first attempt of a call, as `Database.begin` has prepared it."""

    pool: SqlPool
    generation: int
    """That of the pool when the connection was taken."""
    attempt: SqlAttempt
    round_trip: RoundTrip
    body: Callable[..., object]
    args: Sequence[Any]
    began_at: float


class _Call(WatchedCall):
    """A call with its timeouts for connecting and for its own statements, and the progress of its current attempt."""

    __slots__ = ("attempts", "begun", "connecting_s", "has_started", "is_committing", "is_lost", "running_s")

    def __init__(self, running_s: float, connecting_s: float, begun: OpenCall | None) -> None:
        super().__init__(connecting_s)
        self.begun = begun
        """Takes the place of the first attempt."""
        if begun is not None:
            self.seen_at = begun.began_at
        self.running_s = running_s
        self.connecting_s = connecting_s
        self.attempts = 0
        self.has_started = False
        """Whether the connection is ready, so that the call's own statements run."""
        self.is_committing = False
        """Whether the call may have taken effect if the connection is lost now."""
        self.is_lost = False

    def has_timed_out(self, exc: Exception) -> bool:
        """Return whether the attempt ended with `exc` because its own statements took too long."""
        return self.has_started and (self.is_expired or dialects.is_lock_timeout(exc))


class Database:
    """Access to a database. Thread-safe; a forked child opens its own connections.

    `read`, `execute` and `write` call a function with a connection and raise only store errors. They call it again
    after a deadlock or a duplicate key, so it must have no effects outside the database. Their `timeout` starts at
    ``connect_timeout_s`` and grows by default; callers that do not repeat a call pass `fixed_timeout`.

    Args:
        url: A SQLAlchemy URL, optionally after ``db+``, ``sqla+`` or ``sqlalchemy+``.
        options: ``connect_timeout_s``, ``base_dir``, ``credential_provider``, ``schema`` (also accepted in the URL),
            the TLS options, ``engine_options`` for `sqlalchemy.create_engine`, and ``database_engine_callback``, which
            is called with each new engine. ``engine_setup`` is an adapter's own callback, and is called first.
            ``join_caller`` is called with this object and whether the next body only reads. It returns None, or a
            function that takes the body and its arguments and runs it in a transaction of the caller. With
            ``for_tasks``, the connections are for the transactions of atomic tasks, and keep the server's defaults.
            With ``has_own_schema`` off, `DEFAULT_SCHEMA` does not apply.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.family, parsed = dialects.parse_database_url(url, options.get("base_dir", ""))
        self._named_driver = url.partition("://")[0].rpartition("+")[2].lower()
        """The last word of the scheme, which is the driver if the URL names one."""
        self.named_schema = _named_schema(parsed, options)
        """The schema that the user has chosen for all tables, including Celery's."""
        has_own_schema = self.family == POSTGRESQL and options.get("has_own_schema", True)
        self.schema = self.named_schema or (DEFAULT_SCHEMA if has_own_schema else None)
        """The schema of Celeriac's own tables, or None for that of the connection."""

        self._tls = DatabaseTls(parsed.difference_update_query(["schema"]), options)
        self.url = self._tls.url
        self.store_id = dialects.store_id(self.family, self.url, self.named_schema)
        self.is_shared = not dialects.is_in_memory(self.family, self.url)
        """Whether other processes can reach the database, which is true of all but SQLite in memory."""
        self.description = f"the database {unquote(self.store_id.partition('#')[0])}"
        """Names the database in error messages."""

        self._options = options
        self._timeout_s = parse_seconds_option(options, ("connect_timeout_s",), DEFAULT_CONNECT_TIMEOUT_S)
        self.fixed_timeout = Timeout(self._timeout_s)
        self._growing_timeout = Timeout(self._timeout_s, dialects.STALL_S)
        self._grown_s: dict[object, float] = {}
        """By the code of a function whose last call timed out, the timeout of its next call."""

        self._pool: SqlPool | None = None
        self._opening = threading.Lock()
        _databases.add(self)

    @property
    def pool(self) -> SqlPool:
        """The connections. Raises StoreUnavailable unless the database is open."""
        pool = self._pool
        if pool is None:
            raise StoreUnavailable(f"{self.description} is closed; call open() first")
        return pool

    @property
    def has_pipelines(self) -> bool:
        """Whether the database is open, with a driver whose connections can have a pipeline."""
        pool = self._pool
        return pool is not None and pool.engine.driver == "psycopg"

    def check_open(self) -> sa.Engine:
        """Return the engine. Raises StoreUnavailable unless the database is open."""
        return self.pool.engine

    @shielded
    def open(self, prepare: Callable[[], object]) -> None:
        """Find or create the pool and call `prepare`, which checks the tables. Idempotent."""
        with self._opening:
            if self._pool is None:
                # The `Database` objects of a process share a pool if they agree in all that affects a connection. A
                # database in memory is never shared, so the id of this object replaces its URL.
                given = {name: value for name, value in self._options.items() if name.startswith(_CONNECTION_OPTIONS)}
                given = {name: value for name, value in given.items() if value is not None} | self._engine_options()
                url = self.url.render_as_string(hide_password=False) if self.is_shared else id(self)
                key = (url, self._timeout_s, hash(self._tls.options), sorted(given.items()))
                self._pool = shared_pool(key, self, self._create_engine)
                try:
                    prepare()
                except BaseException:
                    self.close()
                    raise

    def close(self) -> None:
        """Give up the pool, whose last user closes the connections. Idempotent."""
        pool = self._pool
        self._pool = None
        if pool is not None:
            pool.leave(self)

    def reset_after_fork(self) -> None:
        """Replace the lock, which a thread of the parent may hold."""
        self._opening = threading.Lock()

    def _engine_options(self) -> dict[str, Any]:
        given: dict[str, Any] = {"pool_recycle": _RECYCLE_S, **(self._options.get("engine_options") or {})}
        given |= {name: self._options[name] for name in ENGINE_OPTIONS if name in self._options}

        if self._options.get("for_tasks"):
            if given.get("isolation_level") == "AUTOCOMMIT":
                del given["isolation_level"]
            # A size of 0 is no limit: each running task has a connection.
            return given | {"pool_pre_ping": True} | ({} if "poolclass" in given else {"pool_size": 0})

        # Idle connections are always tested, and the isolation level is part of the adapter's guarantees.
        given |= {"pool_pre_ping": False, "isolation_level": "READ COMMITTED"}
        if self.family in dialects.BEGIN:
            # A single statement then takes one round trip, not three.
            given["isolation_level"] = "AUTOCOMMIT"
            if _SKIPS_ROLLBACK:
                given["skip_autocommit_rollback"] = True

        if not self.is_shared:
            given |= {"poolclass": sa.pool.QueuePool, "pool_size": 1, "max_overflow": 0, "pool_recycle": -1}
        if "poolclass" not in given:
            # SQLAlchemy 1.4 has no pool for SQLite by default.
            given = {"poolclass": sa.pool.QueuePool, "pool_timeout": self._timeout_s, **given}
            given.setdefault("pool_use_lifo", True)  # a connection that is used again and again needs no test

        if self.schema:
            execution: Any = given.get("execution_options") or {}
            schemas = {**(execution.get("schema_translate_map") or {}), None: self.schema}
            given["execution_options"] = {**execution, "schema_translate_map": schemas}
        return given

    def _create_engine(self) -> sa.Engine:
        given = self._engine_options()
        # The adapter's own connections are tuned for its statements. Those of atomic tasks run the user's code.
        is_own = not self._options.get("for_tasks")
        defaults = dialects.connect_arguments(self.url, self._timeout_s)
        may_prepare = _preparation_test(given.get("connect_args", {}))
        if not is_own:
            defaults.pop("read_timeout", None)  # a task's statements may take as long as its time limit allows

        try:
            if self.url.get_dialect().is_async:
                raise StoreMisconfigured(f"{self.url.drivername} is an unknown asyncio driver; leave it out of the URL")
            given["connect_args"] = defaults | given.get("connect_args", {})
            if is_own and self.url.get_driver_name() == "psycopg":
                # psycopg would keep a plan that was made for an empty table. Only the pipeline prepares statements.
                given["connect_args"]["prepare_threshold"] = None
            engine = sa.create_engine(self.url, **{"hide_parameters": True, **given, "future": True})
        except ImportError as exc:
            raise _driver_error(self.family, self._named_driver, f"{self.description} needs a driver ({exc})") from exc
        except (TypeError, ValueError, sa_exc.ArgumentError) as exc:
            raise StoreMisconfigured(f"{self.description}: {exc}; check the URL and the engine options") from exc

        if self.family == SQLITE and self.is_shared and self.url.database and "uri" not in self.url.query:
            create_database_file(self.url.database)
        if self._options.get("engine_setup"):
            self._options["engine_setup"](engine)
        self._tls.install(engine)

        if self.family == MYSQL and is_own:
            event.listen(engine, "connect", _prepare_mysql_session)
            event.listen(engine, "before_cursor_execute", _fit_mysql_packet, retval=True)
        if engine.driver == "psycopg" and is_own:
            use_pipelines(engine, may_prepare)

        if self._options.get("database_engine_callback"):
            self._options["database_engine_callback"](engine)
        if self.family != SQLITE:  # after the callback, whose handlers may change the arguments
            credentials = load_credential_provider(self._options.get("credential_provider"))
            # A task's own statements stay on the driver's function, which a tracing library may have wrapped.
            open_driver = _driver_opener(engine) if is_own else engine.dialect.connect
            event.listen(engine, "do_connect", partial(_connect, open_driver, credentials, self._timeout_s))
            event.listen(engine, "connect", _watch_new_connection, insert=True)
        return engine

    # ---------------------------------------------------------------- transactions

    def read(self, body: Callable[..., T], *args: Any, timeout: Timeout | None = None) -> T:
        """Return ``body(connection, *args)``, without a transaction. It is repeated if the connection is lost."""
        return self._run(body, args, "read", timeout or self._growing_timeout)

    def execute(self, body: Callable[..., T], *args: Any, timeout: Timeout | None = None) -> T:
        """Return ``body(connection, *args)``, which writes with a single statement and so needs no transaction."""
        return self._run(body, args, "execute", timeout or self._growing_timeout)

    def write(self, body: Callable[..., T], *args: Any, timeout: Timeout | None = None) -> T:
        """Return ``body(connection, *args)`` after committing it as one transaction."""
        return self._run(body, args, "write", timeout or self._growing_timeout)

    def begin(self, body: Callable[..., object], *args: Any) -> OpenCall | None:
        """Prepare `execute` on the kept connection, and send nothing yet. Return None if a step may block or raise.

        The body must suit `SqlAttempt.queue`. The caller passes the call to `finish`. An event loop first advances the
        round trip, and if that ends, passes the connection to `SqlPool.keep` instead.
        """
        pool = self._pool
        if pool is None or not self.has_pipelines or "join_caller" in self._options or pool.has_timed_out():
            return None
        generation = pool.generation
        conn = pool.take_kept()
        if conn is None:
            return None

        now = time.monotonic()
        attempt = SqlAttempt(conn, self.family, is_write=True, may_pipeline=True)
        pipeline = attempt.pipeline
        if pipeline is not None and not pipeline.is_in_transaction and may_write(conn) and not _may_be_dead(conn, now):
            conn.info["used_at"] = now
            with suppress(sa_exc.SQLAlchemyError, ValueError):  # `execute` meets the same error
                return OpenCall(pool, generation, attempt, attempt.queue(body, args), body, args, now)
        pool.put_back(conn)
        return None

    def finish(self, begun: OpenCall, timeout: Timeout) -> None:
        """Continue a call of `begin` as `execute` would, wherever its round trip is."""
        self._run(begun.body, begun.args, "execute", timeout, begun)

    @shielded
    def _run(
        self, body: Callable[..., T], args: Sequence[Any], mode: _Mode, timeout: Timeout, begun: OpenCall | None = None
    ) -> T:
        # With ``django://``, the body may have to run in the caller's own transaction. It then has no timeout and is
        # not repeated.
        join = self._options.get("join_caller")
        run_joined = None if join is None else join(self, mode == "read")
        if run_joined is not None:
            try:
                return cast("T", run_joined(body, args))
            except (sa_exc.SQLAlchemyError, ValueError) as exc:
                raise self.error(exc) from exc

        pool = self.pool if begun is None else begun.pool
        # A timeout that may grow is remembered for each body, and doubles whenever that body times out.
        code = getattr(body, "__code__", type(body))
        may_grow = timeout.max_s > timeout.first_s
        running_s = self._grown_s.get(code, timeout.first_s) if may_grow else timeout.first_s
        call = _Call(running_s, connecting_s=min(timeout.first_s, self._timeout_s), begun=begun)

        with pool.watching(call):
            while True:
                call.attempts += 1
                try:
                    result = self._attempt(pool, call, body, args, mode)
                except (sa_exc.SQLAlchemyError, ValueError, OSError) as exc:
                    # On Windows, the wait for a socket that the watchdog has shut down raises OSError.
                    is_unrelated = isinstance(exc, OSError) and not (call.is_expired or isinstance(exc, TimeoutError))
                    if is_unrelated:
                        raise
                    if call.has_timed_out(exc):
                        self._grown_s[code] = min(2 * running_s, max(timeout))
                        pool.note_timeout()
                    pause_s = self._prepare_repeat(pool, call, exc)
                else:
                    self._grown_s.pop(code, None)
                    pool.watchdog.has_answered = True
                    return result
                time.sleep(pause_s)

    def _prepare_repeat(self, pool: SqlPool, call: _Call, exc: Exception) -> float:
        """Return the seconds to pause before a failed call is repeated. Raises its store error if it must not be.

        Only two kinds of failure are repeated:

        - The connection was lost or has to be replaced. The first attempt is then repeated at once, unless it may have
          committed, or its own statements have timed out.
        - The transaction has lost a race. It is repeated after a random pause, for up to `_ATTEMPTS_MAX` attempts.
        """
        is_lost = call.is_expired or call.is_lost
        maybe_done = is_lost and call.is_committing
        if is_lost or dialects.needs_new_connection(exc):
            pool.discard()
            may_repeat_at_once = call.attempts == 1 and not maybe_done and not call.has_timed_out(exc)
            if may_repeat_at_once:
                return 0.0

        if isinstance(exc, CommitsStalled):
            raise self.error(exc) from exc
        if call.is_expired or isinstance(exc, (TimeoutError, sa_exc.TimeoutError)):
            raise self.error(TimeoutError(call.limit_s), maybe_done) from exc
        if not dialects.is_conflict(exc) or call.attempts == _ATTEMPTS_MAX:
            raise self.error(exc, maybe_done) from exc
        return random.uniform(0, _CONFLICT_PAUSE_S * call.attempts)

    def _attempt(self, pool: SqlPool, call: _Call, body: Callable[..., T], args: Sequence[Any], mode: _Mode) -> T:
        """Run the body once. The flags of `call` record its progress, by which `_prepare_repeat` judges an error."""
        call.is_expired = False
        call.is_lost = False
        call.has_started = False
        call.is_committing = False
        call.limit_s = call.connecting_s

        # After a recent timeout, a table may be locked. Every call then runs in a transaction, because only that has a
        # lock timeout, without which each repeat would leave a session waiting on the server. The pipeline is not used
        # either, because it sends the COMMIT ahead, which would leave the outcome of each timeout in doubt.
        may_be_locked = self.family == POSTGRESQL and pool.has_timed_out()
        in_transaction = mode == "write" or may_be_locked

        # The generation changes when the pool gives up all its connections. This one is then closed after the attempt.
        begun = call.begun if call.attempts == 1 else None
        if begun is None:
            generation = pool.generation
            conn = pool.connect(call)
            attempt = SqlAttempt(conn, self.family, is_write=mode != "read", may_pipeline=not may_be_locked)
        else:
            generation = begun.generation
            attempt = begun.attempt
            conn = attempt.conn

        host = conn.info.get("host")
        try:
            call.socket = conn.info.get("socket")
            if begun is None:
                _ping_if_idle(conn, call)
            call.limit_s = call.running_s
            call.has_started = True
            if begun is not None:
                begun.round_trip.finish()
                return cast("T", None)

            if mode != "read":
                await_stalled_commits(conn, self.family, call.limit_s)
            if self.family == MYSQL:
                lock_wait_s = call.limit_s if pool.has_timed_out() else None
                limit_mysql_lock_waits(conn, lock_wait_s)

            lock_timeout_s = call.limit_s if in_transaction else None
            return attempt.run(body, args, lock_timeout_s=lock_timeout_s)
        except BaseException as exc:
            self._note_failure(call, attempt, host, exc)
            raise
        finally:
            pool.watchdog.release(call)
            is_broken = call.is_expired or call.is_lost
            if is_broken or generation != pool.generation:
                conn.invalidate()
            pool.release(conn, generation)

    def _note_failure(self, call: _Call, attempt: SqlAttempt, host: Any, exc: BaseException) -> None:
        """Set the flags of a call whose attempt has raised, and roll back if the connection is still usable."""
        if isinstance(exc, CommitsStalled):  # as after any timeout, another host may have become the primary
            call.is_expired = True
        call.is_committing = attempt.may_have_committed
        call.is_lost = dialects.is_lost_connection(self.family, exc)
        if host is not None and (call.is_expired or dialects.is_read_only(exc)):
            hosts.try_last(host)
        if not (call.is_lost or call.is_expired):
            attempt.roll_back()

    def error(self, exc: Exception, maybe_done: bool = False) -> Exception:
        """Return the store error for an error of SQLAlchemy or the driver."""
        error = dialects.translate(exc, self.description)
        if isinstance(exc, CommitsStalled):
            error = StoreUnavailable(
                f"{self.description} has not completed its earlier commits within {exc.args[0]:g} s, so nothing was "
                "written; check its synchronous standbys or replicas"
            )
        elif isinstance(exc, TimeoutError):
            error = StoreUnavailable(
                f"{self.description} has not answered for {exc.args[0]:g} s; check the server and its locks, or raise "
                "broker_connection_timeout if it is merely slow"
            )

        if isinstance(error, StoreUnavailable):
            error.maybe_done = maybe_done
        return error

    # ---------------------------------------------------------------- statements

    def among(self, column: sa.Column[Any], name: str) -> sa.ColumnElement[bool]:
        """Return the condition that `column` is in the list that is passed as the parameter `name`."""
        if self.family == POSTGRESQL:  # one array, so that the text of the statement is always the same
            return column == sa.any_(array_parameter(column, name))
        return column.in_(sa.bindparam(name, expanding=True))


_databases = after_fork_each(Database.reset_after_fork)


def import_driver(url: str) -> None:
    """Import the modules that an engine for `url` needs, by creating one. It does not connect."""
    _, parsed = dialects.parse_database_url(url)
    engine = sa.create_engine(f"{parsed.drivername}://")
    if engine.driver == "psycopg":
        use_pipelines(engine, is_direct)


def cleanup_pause_s(deleted: int) -> float:
    """Return the seconds until the next removal of expired rows, given the largest batch of the last one."""
    if deleted >= BATCH_ROWS:
        return 0.0
    return CLEAN_EACH_S if deleted else _IDLE_CLEAN_EACH_S


def await_writable(conn: sa.Connection, table: sa.Table) -> None:
    """Wait for the lock that a write to a table needs, and change nothing."""
    conn.execute(sa.delete(table).where(sa.false()))


def put(conn: sa.Connection, key: sa.Column[Any], value: Any, **values: Any) -> None:
    """Update the row whose `key` is `value`, or insert it. If two inserts race, one transaction is repeated."""
    if not conn.execute(sa.update(key.table).where(key == value).values(values)).rowcount:
        conn.execute(sa.insert(key.table).values({key.name: value, **values}))


def _named_schema(url: sa.URL, options: Mapping[str, Any]) -> str | None:
    """Return the schema that the options or the URL name. Celery's users name it in SQLAlchemy's own option."""
    execution = (options.get("engine_options") or {}).get("execution_options") or {}
    translated: str | None = (execution.get("schema_translate_map") or {}).get(None)
    return options.get("schema") or url.normalized_query.get("schema", (translated,))[0]


def _driver_opener(engine: sa.Engine) -> Callable[..., Any]:
    """Return the function that opens one of the adapter's own connections, given the driver's arguments."""
    if engine.driver != "pymysql":
        return engine.dialect.connect
    from celeriac.adapters.sql.pymysql_connection import PyMySqlConnection  # deferred: it imports the driver

    return PyMySqlConnection


def _connect(
    open_driver: Callable[..., Any],
    credentials: Callable[[], tuple[str, str]] | None,
    timeout_s: float,
    dialect: Any,
    record: Any,
    args: Any,
    kwargs: Any,
) -> Any:
    """Open a driver's connection within the time that the caller has left. `timeout_s` is for calls without a limit."""

    def log_in(arguments: Mapping[str, Any]) -> Any:
        login = {} if credentials is None else dict(zip(("user", "password"), credentials(), strict=True))
        return open_driver(*args, **{**arguments, **{name: value for name, value in login.items() if value}})

    call = current_call.get()
    if call is not None:
        call.is_in_line = False  # answers on other connections must not prolong this connect
    left_s = timeout_s if call is None else call.left_s
    # Without a limit, as in an atomic task, the caller waits for a pooler and abandons no connection.
    needs_greeting = call is not None and dialect.name == POSTGRESQL
    several = hosts.hosts_in(kwargs) if dialect.driver in LIBPQ_DRIVERS else []

    # Of the limits on a connect, only that of the call leaves out the time in which other greenlets block the process.
    may_be_held_up = call is not None and not several and is_green()
    attempt_s = max(left_s, _GREEN_CONNECT_S) if may_be_held_up else left_s
    if may_be_held_up and dialect.driver == "psycopg":
        kwargs = {**kwargs, "connect_timeout": math.ceil(attempt_s)}
    connect = partial(greeter.connect, log_in, time.monotonic() + attempt_s) if needs_greeting else log_in

    if several:
        host, connection = hosts.connect_to_any(several, kwargs, connect, left_s, dialect.dbapi.OperationalError)
        record.info["host"] = host
        return connection

    if call is None:
        return connect(kwargs)
    # The drivers' own timeouts are whole seconds, and leave out the name lookup or the login.
    future = run_within(left_s, partial(connect, kwargs), "sql-connect")
    while may_be_held_up and not future.done() and call.left_s > 0:
        wait([future], call.left_s)
    if future.done():
        return future.result()
    future.add_done_callback(close_unused)
    raise TimeoutError


def _watch_new_connection(connection: Any, record: Any) -> None:
    """Watch the statements that set a connection up, like those of the call itself."""
    record.info["socket"] = socket_of(connection)
    if (call := current_call.get()) is not None:
        call.socket = record.info["socket"]


def _ping_if_idle(conn: sa.Connection, call: WatchedCall) -> None:
    """Test a connection that may be dead. Once a statement is sent, nobody can tell whether it was carried out."""
    now = time.monotonic()
    may_be_dead = _may_be_dead(conn, now)
    conn.info["used_at"] = now
    if may_be_dead:
        call.limit_s /= 2  # the other half is for a new connection
        conn.execute(_PING)


def _may_be_dead(conn: sa.Connection, now: float) -> bool:
    info = conn.info
    if now - info.get("used_at", now) > _PING_AFTER_S:
        return True
    # No reply is due on an unused connection. If its socket is readable, the server has probably closed it.
    socket = info.get("socket")
    return socket is not None and bool(wait_readable([socket.descriptor], 0))


def is_direct(connection: Any) -> bool:
    """Return whether a psycopg connection leads to the server itself. A pooler reports a process id of its own."""
    return bool(connection.execute("SELECT pg_backend_pid()").fetchone()[0] == connection.info.backend_pid)


def _preparation_test(connect_args: Mapping[str, Any]) -> Callable[[Any], bool]:
    """Return the function that tells whether a psycopg connection may prepare statements."""
    if "prepare_threshold" in connect_args:
        return lambda _connection: connect_args["prepare_threshold"] is not None
    return is_direct


def _prepare_mysql_session(connection: Any, record: Any) -> None:
    cursor = connection.cursor()
    # The default level locks the gaps between rows, which makes consumers and producers deadlock.
    cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    # Otherwise a value that is too long may be cut off without an error.
    cursor.execute("SET SESSION sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'STRICT_ALL_TABLES')")

    cursor.execute("SELECT @@max_allowed_packet, @@version")
    record.info["packet_bytes"], version = cursor.fetchone()

    # The server does not notice that a client's machine is lost, and would keep the locks of its transaction for hours.
    # MySQL has no timeout for transactions alone, so there an idle connection ends too, and is replaced at its next use.
    idle = "idle_transaction_timeout" if "MariaDB" in version else "wait_timeout"
    timeouts = (f"{name} = {dialects.MYSQL_IDLE_S}" for name in (idle, "net_read_timeout", "net_write_timeout"))
    cursor.execute(f"SET SESSION {', '.join(timeouts)}")
    cursor.close()


def _fit_mysql_packet(
    conn: sa.Connection, _cursor: Any, statement: str, parameters: Any, _context: Any, is_many: bool
) -> tuple[str, Any]:
    """Refuse a row that exceeds ``max_allowed_packet``. The server would disconnect, which looks like an outage."""
    limit = conn.info.get("packet_bytes")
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


_PACKAGES_OF_OTHER_DRIVERS = {
    "psycopg2": "psycopg2-binary",
    "pg8000": "pg8000",
    "mysqldb": "mysqlclient",
    "mysqlconnector": "mysql-connector-python",
    "mariadbconnector": "mariadb",
    "cx_oracle": "cx_Oracle",
}
"""By SQLAlchemy's name, the drivers that none of our extras installs."""


def _driver_error(family: str, driver: str, reason: str) -> StoreMisconfigured:
    """Return the error for a driver that cannot be imported."""
    if family == dialects.SQLITE:
        return StoreMisconfigured(f"{reason}; use a Python with the sqlite3 module")
    if driver in _PACKAGES_OF_OTHER_DRIVERS:
        return MissingDriver(reason, pip_command(_PACKAGES_OF_OTHER_DRIVERS[driver]))
    if family == dialects.ORACLE:  # it has no extra
        return MissingDriver(reason, pip_command("oracledb"))
    return MissingDriver(reason, install_command(family))
