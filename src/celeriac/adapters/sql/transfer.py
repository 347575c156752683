"""Listing, filling and emptying all of Celeriac's tables in a database.

This serves ``celeriac migrate``, which copies the contents of one store to another, and
``celeriac purge --everything``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import sqlalchemy as sa
from msgspec.structs import replace

from celeriac._core.model.message import Bury, Priority, Record
from celeriac._core.model.ports.transfer import (
    BackendTransfer,
    BrokerTransfer,
    Inventory,
    Role,
    StoredChord,
    StoredCompletion,
    StoredKey,
    StoredMessage,
    Transfer,
)
from celeriac._core.model.stores.priorities import priority_level
from celeriac.adapters.sql import chords, failures, kv, schema
from celeriac.adapters.sql.by_key import delete_matching, delete_rows
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.deadlines import BULK
from celeriac.adapters.sql.dialects import MYSQL, NEVER, NOW, POSTGRESQL, read_clock
from celeriac.adapters.sql.messages import NO_LANE, ROW_COLUMNS, decode_message, m, notifications_of, rows_of
from celeriac.adapters.sql.results import Results
from celeriac.adapters.sql.schema import DEAD, DELAYED, FAILED, IN_LANE, PARKED, READY, RETRY
from celeriac.adapters.sql.statements import BulkInsert, notify

_PAGE_ROWS = 200
_WAITING = schema.message.select().where((m.state + 0).in_((IN_LANE, READY, DELAYED, PARKED)))
"""``state + 0`` makes each page a range of the primary key."""
_DELIVERY_RANK = sa.case((m.locked_lane.is_not(None), -2), (m.lane_rank == RETRY, -1), else_=m.precedence)
"""The number by which `SqlBrokerTransfer.messages` sorts, before the id. It reproduces the order of delivery.

It is the message's ``precedence``, which is its priority with the smallest number first. Two negative numbers put
messages at the front of their ordered lane: -2 the message that the lane is waiting for, and -1 any other retry.
"""
_RELATED_NAME = re.compile("celery|celeriac|kombu")
_KEPT_TABLES = (schema.versions.name, schema.subscription.name)
"""They hold no data of tasks, and the senders and listeners that are connected rely on their rows."""
_REFERENCED_TABLES = {
    POSTGRESQL: sa.text("SELECT relname FROM pg_class WHERE oid IN (SELECT confrelid FROM pg_constraint)"),
    MYSQL: sa.text(
        "SELECT referenced_table_name FROM information_schema.referential_constraints "
        "WHERE unique_constraint_schema = DATABASE()"
    ),
}
"""The tables to which a foreign key refers. Emptying one could delete rows of the application."""


def _left_s(table: sa.Table) -> Any:
    return sa.case((table.c.expires_at < NEVER, table.c.expires_at - NOW)).label("left_s")


class _SqlTransfer(Transfer):
    def __init__(self, db: Database, result_tables: Sequence[sa.Table] = ()) -> None:
        self._db = db
        self._result_tables = result_tables
        self._insert_keys = BulkInsert(db.family, schema.kv, ("name", "data", "expires_at"))

    def _read(self, query: Any) -> Sequence[Any]:
        return self._db.read(lambda conn: list(conn.execute(query)), timeout=BULK)

    def _rows(self, query: Any, key: Any) -> Iterator[Any]:
        """Yield the rows of a query by pages, in the order of its unique column `key`."""
        page = query
        while rows := self._read(page.order_by(key).limit(_PAGE_ROWS)):
            yield from rows
            page = query.where(key > getattr(rows[-1], key.name))

    def read_keys(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        return self._db.read(kv.get_many, keys)

    def write_keys(self, entries: Sequence[StoredKey]) -> None:
        def write(conn: sa.Connection) -> None:
            kv.delete_many(conn, [entry.key for entry in entries])
            self._add_keys(conn, entries)

        self._db.write(write, timeout=BULK)

    def _cleared_tables(self, conn: sa.Connection, role: Role) -> list[sa.Table]:
        """Return the existing tables that `clear` empties in a database that the app uses in this role."""
        tables = [*schema.RESULTS.tables, *schema.HISTORY.tables]
        if role == "broker":
            tables += schema.BROKER.tables
        elif role == "result store":  # a table in another schema may be shared with the original of a copy
            local = [table for table in self._result_tables if table.schema in {None, self._db.schema}]
            query = _REFERENCED_TABLES.get(self._db.family)
            referenced = set() if query is None else set(conn.execute(query).scalars())
            tables += [table for table in local if table.name not in referenced]
        return [table for table in tables if table.name not in _KEPT_TABLES and schema.has_table(conn, table)]

    def inventory(self, role: Role) -> Inventory:
        def read(conn: sa.Connection) -> Inventory:
            count = sa.select(sa.func.count())
            tables = self._cleared_tables(conn, role)
            own = {table.name: conn.execute(count.select_from(table)).scalar_one() for table in tables}
            left = [table for table in self._result_tables if table not in tables and schema.has_table(conn, table)]
            others = {table.fullname for table in left}
            for name in {self._db.schema, self._db.named_schema}:
                others.update(filter(_RELATED_NAME.search, sa.inspect(conn).get_table_names(name)))
            return Inventory(own, sorted(others.difference(own, _KEPT_TABLES)))

        return self._db.read(read, timeout=BULK)

    def clear(self, role: Role) -> None:
        def delete(conn: sa.Connection) -> None:
            for table in self._cleared_tables(conn, role):
                delete_matching(conn, next(iter(table.primary_key)))

        self._db.write(delete, timeout=BULK)

    def _add_keys(self, conn: sa.Connection, entries: Sequence[StoredKey]) -> None:
        """Insert keys. If another transaction was first, this one fails and is repeated."""
        now = read_clock(conn)
        rows = [
            {"name": key.encode(), "data": value, "expires_at": NEVER if ttl_s is None else now + ttl_s}
            for key, value, ttl_s in entries
        ]
        if rows:
            self._insert_keys(conn, rows)


class SqlBrokerTransfer(_SqlTransfer, BrokerTransfer):
    """The contents of the broker's tables."""

    def queues(self) -> Sequence[str]:
        """Return the queues that have a message or a pause."""
        tables = (schema.message, schema.paused_queue, schema.paused_lane)
        return [name for (name,) in self._read(sa.union(*(sa.select(table.c.queue) for table in tables)))]

    def messages(self) -> Iterator[StoredMessage]:
        """Yield the ready, delayed and parked messages."""
        for (rank,) in sorted(self._read(_WAITING.with_only_columns(_DELIVERY_RANK).distinct())):
            for row in self._rows(_WAITING.where(rank == _DELIVERY_RANK), m.id):
                message = decode_message(row.data)
                if row.state == DELAYED:
                    message = replace(message, eta_at=row.due_at)
                stored = StoredMessage(str(row.id), message, row.attempt, row.crashes, row.history)
                if row.state == PARKED:
                    stored = stored._replace(burial=Bury(row.reason.decode(), parked=True), buried_at=row.due_at)
                yield stored

    def load_messages(self, messages: Mapping[str, StoredMessage], keep_s: float) -> None:
        """Store the messages that have not been copied before, in one transaction."""
        insert = BulkInsert(self._db.family, schema.message, (*ROW_COLUMNS, *NO_LANE, "attempt", "crashes", "history"))

        def load(conn: sa.Connection) -> None:
            values = kv.get_many(conn, list(messages))
            new = {key: messages[key] for key, value in zip(messages, values, strict=True) if value is None}
            self._add_keys(conn, [StoredKey(key, b"", keep_s) for key in new])
            _insert_letters(conn, list(new.values()))
            if rows := [_row_of(each) for each in new.values() if each.burial is None]:
                insert(conn, rows)
                notify(conn, notifications_of(rows))

        self._db.write(load, timeout=BULK)

    def cancellations(self) -> Iterator[tuple[str, float]]:
        """Yield all cancellations."""
        task_id = schema.cancellation.c.task_id
        return map(tuple, self._rows(sa.select(task_id, schema.cancellation.c.expires_at - NOW), task_id))

    def level_of(self, priority: Priority) -> int:
        """Return the level of a priority."""
        return priority_level(priority)

    def completions(self) -> Iterator[StoredCompletion]:
        """Yield the records of atomic tasks."""
        return map(StoredCompletion._make, self._rows(schema.completion.select(), schema.completion.c.name))

    def load_completions(self, completions: Sequence[StoredCompletion]) -> None:
        """Store records of atomic tasks in one transaction."""
        table = schema.completion

        def load(conn: sa.Connection) -> None:
            delete_rows(conn, table.c.name, [each.name for each in completions])
            conn.execute(table.insert(), [each._asdict() for each in completions])

        self._db.write(load, timeout=BULK)


