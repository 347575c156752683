"""Task results and saved groups in Celery's two tables.

Existing tables are used as they are, whichever release of Celery created them. Tables that Celeriac creates have larger
types and one more column, ``expires_at``, with which each row expires at its own time. A row without it may be
Celery's, and a project that runs no scheduler may have kept it for years. So writers never delete such a row. As on
Celery, ``celery.backend_cleanup`` does, once it is older than ``result_expires``.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from functools import cache
from hashlib import sha256
from typing import Any

import sqlalchemy as sa
from msgspec.structs import replace
from sqlalchemy.dialects import postgresql

from celeriac._core.model.errors import BackendRejected
from celeriac._core.model.message import Record
from celeriac._core.model.states import PENDING, READY_STATES, SUCCESS
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.records import SAVED_GROUP, RecordHead, encode_failure
from celeriac._core.wire.result_formats import JSON_ONLY
from celeriac._core.wire.serialization.serializers import serializer_named
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured
from celeriac.adapters.sql import chords, schema
from celeriac.adapters.sql.by_key import delete_some
from celeriac.adapters.sql.database import BATCH_ROWS, CLEAN_EACH_S, Database, Row, cleanup_pause_s
from celeriac.adapters.sql.dialects import (
    BYTES,
    MOMENT,
    MYSQL,
    NEVER,
    NEVER_REUSES_IDS,
    POSTGRESQL,
    SECONDS,
    SERIAL,
    TEXT,
    name_type,
)
from celeriac.adapters.sql.rows import columns_of, done_at, record_of
from celeriac.adapters.sql.statements import BulkInsert, fetch, notify

_GROUP_STATE = "GROUP"
_ID_CHARS_MAX = 155
_LONG_ID = b"\0celeriac-id\0"
"""The prefix of a result column that begins with the whole id, because the row has a shortened one."""
_ADDRESS = re.compile(r"[0-9a-f-]{32,36}")
"""The form of a ``reply_to`` that is notified. A record with any other, such as an empty one, wakes nobody."""


def result_channel(reply_to: str) -> str:
    """Return the channel on which the process with this address receives the ids of its new results."""
    return f"celeriac_{reply_to}"


def _notify_senders(conn: sa.Connection, records: Sequence[Record]) -> None:
    """Wake the processes that wait for these records, after the commit."""
    notify(conn, [(result_channel(each.reply_to), each.id) for each in records if _ADDRESS.fullmatch(each.reply_to)])


def task_table(name: str = "celery_taskmeta", schema_name: str | None = None) -> sa.Table:
    """Return the definition of the table of task results."""
    return _table(
        name,
        schema_name,
        "task",
        sa.Column("status", sa.String(50)),
        sa.Column("traceback", TEXT),
        *(sa.Column(each, BYTES) for each in ("children", "args", "kwargs", "stamps")),
        *(sa.Column(each, name_type(155)) for each in ("name", "worker", "queue")),
        sa.Column("retries", sa.Integer),
    )


def group_table(name: str = "celery_tasksetmeta", schema_name: str | None = None) -> sa.Table:
    """Return the definition of the table of saved groups."""
    return _table(name, schema_name, "taskset")


def _table(name: str, schema_name: str | None, kind: str, *columns: sa.Column[Any]) -> sa.Table:
    return sa.Table(
        name,
        sa.MetaData(),
        sa.Column("id", SERIAL, sa.Sequence(f"{kind}_id_sequence", schema=schema_name), primary_key=True),
        sa.Column(f"{kind}_id", name_type(_ID_CHARS_MAX), unique=True),
        sa.Column("result", BYTES),
        sa.Column("date_done", MOMENT, index=True),
        *columns,
        sa.Column("expires_at", SECONDS),
        schema=schema_name,
        info={NEVER_REUSES_IDS: True},
    )


@cache
def _tables(
    tasks: tuple[str, str | None], groups: tuple[str, str | None], *, by_search_path: bool
) -> tuple[sa.Table, sa.Table]:
    """Return both tables, each given by its name and schema. All backends of a process share them, so do not change them."""
    tables = task_table(*tasks), group_table(*groups)
    if by_search_path:
        for table in tables:
            _leave_to_search_path(table)
    return tables


def _leave_to_search_path(table: sa.Table) -> None:
    """Exempt a table and its sequence from the engine's schema, so that they are found as Celery finds them."""
    items: tuple[Any, ...] = (table, table.c.id.default)
    for item in items:
        item._use_schema_map = False  # noqa: SLF001 - SQLAlchemy's public map cannot leave a name unqualified


