"""What differs between SQL databases: URLs, drivers, column types, the clock and error codes.

A *database family* is one of `POSTGRESQL`, `MYSQL`, `SQLITE` and `ORACLE`, whichever driver is used. MariaDB belongs to
the family of MySQL.
"""

from __future__ import annotations

import importlib.util
import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

import sqlalchemy as sa
from sqlalchemy import exc as sa_exc
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement
from sqlalchemy.types import TypeEngine

from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import mask_url
from celeriac.adapters.base.errors import (
    StoreDenied,
    StoreLoginRefused,
    StoreMisconfigured,
    StoreRejected,
    StoreUnavailable,
)
from celeriac.adapters.base.versions import ALEMBIC_ADVICE, TableMissing
from celeriac.adapters.sql.hosts import keepalives_for, parse_postgresql_url
from celeriac.adapters.sql.tls import connect_error

T = TypeVar("T")

POSTGRESQL = "postgresql"
MYSQL = "mysql"
SQLITE = "sqlite"
ORACLE = "oracle"
_FAMILIES = {POSTGRESQL: POSTGRESQL, MYSQL: MYSQL, "mariadb": MYSQL, SQLITE: SQLITE, ORACLE: ORACLE}
_PORTS = {POSTGRESQL: 5432, MYSQL: 3306, ORACLE: 1521}
_DRIVERS = {
    POSTGRESQL: {"psycopg": "psycopg", "psycopg2": "psycopg2"},
    MYSQL: {"mysqldb": "MySQLdb", "pymysql": "pymysql"},
    ORACLE: {"oracledb": "oracledb", "cx_oracle": "cx_Oracle"},
}
"""For URLs that name no driver: SQLAlchemy's name of each driver and its module, in order of preference."""
_BLOCKING_DRIVERS = {
    "asyncpg": "",
    "psycopg_async": "psycopg",
    "aiomysql": "pymysql",
    "asyncmy": "pymysql",
    "aiosqlite": "",
    "oracledb_async": "oracledb",
}
"""The driver that replaces each asyncio driver. An empty name selects one that is installed."""
_ASYNC_PARAMETERS = (
    "async_fallback", "auth_plugin", "command_timeout", "echo", "iter_chunk_size", "max_cacheable_statement_size",
    "max_cached_statement_lifetime", "prepared_statement_cache_size", "statement_cache_size",
)  # fmt: skip
"""Parameters of asyncio drivers that concern only the application's own connections."""
_SSL_MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")

STALL_S = 30
"""Seconds after which a slow statement or an abandoned transaction is given up."""
MYSQL_IDLE_S = 15
"""Seconds after which MySQL and MariaDB end the transaction of a client that sends nothing, and release its locks."""

BEGIN = {
    # A process that freezes inside a transaction must not keep its rows locked. And the server does not notice that a
    # client has left while it waits for a lock, so it needs the client's timeout.
    POSTGRESQL: "BEGIN ISOLATION LEVEL READ COMMITTED; "
    f"SET LOCAL idle_in_transaction_session_timeout = '{STALL_S}s'; SET LOCAL lock_timeout = '{{timeout_s:.3f}}s'",
    MYSQL: "BEGIN",
    SQLITE: "BEGIN IMMEDIATE",
}
"""The template of the statement that starts a transaction on a connection in autocommit mode. Oracle has none."""


# ---------------------------------------------------------------- URLs


