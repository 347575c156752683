"""The audit log of a PostgreSQL, MySQL or MariaDB store, used by chaos tests.

Triggers write the log inside the audited transactions, so it contains exactly what was committed, by any process.
"""

# ruff: noqa: S608 - the statements hold only our own names

from __future__ import annotations

import zlib
from contextlib import suppress
from typing import Any

import sqlalchemy as sa

from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured
from celeriac.adapters.sql import failures
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL
from celeriac.adapters.sql.schema import DEAD, message
from celeriac_conformance.chaos.audit.base import ClaimEntry, RecordEntry, check_mark

_IS_AUDITED = "left({0}task_id, {{length}}) = '{{mark}}'".format

# A BEFORE INSERT trigger also fires for a result that is not stored because the task already has a SUCCESS.
_POSTGRESQL = (
    """CREATE TABLE {log} (number bigserial, task_id text, owner text, state text, result bytea,
                           at float8 DEFAULT date_part('epoch', clock_timestamp()))""",
    """CREATE FUNCTION {log}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF TG_OP = 'INSERT' THEN
            INSERT INTO {log} (task_id, state, result) VALUES (NEW.task_id, NEW.status, NEW.result);
        ELSE INSERT INTO {log} (task_id, owner) VALUES (OLD.task_id, NEW.owner);
        END IF;
        RETURN NEW;
    END $$""",
    (
        "CREATE TRIGGER {name} BEFORE INSERT ON {results} FOR EACH ROW "
        f"WHEN ({_IS_AUDITED('NEW.')}) EXECUTE FUNCTION {{log}}()"
    ),
    (
        "CREATE TRIGGER {name} AFTER UPDATE OF owner OR DELETE ON {messages} FOR EACH ROW "
        f"WHEN ({_IS_AUDITED('OLD.')}) EXECUTE FUNCTION {{log}}()"
    ),
)

_MYSQL_RESULT = "(task_id, state, result, at) VALUES (NEW.task_id, NEW.status, NEW.result, {now})"
_MYSQL_CLAIM = "(task_id, owner, at) VALUES (OLD.task_id, {0}, {{now}})".format
# A write that a stored SUCCESS refuses is an UPDATE that keeps the row's values, so it fires a trigger too.
_MYSQL_TRIGGERS = {
    "insert": ("AFTER INSERT ON {results}", _IS_AUDITED("NEW."), _MYSQL_RESULT),
    "update": ("AFTER UPDATE ON {results}", _IS_AUDITED("NEW."), _MYSQL_RESULT),
    "claim": (
        "AFTER UPDATE ON {messages}",
        _IS_AUDITED("OLD.") + " AND NOT (OLD.owner <=> NEW.owner)",
        _MYSQL_CLAIM("NEW.owner"),
    ),
    "delete": ("AFTER DELETE ON {messages}", _IS_AUDITED("OLD."), _MYSQL_CLAIM("NULL")),
}
_MYSQL = (
    "CREATE TABLE {log} (number serial, task_id varchar(255), owner char(36), state text, result longblob, at double)",
    *(
        f"CREATE TRIGGER {{prefix}}{name}` {event} FOR EACH ROW IF {condition} THEN INSERT INTO {{log}} {row}; END IF"
        for name, (event, condition, row) in _MYSQL_TRIGGERS.items()
    ),
)

_CREATE = {POSTGRESQL: _POSTGRESQL, MYSQL: _MYSQL}
_STOP = {
    POSTGRESQL: ("DROP FUNCTION IF EXISTS {log}() CASCADE",),
    MYSQL: tuple(f"DROP TRIGGER IF EXISTS {{prefix}}{name}`" for name in _MYSQL_TRIGGERS),
}
_DROP = "DROP TABLE IF EXISTS {log}"
_DELETE = tuple(f"DELETE FROM {name} WHERE {_IS_AUDITED('')}" for name in ("{messages}", "{results}"))


class SqlAuditLog:
    """The audit log of a database whose tables exist. Implements `celeriac_conformance.chaos.audit.base.AuditLog`.

    Args:
        mark: Prefix of the audited task ids: 4 to 40 characters of ``a-z 0-9 -``.
    """

    reply_to: str = ""

    def __init__(self, url: str, mark: str) -> None:
        check_mark(mark, chars_max=40)
        self._db = Database(url, {})
        family = self._db.family
        if family not in _CREATE:
            raise StoreMisconfigured(f"chaos cannot detect duplicate completions on {family}; use PostgreSQL or MySQL")
        quote = "`" if family == MYSQL else '"'
        schema = f"{quote}{self._db.schema.replace(quote, 2 * quote)}{quote}." if self._db.schema else ""
        stem = f"{quote}celeriac_{mark}"
        name = f"{stem}log{quote}"
        self._names = {"name": name, "log": schema + name, "prefix": schema + stem}
        results_schema = schema if self._db.named_schema else ""
        self._names |= {"messages": schema + message.name, "results": f"{results_schema}celery_taskmeta"}
        self._names |= {"mark": mark, "length": str(len(mark)), "now": "unix_timestamp(sysdate(6))"}

    def _query(self, *statements: str) -> list[Any]:
        """Run statements, in one transaction where the database allows it, and return their rows."""

        def run(conn: sa.Connection) -> list[Any]:
            results = (conn.exec_driver_sql(statement.format(**self._names)) for statement in statements)
            return [row for result in results if result.returns_rows for row in result]

        return self._db.write(run)

    def open(self) -> None:
        """Start logging. Raises one of `STORE_ERRORS`."""
        self._db.open(self._create)

    def _create(self) -> None:
        try:
            self._query(*_CREATE[self._db.family])
        except STORE_ERRORS:
            with suppress(*STORE_ERRORS):  # MySQL has committed each statement before the one that failed
                self._query(*_STOP[self._db.family], _DROP)
            raise

    def erase(self, queue: str) -> None:
        """Remove the audited tasks in any state, their results and the log itself, which must be open."""
        self._query(*_STOP[self._db.family], _DROP)
        # Dead letters must also leave their index.
        is_audited = message.c.task_id.startswith(self._names["mark"])
        self._db.write(failures.delete_where, is_audited & failures.IS_BURIED)
        self._query(*_DELETE)

    def close(self) -> None:
        """Close the connection. Logging continues until `erase` is called. Idempotent."""
        self._db.close()

    def completed(self) -> int:
        """Return the number of logged result writes."""
        return int(self._query("SELECT count(state) FROM {log}")[0][0])

    def waiting(self) -> int:
        """Return the number of audited messages still in the store, excluding dead letters."""
        query = f"SELECT count(*) FROM {{messages}} WHERE {_IS_AUDITED('')} AND state < {DEAD}"
        return int(self._query(query)[0][0])

    def claims(self) -> list[ClaimEntry]:
        """Return all claim entries, those of each task in commit order."""
        rows = self._query("SELECT task_id, owner, at FROM {log} WHERE state IS NULL ORDER BY number")
        return [ClaimEntry(task_id, owner and zlib.crc32(owner.encode()), at) for task_id, owner, at in rows]

    def records(self) -> list[RecordEntry]:
        """Return all logged result writes, with only the result as their payload."""
        rows = self._query("SELECT task_id, state, result, at FROM {log} WHERE state IS NOT NULL ORDER BY number")
        return [RecordEntry(*row) for row in rows]

    def damage(self) -> str:
        """Return an empty string, because no killed process had access to the server's files."""
        return ""