class ResultTable:
    """The statements for one of the two tables.

    Args:
        present: The names of the columns that the table has in the database.
        kept_states: The states of the rows that a write does not replace.
    """

    def __init__(
        self, db: Database, table: sa.Table, present: Collection[str], kept_states: Collection[str] = (SUCCESS,)
    ) -> None:
        self.table = table
        self.present = present
        key = table.c["task_id" if "task_id" in table.c else "taskset_id"]
        self._key = key
        self._names = [each.name for each in table.c if each.name in present and each.name != "id"]
        self._upserts = db.family == POSTGRESQL

        now = sa.bindparam("now", type_=SECONDS)
        self._is_expired: sa.ColumnElement[bool] = sa.false()
        if "expires_at" in present:
            self._is_expired = sa.func.coalesce(table.c.expires_at, NEVER) <= now
        # A write replaces a row unless it is in one of `kept_states` and has not expired. Groups have no state.
        replaceable: sa.ColumnElement[bool] = sa.true()
        if "status" in table.c:
            replaceable = sa.and_(*map(table.c.status.is_distinct_from, sorted(kept_states))) | self._is_expired

        named = db.among(key, "ids")
        self._read = sa.select(*(table.c[name] for name in self._names)).where(named, ~self._is_expired)
        self.all_rows = sa.select(table.c.id, *self._read.selected_columns)
        self._read_one = sa.select(*self._read.selected_columns).where(key == sa.bindparam("key"), ~self._is_expired)

        status = table.c.status if "status" in table.c else sa.null()
        self._lock = sa.select(key.label("record_id"), status.label("status")).where(named).with_for_update()
        self._update = table.update().where(key == sa.bindparam("record_id"), replaceable)
        self._touch = table.update().where(named, ~replaceable).values(id=table.c.id) if db.family == MYSQL else None
        self._delete = table.delete().where(named)
        self._delete_replaceable = self._delete.where(replaceable)

        def upsert(insert: postgresql.Insert) -> postgresql.Insert:
            values = {name: insert.excluded[name] for name in self._names if name != key.name}
            return insert.on_conflict_do_update(index_elements=[key], set_=values, where=replaceable)

        self._insert = BulkInsert(db.family, table, self._names, upsert)

    def write(self, conn: sa.Connection, rows: Mapping[str, Row]) -> None:
        """Insert or replace rows, which are given by their ids. A SUCCESS is not replaced."""
        now = time.time()
        # Sorted, so that concurrent writers lock in the same order.
        new = {_key_of(each): self._stored_row(each, rows[each]) for each in sorted(rows)}

        # Without an upsert, the rows that exist are locked and updated, and only the others stay in `new`.
        if not self._upserts:
            states: dict[str, str | None] = {}
            for ids in batched(list(new), BATCH_ROWS):
                states |= {row.record_id: row.status for row in conn.execute(self._lock, {"ids": ids})}
            found = [key for key in states if key in new]
            if found:
                # On MySQL, `_touch` updates the rows that have a SUCCESS without changing them. That fires the triggers
                # with which the chaos tests record writes, so they also see the writes that a SUCCESS has refused.
                if self._touch is not None:
                    kept = [key for key in found if states[key] == SUCCESS]
                    if kept:
                        conn.execute(self._touch, {"ids": kept, "now": now})
                conn.execute(self._update, [new.pop(key) | {"record_id": key, "now": now} for key in found])

        if new:
            self._insert(conn, list(new.values()), now=now)

    def _stored_row(self, record_id: str, values: Row) -> Row:
        """Return the values to store for a record, in the columns that the table has.

        An id that is too long for its column is shortened. The result column then has `_LONG_ID`, the whole id and a
        zero byte before the result, and `with_whole_id` takes them apart again.
        """
        row = {name: values.get(name) for name in self._names}
        row[self._key.name] = _key_of(record_id)
        if len(record_id) > _ID_CHARS_MAX:
            row["result"] = b"%b%b\0%b" % (_LONG_ID, record_id.encode(), values["result"])
        return row

    def with_whole_id(self, row: Row) -> Row:
        """Return a stored row as it was given to `write`."""
        if len(row[self._key.name] or "") < _ID_CHARS_MAX or not bytes(row["result"] or b"").startswith(_LONG_ID):
            return row
        record_id, _, result = bytes(row["result"]).removeprefix(_LONG_ID).partition(b"\0")
        return row | {self._key.name: record_id.decode(), "result": result}

    def read(self, conn: sa.Connection, ids: Sequence[str]) -> dict[str, Row]:
        """Return the unexpired rows with these ids."""
        keys = [_key_of(each) for each in ids]
        if len(keys) == 1:  # the usual case, for which an array costs more than the lookup
            found = [fetch(conn, self._read_one, {"key": keys[0], "now": time.time()})]
        else:
            found = [fetch(conn, self._read, {"ids": some, "now": time.time()}) for some in batched(keys, BATCH_ROWS)]
        rows = (self.with_whole_id(dict(zip(self._names, row, strict=True))) for some in found for row in some)
        return {row[self._key.name]: row for row in rows}

    def delete(self, conn: sa.Connection, ids: Sequence[str], keep_success: bool = False) -> None:
        """Delete the rows with these ids."""
        statement = self._delete_replaceable if keep_success else self._delete
        for some in batched([_key_of(each) for each in ids], BATCH_ROWS):
            conn.execute(statement, {"ids": some, "now": time.time()})

    def delete_expired(self, conn: sa.Connection, expires_s: float) -> int:
        """Delete one batch of the rows that are older than `expires_s`, and whose own expiry has passed."""
        if "expires_at" not in self._names:
            return 0
        return self._delete_older(conn, expires_s, self.table.c.expires_at <= time.time())

    def delete_without_expiry(self, conn: sa.Connection, expires_s: float) -> int:
        """Delete one batch of the rows that are older than `expires_s`, and have no expiry of their own."""
        has_no_expiry = self.table.c.expires_at.is_(None) if "expires_at" in self._names else sa.true()
        return self._delete_older(conn, expires_s, has_no_expiry)

    def _delete_older(self, conn: sa.Connection, age_s: float, condition: sa.ColumnElement[bool]) -> int:
        is_old = self.table.c.date_done < _naive_utc(max(0.0, time.time() - age_s))
        return delete_some(conn, self.table.c.id, is_old, condition)


