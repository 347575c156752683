"""The broker and result backend ``django://ALIAS``: the SQL adapter on one of Django's ``DATABASES``.

The broker and the backend each have SQLAlchemy connections of their own, which are opened with Django's settings.
Django's connection is used only while the caller is in one of Django's transactions. A send then *joins* that
transaction: it runs on Django's connection, and is committed or rolled back with the caller's data. `_join` decides
which other work does so too.

Changes that wait for a commit are in `django_pending.py`, and what a `TestCase` needs is in `django_test_case.py`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from typing import Any, TypeVar
from urllib.parse import parse_qsl

import sqlalchemy as sa
from asgiref.sync import AsyncToSync, sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from msgspec.structs import replace
from sqlalchemy import event
from sqlalchemy import exc as sa_exc

from celeriac._core.model.errors import TransactionBroken
from celeriac._core.model.message import Message
from celeriac._core.model.ports import PendingChanges, TaskTransaction, Transactions
from celeriac._core.model.runs.context import TASK_SCOPED
from celeriac._core.model.stores.state_keys import SCOPE_PREFIX
from celeriac._core.runtime.django_tests import is_testing
from celeriac._core.runtime.event_loop import running_loop
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.registry import broker_factory
from celeriac.adapters.sql import results, schema
from celeriac.adapters.sql.atomic import BROKEN, SqlTaskTransaction
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sql.database import Database, import_driver
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, SQLITE, STALL_S
from celeriac.adapters.sql.django_pending import DjangoPendingChanges, await_committed_changes, note_sent, will_commit
from celeriac.adapters.sql.django_test_case import is_in_own_block, is_in_test_case, own_blocks
from celeriac.adapters.sql.kv import SqlKv
from celeriac.adapters.sql.transactions import SqlTransactions

T = TypeVar("T")

_DJANGO_ONLY = frozenset({"context", "conv", "cursor_factory", "prepare_threshold"})
"""Connection arguments with which Django changes how the driver converts values and runs statements."""
_atomic: Callable[[str], Any] = transaction.atomic
_joined_alias: ContextVar[str | None] = ContextVar("celeriac_joined_alias", default=None)
"""Inside `DjangoImplicitTransactions.joined`, the database on which the backend uses the caller's transaction."""
_apart_alias: ContextVar[str | None] = ContextVar("celeriac_apart_alias", default=None)
"""Inside `DjangoImplicitTransactions.apart`, the database on which the caller's transaction is ignored."""
TASK_SCOPED.extend((_joined_alias, _apart_alias))


@contextmanager
def _setting(variable: ContextVar[str | None], alias: str | None) -> Iterator[None]:
    token = variable.set(alias)
    try:
        yield
    finally:
        variable.reset(token)


class DjangoImplicitTransactions:
    """The `ImplicitTransactions` of one of Django's databases."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self.is_default: bool = alias == DEFAULT_DB_ALIAS

    def current(self) -> object:
        """Return None outside a transaction, else a value that is equal only within the same ``atomic()`` block."""
        if _apart_alias.get() == self.alias:
            return None
        return _in_test_thread(_innermost_block, self.alias)

    def joined(self) -> AbstractContextManager[None]:
        """Make the backend on this database use the caller's transaction, if there is one."""
        return _setting(_joined_alias, self.alias)

    def apart(self) -> AbstractContextManager[None]:
        """Make the broker use its own connections, as if the caller were not in a transaction.

        On SQLite and in a `TestCase`, writes still join the transaction; see `_join`.
        """
        return _setting(_apart_alias, self.alias)

    def pending_changes(self, open_part: Callable[[], Transactions | None]) -> PendingChanges | None:
        """Return the changes that wait for the end of this thread's outermost ``atomic()`` block, if it is in one."""
        connection = connections[self.alias]
        if _apart_alias.get() == self.alias or not will_commit(connection):
            return None
        return DjangoPendingChanges(connection, open_part)

    def await_committed_changes(
        self, open_part: Callable[[], Transactions | None], make_left: Callable[[Sequence[bytes]], None]
    ) -> None:
        """Wait until no process is between a commit on this database and its changes."""
        if not is_testing():  # a test may not be allowed to use the database, and makes its changes on its own thread
            await_committed_changes(connections[self.alias], open_part, make_left)

    def run_sync(self, call: Callable[[], T]) -> Awaitable[T]:
        """Run `call` where the ORM runs awaited queries."""
        return sync_to_async(call)()