def _row_of(stored: StoredMessage) -> dict[str, Any]:
    (row,) = rows_of([stored.message])
    return NO_LANE | row | {"attempt": stored.attempt, "crashes": stored.crashes, "history": stored.history}


def _insert_letters(conn: sa.Connection, messages: Sequence[StoredMessage]) -> None:
    """Insert those of the messages that are buried."""
    buried: list[tuple[int, Bury]] = []
    times: dict[int, float] = {}
    for each in messages:
        if each.burial is None:
            continue

        ended = FAILED if each.burial.failed else DEAD
        row = _row_of(each) | {
            "state": PARKED if each.burial.parked else ended,
            "due_at": each.buried_at,
            "reason": each.burial.reason.encode("utf-8", "backslashreplace"),
        }
        inserted: Any = conn.execute(schema.message.insert(), row).inserted_primary_key
        if not each.burial.parked:
            buried.append((inserted[0], each.burial))
            times[inserted[0]] = each.buried_at

    if buried:
        failures.index(conn, buried, times)


class SqlBackendTransfer(_SqlTransfer, BackendTransfer):
    """The contents of the tables of results, keys and chords."""

    def __init__(self, db: Database, results: Results) -> None:
        super().__init__(db, results.tables)
        self._results = results

    def entries(self) -> Iterator[StoredKey]:
        """Yield the keys that have not expired."""
        table = schema.kv
        for row in self._rows(sa.select(table, _left_s(table)).where(table.c.expires_at > NOW), table.c.name):
            yield StoredKey(row.name.decode(), row.data or b"", row.left_s)

    def records(self) -> Iterator[Record]:
        """Yield the records that have not expired."""
        for table in (self._results.tasks, self._results.groups):
            rows = self._rows(table.all_rows, table.table.c.id)
            yield from filter(None, (self._results.unexpired_record(row._asdict()) for row in rows))

    def load_records(self, records: Sequence[Record]) -> None:
        """Store records in one transaction."""
        self._db.write(lambda conn: self._results.write(conn, records, keeps_dates=True), timeout=BULK)

    def chords(self) -> Iterator[StoredChord]:
        """Yield the registered chords."""
        table = schema.chord
        # The row of a completed chord outlives its results, and then has a count of 0. Such a chord is left out.
        has_results = table.c.completed_by.is_(None) | (table.c.counted > 0)
        query = sa.select(table, _left_s(table)).where(table.c.expected.is_not(None), table.c.expires_at > NOW)
        for row in self._rows(query.where(has_results), table.c.id):
            yield self._db.read(chords.read_stored, row, timeout=BULK)