class Results:
    """The results in one database, for the backend and for a broker that commits them with its acknowledgements.

    Args:
        options: ``result_formats``, ``result_expires_s``, ``create_tables``, and ``database_table_names`` and
            ``database_table_schemas`` with the keys ``task`` and ``group``.
    """

    tasks: ResultTable
    groups: ResultTable
    _unfinished_tasks: ResultTable
    """The same table as `tasks`, with writes that replace no final state."""

    def __init__(self, db: Database, options: Mapping[str, Any]) -> None:
        self._db = db
        self._formats = options.get("result_formats", JSON_ONLY)
        self._expires_s: float | None = options.get("result_expires_s")
        self._may_create = options.get("create_tables", True)

        names = options.get("database_table_names") or {}
        schemas = options.get("database_table_schemas") or {}
        if not isinstance(names, Mapping) or not isinstance(schemas, Mapping):
            raise StoreMisconfigured(
                "database_table_names and database_table_schemas must be dictionaries with the keys 'task' and 'group'"
            )
        # The two differ if the user has named no schema, and our own tables are in PostgreSQL's schema "celeriac".
        # Celery's tables must then stay where Celery looks for them.
        self.tables = _tables(
            (names.get("task") or "celery_taskmeta", schemas.get("task")),
            (names.get("group") or "celery_tasksetmeta", schemas.get("group")),
            by_search_path=db.schema != db.named_schema,
        )
        self._clean_at = -math.inf

    def prepare(self) -> None:
        """Create the tables that are missing, and find out which columns they have."""
        db = self._db
        missing = [table for table in self.tables if not db.read(schema.has_table, table)]
        if missing and self._may_create:
            schema.change_schema(db, schema.create_tables, missing)
        self.tasks, self.groups = (db.read(self._inspect, table) for table in self.tables)
        self._unfinished_tasks = ResultTable(db, self.tasks.table, self.tasks.present, READY_STATES)

    def _inspect(self, conn: sa.Connection, table: sa.Table) -> ResultTable:
        columns = schema.column_names(conn, table)  # first, because it reports a missing table
        return ResultTable(self._db, schema.as_created(conn, table), columns)

    def write(self, conn: sa.Connection, records: Sequence[Record], *, keeps_dates: bool = False) -> None:
        """Store records and notify the processes that wait for them. Unless `keeps_dates`, they are dated now."""
        now = time.time()
        tasks: dict[str, Row] = {}
        groups: dict[str, Row] = {}
        for record in records:
            rows = groups if record.id.startswith(SAVED_GROUP) else tasks
            key = record.id.removeprefix(SAVED_GROUP)
            # Of several records with the same id, the last one wins, unless an earlier one is a SUCCESS.
            if key not in rows or rows[key]["status"] != SUCCESS:
                rows[key] = _row_of(record, now)
                if keeps_dates:
                    rows[key]["date_done"] = _naive_utc(done_at(record) or now)

        if tasks:
            self.tasks.write(conn, tasks)
        if groups:
            self.groups.write(conn, groups)
        _notify_senders(conn, records)

    def write_unless_ready(self, conn: sa.Connection, record: Record) -> None:
        """Store the record of a task unless it has a final state."""
        self._unfinished_tasks.write(conn, {record.id: _row_of(record, time.time())})
        _notify_senders(conn, [record])

    def record_rejection(self, records: Sequence[Record], error: Exception) -> None:
        """Store a FAILURE in place of final records that the database has refused, so that nobody waits for them."""
        serializer = serializer_named(self._formats.written)
        failures = [
            encode_failure(
                RecordHead(each.id, expires_s=each.expires_s, reply_to=each.reply_to, serializer=serializer),
                BackendRejected(str(error)),
                None,
                time.time(),
            )
            for each in records
            if each.state in READY_STATES
        ]

        with suppress(*STORE_ERRORS):  # the caller raises the first error
            self._db.write(self.write, failures)

    def read(self, conn: sa.Connection, ids: Sequence[str]) -> list[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        task_ids, group_ids = _by_table(ids)
        found = {
            key: record_of(key, row["status"], row, self._formats)
            for key, row in self.tasks.read(conn, task_ids).items()
            if _has_record(row)
        }
        for key, row in self.groups.read(conn, group_ids).items():
            found[SAVED_GROUP + key] = record_of(SAVED_GROUP + key, _GROUP_STATE, row, self._formats)
        return [found.get(each) for each in ids]

    def unexpired_record(self, row: Row) -> Record | None:
        """Return the record of a row of either table with the time that it has left, or None."""
        table = self.groups if "taskset_id" in row else self.tasks
        row = table.with_whole_id(row)

        expires_at = row.get("expires_at")
        if expires_at is None and self._expires_s and row["date_done"]:
            done = row["date_done"]
            expires_at = done.replace(tzinfo=done.tzinfo or timezone.utc).timestamp() + self._expires_s
        left_s = None if expires_at is None or expires_at >= NEVER else expires_at - time.time()
        if left_s is not None and left_s <= 0:
            return None

        if "taskset_id" in row:
            record = record_of(SAVED_GROUP + row["taskset_id"], _GROUP_STATE, row, self._formats)
        elif _has_record(row):
            record = record_of(row["task_id"], row["status"], row, self._formats)
        else:
            return None
        return replace(record, expires_s=left_s)

    def forget(self, conn: sa.Connection, ids: Sequence[str]) -> None:
        """Delete records."""
        task_ids, group_ids = _by_table(ids)
        self.tasks.delete(conn, task_ids)
        self.groups.delete(conn, group_ids)

    def clean_all(self) -> None:
        """Delete all expired results, including the rows that Celery has written. Each batch is a transaction."""
        if not self._expires_s:
            return

        for table in (self.tasks, self.groups):
            for delete_batch in (table.delete_expired, table.delete_without_expiry):
                while self._db.write(delete_batch, self._expires_s):
                    pass

    def clean_if_due(self) -> None:
        """Delete a batch of expired results now and then, or at every call while more are waiting."""
        now = time.monotonic()
        if not self._expires_s or now < self._clean_at:
            return
        self._clean_at = now + CLEAN_EACH_S
        with suppress(*STORE_ERRORS):  # the caller's own work has succeeded, and the rows can wait
            deleted = [self._db.write(table.delete_expired, self._expires_s) for table in (self.tasks, self.groups)]
            deleted.append(self._db.write(chords.delete_expired))  # they hold copies of results
            self._clean_at = now + cleanup_pause_s(max(deleted))


def _key_of(record_id: str) -> str:
    """Return an id that fits Celery's column: the id itself, or its beginning and a digest."""
    if len(record_id) <= _ID_CHARS_MAX:
        return record_id
    digest = f"!{sha256(record_id.encode()).hexdigest()}"
    return record_id[: _ID_CHARS_MAX - len(digest)] + digest


def _has_record(row: Row) -> bool:
    """Return whether a task's row holds a record. One that is PENDING without a result counts as missing."""
    return row["status"] is not None and (row["status"] != PENDING or row["result"] is not None)


def _row_of(record: Record, now: float) -> Row:
    expires_at = NEVER if record.expires_s is None else now + record.expires_s
    return columns_of(record) | {"status": record.state, "date_done": _naive_utc(now), "expires_at": expires_at}


def _by_table(ids: Sequence[str]) -> tuple[list[str], list[str]]:
    return (
        [each for each in ids if not each.startswith(SAVED_GROUP)],
        [each.removeprefix(SAVED_GROUP) for each in ids if each.startswith(SAVED_GROUP)],
    )


def _naive_utc(at: float) -> datetime:
    return datetime.fromtimestamp(at, timezone.utc).replace(tzinfo=None)