def parse_database_url(text: str, base_dir: str = "") -> tuple[str, sa.URL]:
    """Return the database family and the SQLAlchemy URL, with a blocking driver and an absolute SQLite path.

    Raises:
        StoreMisconfigured: The URL is malformed or names an unsupported database.
    """
    # SQLAlchemy ends a password at its first @, and would show the rest of it as the host.
    text = re.sub(r"^[^/]*//[^/?#]*(?=@)", lambda start: start[0].replace("@", "%40"), text)
    prefix, _, rest = text.partition("+")
    plain = rest if prefix.lower() in {"db", "database", "sqla", "sqlalchemy"} else text

    try:
        url = parse_postgresql_url(plain) if plain.lower().startswith("postgres") else sa.engine.make_url(plain)
    except (sa_exc.ArgumentError, ValueError):
        raise StoreMisconfigured(
            f"{mask_url(text)} is not a database URL; write it as db+postgresql://user:password@host/database"
        ) from None

    name, _, driver = url.drivername.lower().partition("+")
    name = POSTGRESQL if name == "postgres" else name
    family = _FAMILIES.get(name)
    if family is None:
        raise StoreMisconfigured(f"{mask_url(text)}: {name} is not supported; use one of {', '.join(_FAMILIES)}")

    if driver in _BLOCKING_DRIVERS:
        url = _with_blocking_parameters(url, driver)
        driver = _BLOCKING_DRIVERS[driver]
    if not driver and family in _DRIVERS:
        # SQLAlchemy 1.4 knows neither psycopg 3 nor oracledb.
        known = [each for each in _DRIVERS[family] if importlib.util.find_spec(f"sqlalchemy.dialects.{family}.{each}")]
        driver = next((each for each in known if importlib.util.find_spec(_DRIVERS[family][each])), known[0])

    if family == SQLITE and not is_in_memory(family, url) and "uri" not in url.query:
        url = url.set(database=str(Path(base_dir, url.database or "").absolute()))
    return family, url.set(drivername=f"{name}+{driver}" if driver else name)


def _with_blocking_parameters(url: sa.URL, driver: str) -> sa.URL:
    """Return the URL of an asyncio driver with the parameters that mean the same to a blocking one."""
    query = {name: value for name, value in url.query.items() if name not in _ASYNC_PARAMETERS}
    if driver == "asyncpg":
        mode = str(query.get("ssl")).replace("_", "-")
        if mode in _SSL_MODES:  # any other value is for our own option of that name
            del query["ssl"]
            query["sslmode"] = mode
        if "timeout" in query:
            query["connect_timeout"] = query.pop("timeout")
    return url.set(query=query)


def family_of(dialect: str) -> str:
    """Return the family of a SQLAlchemy dialect; MariaDB counts as MySQL."""
    return _FAMILIES.get(dialect, dialect)


def is_in_memory(family: str, url: sa.URL) -> bool:
    """Return whether the URL names a SQLite database that exists only inside one connection."""
    return family == SQLITE and url.database in {None, "", ":memory:"}


def store_id(family: str, url: sa.URL, schema: str | None) -> str:
    """Return a text that is equal for URLs that reach the same tables with the same rights. It has no password.

    An example is ``postgresql://shop@localhost:5432/orders#jobs``, where ``jobs`` is the schema.
    """
    if family == POSTGRESQL:
        url = _with_address_from_environment(url)
    where = {name: url.query[name] for name in ("host", "port", "options", "unix_socket") if name in url.query}
    port = None if "port" in where else url.port or _PORTS.get(family)
    same = sa.engine.URL.create(family, url.username, None, url.host, port, url.database, where)
    return f"{same}#{schema}" if schema else str(same)


def _with_address_from_environment(url: sa.URL) -> sa.URL:
    """Add the host and the port that libpq takes from ``PGHOST`` and ``PGPORT`` if the URL has none."""
    host = os.environ.get("PGHOST")
    if host and not url.host and "host" not in url.query:
        is_plain_name = not host.startswith("/") and "," not in host
        url = url.set(host=host) if is_plain_name else url.update_query_dict({"host": host})
    port = os.environ.get("PGPORT")
    if port and not url.port and "port" not in url.query:
        url = url.set(port=int(port)) if port.isdigit() else url.update_query_dict({"port": port})
    return url


def connect_arguments(url: sa.URL, timeout_s: float) -> dict[str, Any]:
    """Return driver arguments for connecting and for keeping a connection. Those that the URL sets are left out."""
    seconds = math.ceil(timeout_s)
    libpq: dict[str, Any] = {
        "connect_timeout": seconds,
        "keepalives_idle": STALL_S,
        "tcp_user_timeout": STALL_S * 1000,
        "client_encoding": "utf8",  # from a database in SQL_ASCII, psycopg would otherwise return text as bytes
    }
    if url.get_backend_name() == POSTGRESQL:
        libpq |= keepalives_for(url)

    of_mysql = {"connect_timeout": seconds, "read_timeout": 2 * STALL_S, "charset": "utf8mb4"}
    by_driver: dict[str, Mapping[str, Any]] = {
        # Prepared statements do not work through every pooler. The pipeline prepares its own on direct connections.
        "psycopg": {**libpq, "prepare_threshold": None},
        "psycopg2": libpq,
        "pymysql": of_mysql,
        "mysqldb": of_mysql,
        "pysqlite": {"timeout": timeout_s, "check_same_thread": False},
    }

    return {name: value for name, value in by_driver.get(url.get_driver_name(), {}).items() if name not in url.query}


