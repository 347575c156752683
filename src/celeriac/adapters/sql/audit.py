"""The audit log of a PostgreSQL store, used by chaos tests.

Triggers write the log inside the audited transactions, so it contains exactly what was committed, by any process.
"""

from __future__ import annotations

import re
from typing import Any

import sqlalchemy as sa

from celeriac.adapters.base.audit import ClaimEntry, RecordEntry
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.dialects import POSTGRESQL
from celeriac.adapters.sql.schema import DEAD

_ID_PREFIX = re.compile(r"[a-z0-9-]{4,40}")

# A BEFORE INSERT trigger also fires for a result that is not stored because the task already has a SUCCESS.
_CREATE = """
CREATE TABLE {log} (number bigserial, task_id text, owner text, state text, result bytea,
                    at float8 DEFAULT date_part('epoch', clock_timestamp()));
CREATE FUNCTION {log}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF TG_OP = 'INSERT' THEN INSERT INTO {log} (task_id, state, result) VALUES (NEW.task_id, NEW.status, NEW.result);
    ELSE INSERT INTO {log} (task_id, owner) VALUES (OLD.task_id, NEW.owner);
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER {name} BEFORE INSERT ON {schema}celery_taskmeta FOR EACH ROW
    WHEN (starts_with(NEW.task_id, '{mark}')) EXECUTE FUNCTION {log}();
CREATE TRIGGER {name} AFTER UPDATE OF owner OR DELETE ON {schema}celeriac_message FOR EACH ROW
    WHEN (starts_with(OLD.task_id, '{mark}')) EXECUTE FUNCTION {log}()
"""
_ERASE = """
DROP FUNCTION IF EXISTS {log}() CASCADE;
DROP TABLE IF EXISTS {log};
DELETE FROM {schema}celeriac_message WHERE starts_with(task_id, '{mark}');
DELETE FROM {schema}celery_taskmeta WHERE starts_with(task_id, '{mark}')
"""


class SqlAuditLog:
    """The audit log of a database whose tables exist. Implements `celeriac.adapters.base.audit.AuditLog`.

    Args:
        mark: Prefix of the audited task ids: 4 to 40 characters of ``a-z 0-9 -``.
    """

    reply_to: str = ""

    def __init__(self, url: str, mark: str) -> None:
        if not _ID_PREFIX.fullmatch(mark):
            raise ValueError(f"mark={mark!r} must be 4 to 40 of a-z, 0-9 and -")
        self._db = Database(url, {})
        if self._db.family != POSTGRESQL:
            raise StoreMisconfigured(f"chaos cannot detect duplicate completions on {self._db.family}; use PostgreSQL")
        schema = '"{}".'.format(self._db.schema.replace('"', '""')) if self._db.schema else ""
        name = f'"celeriac_{mark}log"'
        self._names = {"schema": schema, "name": name, "log": schema + name, "mark": mark}

    def _query(self, statement: str) -> list[Any]:
        def run(conn: sa.Connection) -> list[Any]:
            result = conn.exec_driver_sql(statement.format(**self._names))
            return list(result) if result.returns_rows else []

        return self._db.write(run)

    def open(self) -> None:
        """Start logging. Raises one of `STORE_ERRORS`."""
        self._db.open(lambda: self._query(_CREATE))

    def erase(self, queue: str) -> None:
        """Remove the audited tasks in any state, their results and the log itself, which must be open."""
        self._query(_ERASE)

    def close(self) -> None:
        """Close the connection. Logging continues until `erase` is called. Idempotent."""
        self._db.close()

    def completed(self) -> int:
        """Return the number of logged result writes."""
        return int(self._query("SELECT count(state) FROM {log}")[0][0])

    def waiting(self) -> int:
        """Return the number of audited messages still in the store, excluding dead letters."""
        query = "SELECT count(*) FROM {schema}celeriac_message WHERE starts_with(task_id, '{mark}') AND state < "
        return int(self._query(query + str(DEAD))[0][0])

    def claims(self) -> list[ClaimEntry]:
        """Return all claim entries, those of each task in commit order."""
        rows = self._query("SELECT task_id, hashtext(owner), at FROM {log} WHERE state IS NULL ORDER BY number")
        return [ClaimEntry(*row) for row in rows]

    def records(self) -> list[RecordEntry]:
        """Return all logged result writes, with only the result as their payload."""
        rows = self._query("SELECT task_id, state, result, at FROM {log} WHERE state IS NOT NULL ORDER BY number")
        return [RecordEntry(*row) for row in rows]

    def damage(self) -> str:
        """Return an empty string, because no killed process had access to the server's files."""
        return ""
