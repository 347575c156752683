"""The broker and result backend ``django://ALIAS``: the SQL adapter on one of Django's ``DATABASES``.

Both have their own connections. Django's connection is used only to write inside its transactions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from functools import cache, partial
from typing import Any
from urllib.parse import parse_qsl

import sqlalchemy as sa
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from msgspec.structs import replace

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, SQLITE
from celeriac.model.message import Message

_DJANGO_ONLY = frozenset({"context", "conv", "cursor_factory", "prepare_threshold"})
"""Connection arguments with which Django changes how the driver converts values and runs statements."""
_atomic: Callable[[str], Any] = transaction.atomic


class DjangoBroker(SqlBroker):
    """A `SqlBroker` that publishes in Django's transaction if the calling thread has one."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._alias = _alias_of(url)
        backend = options.get("result_backend")
        if backend:
            backend = dict(zip(("url", "options"), _translate(backend["url"], backend["options"]), strict=True))
        super().__init__(*_translate(url, {**options, "result_backend": backend}))
        # Another id, because results are committed with acknowledgements only if both URLs are django://.
        self._facts = replace(self._facts, store_id=f"django+{self._facts.store_id}")
        self._listener.is_possible &= not _is_testing()

    def _prepare(self) -> None:
        if not self._may_create:
            _check_migrated(self.database, schema.message, self._alias)
        super()._prepare()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages` or none. Inside Django's transaction, they are committed or rolled back with it."""
        # On SQLite, every write joins the transaction; see `_join_on_sqlite`.
        if messages and self.database.family != SQLITE and _in_transaction(self._alias):
            with _atomic(self._alias):  # a savepoint, so that a failed send leaves the transaction usable
                self.publish_in(connections[self._alias].connection, messages)
        else:
            super().publish(messages)


class DjangoBackend(SqlBackend):
    """A `SqlBackend` on one of Django's databases."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._alias = _alias_of(url)
        super().__init__(*_translate(url, options))
        self._facts = replace(self._facts, store_id=f"django+{self._facts.store_id}")
        self._listener.is_possible &= not _is_testing()

    def _prepare(self) -> None:
        if not self._may_create:
            _check_migrated(self.database, schema.kv, self._alias)
        super()._prepare()


def _alias_of(url: str) -> str:
    return url.partition("://")[2].strip("/") or "default"


def _is_testing() -> bool:
    """Return whether Django's tests are running. They cannot drop their database while a connection to it is open."""
    return hasattr(mail, "outbox")


def _in_transaction(alias: str) -> bool:
    connection = connections[alias]
    return connection.connection is not None and not connection.autocommit


def _check_migrated(db: Database, table: sa.Table, alias: str) -> None:
    if not db.read(schema.has_table, table):
        raise StoreMisconfigured(
            f"django://: the database {alias!r} has no table {table.name}; add 'celeriac.contrib.django' to "
            f"INSTALLED_APPS and run 'manage.py migrate --database {alias}'"
        )


def _translate(url: str, options: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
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
        address, engine = _sqlite(connection) if connection.vendor == SQLITE else _server(connection)
    except ImproperlyConfigured as exc:
        raise StoreMisconfigured(f"django://: {exc}") from exc
    if _is_testing():
        engine["poolclass"] = sa.NullPool
    given = options.get("engine_options") or {}
    arguments = {**engine.get("connect_args", {}), **given.get("connect_args", {}), **options.get("connect_args", {})}
    translated = {"create_tables": False, **options, "engine_options": {**engine, **given}, "connect_args": arguments}
    if connection.vendor == SQLITE:
        translated |= {"base_dir": "", "join_caller": partial(_join_on_sqlite, alias)}
    return address.render_as_string(), translated


def _server(connection: Any) -> tuple[sa.URL, dict[str, Any]]:
    """Return the URL and the engine options for PostgreSQL or MySQL. The URL only identifies the database."""
    settings = connection.settings_dict
    host, port = settings["HOST"] or None, str(settings["PORT"])
    query: dict[str, Any] = {}
    if host and host.startswith("/"):
        host, query = None, {"host" if connection.vendor == POSTGRESQL else "unix_socket": host}
    driver = f"{connection.vendor}+{connection.Database.__name__.lower()}"
    number = int(port) if port.isdigit() else None
    url = sa.URL.create(driver, settings["USER"] or None, None, host, number, settings["NAME"] or None, query)
    arguments = {name: value for name, value in connection.get_connection_params().items() if name not in _DJANGO_ONLY}
    engine: dict[str, Any] = {"connect_args": arguments}
    if role := settings["OPTIONS"].get("assume_role"):
        engine["pool_events"] = _on_connect(f"SET ROLE {connection.ops.quote_name(role)}")
    return url, engine


def _sqlite(connection: Any) -> tuple[sa.URL, dict[str, Any]]:
    """Return the URL and the engine options for SQLite."""
    name = str(connection.settings_dict["NAME"])
    if not name.startswith("file:"):
        return sa.URL.create(SQLITE, database=name), {}
    path, _, query = name.partition("?")
    url = sa.URL.create(SQLITE, database=path, query={**dict(parse_qsl(query)), "uri": "true"})
    # Django's test database is in a shared cache, where a read would fail on a table that the test has written.
    return url, {"pool_events": _on_connect("PRAGMA read_uncommitted = 1")} if connection.is_in_memory_db() else {}


def _on_connect(statement: str) -> list[tuple[Callable[..., None], str]]:
    def run(connection: Any, _record: Any) -> None:
        with closing(connection.cursor()) as cursor:
            cursor.execute(statement)
        connection.commit()

    return [(run, "connect")]


def _join_on_sqlite(alias: str) -> AbstractContextManager[sa.Connection] | None:
    """Return Django's connection if it is in a transaction. SQLite has one writer, so another one would wait for it."""
    return _savepoint(alias) if _in_transaction(alias) else None


@contextmanager
def _savepoint(alias: str) -> Iterator[sa.Connection]:
    with _atomic(alias), _borrowing_engine(alias).connect() as conn:
        yield conn


@cache
def _borrowing_engine(alias: str) -> sa.Engine:
    return sa.create_engine(
        "sqlite://",
        creator=lambda: _BorrowedConnection(connections[alias].connection),
        poolclass=sa.NullPool,
        hide_parameters=True,
    )


class _BorrowedConnection:
    """Lets SQLAlchemy run statements on Django's SQLite connection without ending its transaction or changing it."""

    def __init__(self, connection: Any) -> None:
        self.cursor = connection.cursor

    def _ignore(self, *_args: Any, **_kwargs: Any) -> None:
        pass

    commit = rollback = close = create_function = _ignore