# ---------------------------------------------------------------- types and the clock


class _Native(sa.TypeDecorator):  # type: ignore[type-arg] # it is not generic in SQLAlchemy 1.4
    """A type of one of SQLAlchemy's dialects. The dialect is imported only when a database of its family uses the type."""

    impl = sa.types.NullType
    cache_ok = True

    def __init__(self, family: str, name: str, *args: Any, **options: Any) -> None:
        super().__init__()
        self.family = family
        self.name = name
        self._args = args
        self._options = options

    def load_dialect_impl(self, dialect: sa.Dialect) -> TypeEngine[Any]:
        kind = getattr(importlib.import_module(f"sqlalchemy.dialects.{self.family}"), self.name)
        return dialect.type_descriptor(kind(*self._args, **self._options))


def _on_mysql(usual: TypeEngine[T], there: TypeEngine[Any]) -> TypeEngine[T]:
    """Return a column type that is `there` on MySQL and MariaDB, and `usual` on all other databases."""
    # SQLAlchemy 1.4 takes one dialect for each variant.
    return usual.with_variant(there, "mysql").with_variant(there, "mariadb")


BYTES = _on_mysql(sa.LargeBinary(), _Native(MYSQL, "LONGBLOB"))
TEXT = _on_mysql(sa.Text(), _Native(MYSQL, "LONGTEXT", charset="utf8mb4"))
KEY = _on_mysql(sa.LargeBinary(), sa.VARBINARY(1000)).with_variant(_Native(ORACLE, "RAW", 1000), "oracle")
SERIAL = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
# A time in seconds needs a float of 8 bytes. SQLAlchemy 1.4 has no `Double`, so `Float` stands in for it. Without a
# precision, that has 8 bytes everywhere but on MySQL.
SECONDS: TypeEngine[float] = _on_mysql(
    getattr(sa, "Double", sa.Float)(asdecimal=False), _Native(MYSQL, "DOUBLE", asdecimal=False)
)
MOMENT = _on_mysql(sa.DateTime(), _Native(MYSQL, "DATETIME", fsp=6))

NEVER = 1e18
"""The expiry time of a row that does not expire."""


NEVER_REUSES_IDS = "never_reuses_ids"
"""In a table's ``info``, it stands for ``sqlite_autoincrement``, which would import that dialect for every database."""


def for_creation(table: sa.Table, dialect: sa.Dialect) -> sa.Table:
    """Add the options with which a dialect has to create a table, and return that. Other dialects ignore them."""
    if dialect.name == SQLITE and table.info.get(NEVER_REUSES_IDS):
        table.dialect_kwargs["sqlite_autoincrement"] = True
    return table


def name_type(length: int = 255) -> TypeEngine[str]:
    """Return the type of a name or id. It is case-sensitive also on MySQL."""
    exact = _Native(MYSQL, "VARCHAR", length, charset="utf8mb4", collation="utf8mb4_bin")
    return _on_mysql(sa.String(length), exact)


NAMES = _on_mysql(sa.Text(), _Native(MYSQL, "MEDIUMTEXT", charset="utf8mb4", collation="utf8mb4_bin"))
"""The type of a text with any number of names or ids."""


class _Now(FunctionElement[float]):
    type = SECONDS
    inherit_cache = True


_NOW = {
    POSTGRESQL: "date_part('epoch', statement_timestamp())",
    MYSQL: "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)) / 1e6)",
    SQLITE: "((julianday('now') - 2440587.5) * 86400)",
    ORACLE: "((cast(sys_extract_utc(systimestamp) AS DATE) - DATE '1970-01-01') * 86400"
    " + mod(extract(SECOND FROM systimestamp), 1))",
}


def _compile_now(_element: _Now, compiler: Any, **_: Any) -> str:
    return _NOW[family_of(compiler.dialect.name)]