class _DjangoTransactions(SqlTransactions):
    """The transactions of one of Django's databases."""

    implicit: DjangoImplicitTransactions

    def __init__(self, db: Database, for_tasks: Database, alias: str) -> None:
        super().__init__(db, for_tasks)
        self.implicit = DjangoImplicitTransactions(alias)

    def task_transaction(self, outer: TaskTransaction | None = None) -> TaskTransaction:
        """Return the transaction of an atomic task, which is an ``atomic()`` block on Django's connection."""
        return _DjangoTaskTransaction(self.database, self.name_of, self.implicit.alias)

    def _may_announce(self) -> bool:
        """Return whether a background thread may notify the workers after the caller's commit.

        In tests it may not, because the thread's connection would keep the test database from being dropped.
        """
        return not is_testing()


class DjangoBroker(SqlBroker):
    """A `SqlBroker` that publishes in Django's transaction if the calling thread has one."""

    transactions: _DjangoTransactions

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.alias = _alias_of(url)
        backend = options.get("result_backend")
        if backend:
            backend_url, backend_options = _translate(backend["url"], backend["options"])
            backend = {"url": backend_url, "options": backend_options}
        super().__init__(*_translate(url, {**options, "result_backend": backend}))
        self.transactions = _DjangoTransactions(self.database, self._for_tasks, self.alias)
        # A result is committed with its acknowledgement if the broker and the backend have the same `store_id`. This
        # broker can do that only for a backend that is django:// too, so the prefix sets its id apart from that of a
        # plain URL of the same database.
        self.facts = replace(self.facts, store_id=f"django+{self.facts.store_id}")
        if is_testing():
            self._listener.is_possible = False

    def _prepare(self) -> None:
        if not self._may_create:
            _check_migrated(self.database, schema.message, self.alias)
        super()._prepare()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages` or none. Inside Django's transaction, they are committed or rolled back with it."""
        if messages and self.transactions.implicit.current():
            _in_test_thread(self._publish_joined, messages)
        else:
            super().publish(messages)

    def _publish_joined(self, messages: Sequence[Message]) -> None:
        connection = connections[self.alias]
        if connection.closed_in_transaction:
            raise StoreRejected(
                "Django's connection was closed inside atomic(), so nothing sent there can be committed"
            )

        if self.database.family == SQLITE:  # every write joins the transaction there; see `_join`
            super().publish(messages)
        else:
            with _atomic(self.alias):  # a savepoint, so that a failed send leaves the transaction usable
                self.transactions.publish_in(connection.connection, messages)
        note_sent(connection, messages)


class _DjangoTaskTransaction(SqlTaskTransaction):
    def __init__(self, db: Database, name_of: Callable[[sa.Table], str], alias: str) -> None:
        super().__init__(db, name_of)
        self._django = connections[alias]
        self._block: Any = _atomic(alias)
        self._is_entered = False

    def _open(self) -> None:
        django = self._django
        if self._call is not None and not django.get_autocommit():
            raise TransactionBroken(
                f"an atomic task needs a transaction of its own, but the database {django.alias!r} is already in one; "
                "turn AUTOCOMMIT on, and open no transaction in signal receivers or before_start"
            )

        try:
            self._block.__enter__()
        except Exception:
            django.close_if_unusable_or_obsolete()
            raise

        self._is_entered = True
        self._driver = django.connection
        self._depth = len(django.atomic_blocks)

    def _query(self, statement: str, parameters: Sequence[Any] = ()) -> Any:
        with self._django.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchone() if cursor.description else None

    def _commit(self) -> None:
        django = self._django
        # Django would roll back without an error, or end only a block that the body has left open.
        if django.needs_rollback or len(django.atomic_blocks) != self._depth:
            raise TransactionBroken(BROKEN)
        self._is_entered = False
        self._block.__exit__(None, None, None)

    def _roll_back(self) -> bool:
        django = self._django
        was_closed = django.closed_in_transaction
        # Leave our own block, and every block that the body has left open inside it.
        for _ in django.atomic_blocks[self._depth - 1 :] if self._is_entered else ():
            with suppress(Exception):  # Django closes a connection that cannot roll back, and fails to open the next
                self._block.__exit__(TransactionBroken, None, None)
        self._is_entered = False
        # False means that the connection was lost. One that was closed inside the block does not count as lost.
        # Otherwise Django must still have the same driver connection. The transaction of a call is the outermost block,
        # so autocommit must be on again too: if the connection breaks while a block ends, Django may keep it, with
        # autocommit off.
        return was_closed or (django.connection is self._driver and (django.autocommit or self._call is None))

    def _close(self, is_clean: bool) -> None:
        if not is_clean and not self._django.in_atomic_block:
            with suppress(Exception):  # it is dropped anyway
                self._django.close()


class DjangoBackend(SqlBackend):
    """A `SqlBackend` on one of Django's databases."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.alias = _alias_of(url)
        super().__init__(*_translate(url, options, is_backend=True))
        kv = _DjangoKv(self._expiring, self.database.family, self._channels)
        if self.database.family == SQLITE and not is_testing():  # in a test, every read joins the transaction
            kv.sqlite_alias = self.alias
        self.kv = kv
        self.make_broker = broker_factory("django", url, options)
        self.facts = replace(self.facts, store_id=f"django+{self.facts.store_id}")
        if is_testing():
            self.waits.listener.is_possible = False

    def _prepare(self) -> None:
        if not self._may_create:
            _check_migrated(self.database, schema.kv, self.alias)
        super()._prepare()


class _DjangoKv(SqlKv):
    """Keys that may be written in the caller's transaction.

    On SQLite each write joins that transaction, so a caller that has swapped a key has to read there too. Before that it
    reads on our own connection, because SQLite refuses the first write of a transaction that has read older data.
    """

    sqlite_alias: str | None = None

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values of `keys`."""
        if self.sqlite_alias is not None and _has_swapped(connections[self.sqlite_alias]):
            with _setting(_joined_alias, self.sqlite_alias):
                return super().get_many(keys)
        with _apart_if_shared(keys):
            return super().get_many(keys)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Replace the value of `key` if it is `old`, and return whether it was. `add_if_absent` calls this too."""
        with _apart_if_shared([key]):
            is_swapped = super().compare_and_set(key, old, new, ttl_s)

        if is_swapped and self.sqlite_alias is not None:
            connection = connections[self.sqlite_alias]
            if connection.in_atomic_block and not _has_swapped(connection):
                connection.on_commit(_swap_marker)
        return is_swapped


def _swap_marker() -> None:
    """Do nothing. It is among the functions for a commit, which Django forgets exactly when the write ends or is undone."""


def _has_swapped(connection: Any) -> bool:
    """Return whether the open transaction of one of Django's connections has swapped a key."""
    return any(entry[1] is _swap_marker for entry in connection.run_on_commit)


def _apart_if_shared(keys: Sequence[str]) -> AbstractContextManager[None]:
    """Return a block that ignores the caller's transaction if the keys begin with `SCOPE_PREFIX`.

    Those keys record the identity of a broker, the name by which the state store knows it. Every process needs them, so
    they must not stay invisible or locked until the caller commits.
    """
    return _setting(_joined_alias, None) if keys and keys[0].startswith(SCOPE_PREFIX) else nullcontext()


def _alias_of(url: str) -> str:
    return url.partition("://")[2].strip("/") or "default"


def _check_migrated(db: Database, table: sa.Table, alias: str) -> None:
    if not db.read(schema.has_table, table):
        raise StoreMisconfigured(
            f"django://: the database {alias!r} has no table {table.name}; add 'celeriac.contrib.django' to "
            f"INSTALLED_APPS and run 'manage.py migrate --database {alias}'"
        )


# ---------------------------------------------------------------- our own connections


def import_django_driver(url: str) -> None:
    """Call `import_driver` for the database of a ``django://`` URL."""
    database_url, _ = _translate(url, {})
    import_driver(database_url)


def _translate(url: str, options: Mapping[str, Any], is_backend: bool = False) -> tuple[str, dict[str, Any]]:
    """Return the URL and the options with which the SQL adapter reaches the database of a ``django://`` URL."""
    alias = _alias_of(url)
    try:
        if alias not in connections:
            raise StoreMisconfigured(f"django://: {alias!r} is not in DATABASES; write django://ALIAS with a key of it")
        connection = connections[alias]
        if connection.vendor not in {POSTGRESQL, MYSQL, SQLITE}:
            raise StoreMisconfigured(
                f"django://: DATABASES[{alias!r}] is {connection.vendor}; use PostgreSQL, MySQL, MariaDB or SQLite"
            )
        address = _url_of(connection)
    except ImproperlyConfigured as exc:
        raise StoreMisconfigured(f"django://: {exc}") from exc

    engine = dict(options.get("engine_options") or {})
    if address.query.get("mode") == "memory":
        engine.setdefault("poolclass", sa.pool.NullPool)

    # A `partial` of plain values, because the broker and the backend share an engine only if this has the same `repr`.
    setup = partial(_set_up_engine, alias, {**engine.get("connect_args", {}), **options.get("connect_args", {})})
    own: dict[str, Any] = {
        "engine_options": engine,
        "engine_setup": setup,
        "join_caller": partial(_join, alias, is_backend),
    }
    if is_testing():
        own["listen_url"] = None  # it does not name the test database

    return address.render_as_string(), {
        "create_tables": False,
        **options,
        **own,
        "base_dir": "",
        "has_own_schema": False,
    }


def _url_of(connection: Any) -> sa.URL:
    """Return a URL that identifies the database. `_set_up_engine` adds what is needed to connect."""
    settings = connection.settings_dict
    if connection.vendor == SQLITE:
        name = str(settings["NAME"])
        if not name.startswith("file:"):
            return sa.engine.URL.create(SQLITE, database=name)
        # For example "file:memorydb_default?mode=memory&cache=shared", the name of Django's test database.
        path, _, parameters = name.partition("?")
        return sa.engine.URL.create(SQLITE, database=path, query={**dict(parse_qsl(parameters)), "uri": "true"})

    host = settings["HOST"] or None
    port = str(settings["PORT"])
    query: dict[str, Any] = {}
    if host and "," in host and connection.vendor == POSTGRESQL:
        query = {"host": host, "port": port} if port else {"host": host}
        host = None
        port = ""
    elif host and host.startswith("/"):
        query["host" if connection.vendor == POSTGRESQL else "unix_socket"] = host
        host = None

    driver = f"{connection.vendor}+{connection.Database.__name__.lower()}"
    number = int(port) if port.isdigit() else None
    return sa.engine.URL.create(driver, settings["USER"] or None, None, host, number, settings["NAME"] or None, query)


def _set_up_engine(alias: str, given: Mapping[str, Any], engine: sa.Engine) -> None:
    """Ask Django where and how to connect for each new connection. Tokens expire, and tests rename the database."""

    def before_connect(_dialect: Any, record: Any, positional: list[Any], named: dict[str, Any]) -> None:
        record.info["in_tests"] = is_testing()
        django = connections[alias]
        try:
            if is_testing():
                with ThreadPoolExecutor(1) as thread:  # Django refuses the check on an event loop
                    thread.submit(_check_allowed_in_test, alias).result()

            if django.vendor == SQLITE:
                positional[:] = [str(django.settings_dict["NAME"])]
                named["uri"] = True
            else:
                named.pop("db", None)  # mysqlclient prefers it to Django's `database`
                current = django.get_connection_params()
                named.update({name: current[name] for name in current.keys() - _DJANGO_ONLY}, **given)
        except ImproperlyConfigured as exc:
            raise StoreMisconfigured(f"django://: {exc}") from exc
        except Exception as exc:  # an engine may ask a remote service for a token
            raise StoreUnavailable(f"django://: Django cannot connect to the database {alias!r}: {exc}") from exc

    def after_connect(connection: Any, _record: Any) -> None:
        django: Any = connections[alias]
        with closing(connection.cursor()) as cursor:
            if role := django.settings_dict["OPTIONS"].get("assume_role"):
                cursor.execute(f"SET ROLE {django.ops.quote_name(role)}")
            elif django.vendor == SQLITE and django.is_in_memory_db():
                # Django's test database is in a shared cache, where a read would fail on a table that the test has written.
                cursor.execute("PRAGMA read_uncommitted = 1")
        connection.commit()

    def after_checkout(_connection: Any, record: Any, _proxy: Any) -> None:
        if record.info["in_tests"] != is_testing():
            raise sa_exc.DisconnectionError("opened before the tests began")  # the pool connects again

    def after_checkin(_connection: Any, record: Any) -> None:
        # The next test may be refused access, and an open connection keeps its database from being dropped.
        if is_testing():
            record.close()

    event.listen(engine, "do_connect", before_connect)
    event.listen(engine, "connect", after_connect)
    event.listen(engine, "checkout", after_checkout)
    event.listen(engine, "checkin", after_checkin)


# ---------------------------------------------------------------- Django's connection


def _innermost_block(alias: str) -> object:
    """Return None outside a transaction, and else a value that stands for the current ``atomic()`` block."""
    connection = connections[alias]
    # A pooled connection that was closed inside a block is None, and what is sent there must still not be committed.
    if (connection.connection is None and not connection.in_atomic_block) or connection.autocommit:
        return None
    # Without `atomic()`, the caller may commit or roll back at any time, so the value is one that equals no other.
    return (connection, len(connection.atomic_blocks)) if connection.in_atomic_block else object()


def _join(alias: str, is_backend: bool, db: Database, is_read: bool) -> Callable[..., Any] | None:
    """Return a function that runs a body in the caller's transaction, or None to run it on our own connection.

    Most writes, such as a task's progress, must not wait for the caller's commit. So a body joins the caller's
    transaction, if there is one, only in three cases: the backend was asked to (`joined`); the database is SQLite,
    where a second writer would wait for the caller; or a `TestCase` is running, whose end must undo everything.
    """
    is_requested = is_backend and _joined_alias.get() == alias
    # In a test, SQLite's database is in a shared cache, where a reader may have to wait too.
    is_only_connection = db.family == SQLITE and (not is_read or is_testing())
    if is_requested or is_only_connection:
        run = _run_joined
    elif is_testing() and _in_test_thread(lambda: is_in_test_case(connections[alias])):
        run = _run_in_test_case
    else:
        return None

    # SQLAlchemy learns about the server from the first connection of its own, so it cannot borrow one before that.
    if db.check_open().dialect.server_version_info and _in_test_thread(_innermost_block, alias):
        return partial(_in_test_thread, run, alias, db, is_read)
    return None


def _run_joined(alias: str, db: Database, is_read: bool, body: Callable[..., T], args: Sequence[Any]) -> T:
    """Run a body on Django's connection. A write gets a savepoint, so that its error leaves the transaction usable."""
    borrow: Any = partial(_BorrowedConnection, connections[alias].connection, db.family)
    pool = sa.pool.NullPool(borrow)
    with nullcontext() if is_read else _atomic(alias), sa.engine.Connection(db.check_open(), pool.connect()) as conn:
        if db.family == MYSQL:  # the server would answer a larger row by closing Django's connection
            conn.info["packet_bytes"] = conn.exec_driver_sql("SELECT @@max_allowed_packet").scalar()
        return body(conn, *args)


def _run_in_test_case(alias: str, db: Database, is_read: bool, body: Callable[..., T], args: Sequence[Any]) -> T:
    """Run a body that production runs on our own connection, so that only the end of the test undoes it.

    In production, such a write survives the rollback of the caller's ``atomic()`` block. In a `TestCase` it is on
    Django's connection, and would be undone. So if the test or the code under test has opened a block, the write is
    recorded in ``lasting_writes``, and is repeated after a rollback.
    """
    run = partial(_run_joined, alias, db, is_read, body, args)
    result = run()
    if not is_read and is_in_own_block(connections[alias]):
        own_blocks(connections[alias]).lasting_writes.append(run)
    return result


class _BorrowedConnection:
    """Lets SQLAlchemy run statements on Django's connection without ending its transaction."""

    def __init__(self, connection: Any, family: str) -> None:
        self._connection = connection
        self._family = family

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def cursor(self) -> Any:
        cursor = self._connection.cursor()
        if self._family == SQLITE:  # Django's connection parses times, and SQLAlchemy expects their text
            cursor.row_factory = lambda _, row: tuple(str(each) if isinstance(each, datetime) else each for each in row)
        return cursor

    def _ignore(self) -> None:
        pass

    commit = rollback = close = _ignore


# ---------------------------------------------------------------- Django's tests


def empty_tables(alias: str) -> None:
    """Delete the tasks, results and state in a database. A running worker keeps its lease and its subscriptions."""
    tables = {*schema.METADATA.tables.values(), results.task_table(), results.group_table()}
    names = {table.name for table in tables - {schema.versions, schema.lease, schema.subscription}}
    with connections[alias].cursor() as cursor:
        for name in names.intersection(connections[alias].introspection.table_names(cursor)):
            cursor.execute(f"DELETE FROM {name}")  # noqa: S608 - our own names


def _check_allowed_in_test(alias: str) -> None:
    """Raise what a query would raise in a test without access to this database, whose settings may be the real ones."""
    connection = connections.create_connection(alias)
    # Test frameworks refuse access in `ensure_connection`. Without `connect`, that check is all that the call does.
    connection.connect = lambda: None
    connection.ensure_connection()


def _in_test_thread(call: Callable[..., T], *args: Any) -> T:
    """Return ``call(*args)``. In a test, a coroutine's call runs on the waiting thread that has the test's transaction."""
    waiting_thread = getattr(AsyncToSync.executors, "current", None) if is_testing() else None
    if waiting_thread is None or running_loop() is None:
        return call(*args)
    result: T = waiting_thread.submit(call, *args).result(STALL_S)
    return result