compiles(_Now)(_compile_now)

NOW = _Now()
"""The database's clock in POSIX seconds. Leases, delays and lifetimes use it, so that all machines agree."""


def read_clock(conn: sa.Connection) -> float:
    """Return the value of `NOW`."""
    return float(conn.execute(sa.select(NOW)).scalar_one())


class _TransactionId(FunctionElement[int]):
    type = sa.BigInteger()
    inherit_cache = True


def _compile_transaction_id(_element: _TransactionId, compiler: Any, **_: Any) -> str:
    return "txid_current()" if compiler.dialect.name == POSTGRESQL else "NULL"


compiles(_TransactionId)(_compile_transaction_id)

TRANSACTION_ID = _TransactionId()
"""On PostgreSQL, the id of the current transaction, which does not wrap around. Elsewhere it is NULL."""


def expiry(ttl_s: float | None) -> Any:
    """Return the SQL value of the time `ttl_s` seconds from now, or `NEVER` for None."""
    return NEVER if ttl_s is None else NOW + float(ttl_s)


# ---------------------------------------------------------------- errors

_CAUSES_MAX = 10
_MYSQL_DEADLOCK = 1213
_MYSQL_DUPLICATE_KEY = 1062
_MYSQL_COMMIT_FAILED = 1180
_STORAGE_ENGINE_DEADLOCK = re.compile(r"\b149\b")
"""In the text of a failed commit, the number by which Group Replication reports a conflict."""
_CONFLICTS = {"40001", "40P01", _MYSQL_DEADLOCK, 3101}  # the last: Group Replication has refused the commit
_TOO_LARGE = {"54000", 1118, 1153, 1301, 1366, 1406, 3819, 4025}  # the last two: a CHECK constraint
_MYSQL_CLIENT_ERRORS = range(2000, 3000)
_LOCK_TIMEOUTS = {"55P03", 1205}
_READ_ONLY = {"25006", 1290, 1792, 1836}
_TRANSIENT_FIXES: tuple[tuple[set[object], str], ...] = (
    (set(_CONFLICTS), "other transactions use the same rows, try again"),
    (set(_LOCK_TIMEOUTS), "another session holds a lock on the table, try again"),
    (set(_READ_ONLY), "the next attempt reconnects; if this is not a failover, let the URL name the primary"),
    ({"53100", 1021, 1114}, "its disk is full; make room"),
)
"""The codes of transient errors, with the advice. Texts are PostgreSQL's SQLSTATEs, and numbers are MySQL's."""
_FIXES: tuple[tuple[type[StoreMisconfigured], set[object], tuple[str, ...], str], ...] = (
    (
        StoreDenied,
        {"42501", 1044, 1142, 1143, 1227},
        ("readonly database", "ORA-01031"),
        (
            "grant SELECT, INSERT, UPDATE and DELETE on the tables and USAGE on their schema and sequences, or CREATE "
            "if they are new"
        ),
    ),
    (
        TableMissing,
        {"42P01", 1146},
        ("no such table", "ORA-00942"),
        f"run `celeriac schema create`; {ALEMBIC_ADVICE}",
    ),
    (
        StoreMisconfigured,
        {"42703", 1054},
        ("no such column",),
        "run `celeriac schema create`, or restart the process if it may create the tables",
    ),
    (
        StoreMisconfigured,
        {"3F000", 1046, 1049},
        ("does not exist", "no such database", "unable to open database file", "not a database"),
        "create the database, schema and user that the URL names, or correct the URL",
    ),
    (StoreMisconfigured, {1665}, (), "set the server's binlog_format to ROW or MIXED"),
    (
        StoreLoginRefused,
        {"28000", "28P01", 1045, 1698},
        ("authentication failed", "no password supplied", "pg_hba.conf", "ORA-01017"),
        "check the user name and password in the URL",
    ),
)
"""The error to raise, its codes, parts of messages that come without a code, and the fix."""


def _code(exc: BaseException) -> object:
    """Return the error number of a MySQL error, the SQLSTATE of a PostgreSQL error, or None."""
    error: BaseException = getattr(exc, "orig", None) or exc
    if error.args and isinstance(error.args[0], int):
        is_deadlock = error.args[0] == _MYSQL_COMMIT_FAILED and _STORAGE_ENGINE_DEADLOCK.search(str(error))
        return _MYSQL_DEADLOCK if is_deadlock else error.args[0]
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def is_conflict(exc: Exception) -> bool:
    """Return whether a transaction lost a race, by a deadlock or a duplicate key, and can be repeated."""
    return isinstance(exc, sa_exc.IntegrityError) or _code(exc) in _CONFLICTS


def is_aborted_by_conflict(exc: BaseException) -> bool:
    """Return whether a deadlock or a serialization failure has caused `exc`, which may wrap the driver's error."""
    link: BaseException | None = exc
    for _ in range(_CAUSES_MAX):
        if link is None:
            return False
        code = _code(link)
        if isinstance(code, (int, str)) and code in _CONFLICTS:
            return True
        # MySQL's deadlock also ends the savepoints, so it may be hidden by the error of rolling back to one.
        link = link.__cause__ or link.__context__
    return False


def is_lost_connection(family: str, exc: BaseException) -> bool:
    """Return whether a statement failed because its connection broke."""
    if not isinstance(exc, sa_exc.DBAPIError):
        return False
    # After a connection was reset, psycopg may leave it open and refuse all further statements, so SQLAlchemy does not
    # mark it as invalid. Such an error is recognized by its missing SQLSTATE, because every error from the server has
    # one.
    is_of_client = family == POSTGRESQL and isinstance(exc, sa_exc.OperationalError) and _code(exc) is None
    return exc.connection_invalidated or is_of_client


def is_lock_timeout(exc: Exception) -> bool:
    """Return whether the server has given up waiting for a lock."""
    return _code(exc) in _LOCK_TIMEOUTS


def is_read_only(exc: BaseException) -> bool:
    """Return whether the server has refused a write because it is not the primary, or the transaction is read-only."""
    return _code(exc) in _READ_ONLY


def needs_new_connection(exc: Exception) -> bool:
    """Return whether the server has refused a statement that another connection may be able to run.

    Either the server is no longer the primary, or a prepared statement is gone or has a column whose type has changed.
    """
    return is_read_only(exc) or _code(exc) in {"0A000", "26000"}


def translate(exc: Exception, where: str) -> Exception:
    """Return the store error for an error of SQLAlchemy or a driver. `where` names the database."""
    error: BaseException = getattr(exc, "orig", None) or exc
    code = _code(exc)
    text = str(error).strip().partition("\n")[0][:300]

    if code == _MYSQL_DUPLICATE_KEY:
        return StoreRejected(
            f"{where} refuses a value: {text}; use ids that differ in more than final spaces and, "
            "in a table that Celery has created, in more than case and accents"
        )
    if code in _TOO_LARGE or isinstance(exc, (sa_exc.DataError, sa_exc.IntegrityError, ValueError)):
        return StoreRejected(f"{where} refuses a value: {text}; store less, or enlarge the column that it names")
    for codes, fix in _TRANSIENT_FIXES:
        if code in codes:
            return StoreUnavailable(f"{where}: {text}; {fix}")
    if "too many c" in text.lower() or "connection slots" in text:
        return StoreUnavailable(f"{where}: {text}; raise the server's max_connections, or use a pooler")
    if isinstance(exc, sa_exc.OperationalError) and (refused := connect_error(error, where)):
        return refused

    for error_class, codes, parts, fix in _FIXES:
        if code in codes or (code is None and any(part in text for part in parts)):
            return error_class(f"{where}: {text}; {fix}")
    if isinstance(exc, (sa_exc.ProgrammingError, sa_exc.NotSupportedError)):
        return mark_unknown(StoreMisconfigured(f"{where}: {text}; check the URL's options and the server's version"))

    unavailable = StoreUnavailable(f"{where} is unavailable: {text}; check that the server is running and reachable")
    return unavailable if _is_of_connection(exc) else mark_unknown(unavailable)


def _is_of_connection(exc: Exception) -> bool:
    """Return whether an error shows that the server was not reached, as it has no code of the server."""
    code = _code(exc)
    is_of_driver = code is None or code in _MYSQL_CLIENT_ERRORS
    return isinstance(exc, OSError) or (isinstance(exc, sa_exc.OperationalError) and is_of_driver)
