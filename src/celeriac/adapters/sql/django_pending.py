"""The changes that wait for the commit of one of Django's transactions, such as a revocation (ADR 29).

A revocation or a change of a schedule that is requested inside ``atomic()`` must take effect only if the transaction
commits. Such a *change* is a function that is called after the commit.

The changes are kept in a list in memory, which one callback of ``on_commit`` applies. Django drops the callbacks of an
``atomic()`` block that is rolled back, but not those that ``transaction.savepoint_rollback()`` should undo. So the
database decides: the transaction writes the length of the list to a row of its own, the *counter*. Any rollback
restores an earlier length, and the changes beyond it are forgotten. No other transaction uses that row, so nobody waits
for it.

The commit frees the user's row locks and shows the transaction's messages before the callback has run. The next request,
or a task of that transaction, could then overtake the changes. But the counter is visible from the commit until they are
made, so whoever is about to rely on them first waits for the counters that it can see (`await_committed_changes`).

A read-only transaction has no data with which a change could be committed, so its changes are made at once.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import sqlalchemy as sa
from django.db import Error as DjangoError

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.ids import new_id
from celeriac._core.model.marks.cancel_scope import REVOKED_ID_S, revocable_ids
from celeriac._core.model.message import Message
from celeriac._core.model.ports import PendingChange, Transactions
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.pending_changes import apply_changes
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.sql import django_test_case, schema
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.dialects import MYSQL, SQLITE, is_read_only
from celeriac.adapters.sql.transactions import SqlTransactions

_COUNTER_S = 30 * 86400.0
"""The lifetime of a counter. One is left behind only by a process that dies just after its commit."""
_COUNTER_PREFIX = b"pending-changes:"
_COUNTERS_END = b"pending-changes;"
"""Sorts just after all keys with the prefix, because the semicolon follows the colon in ASCII."""
_AWAIT_S_MAX = 5.0
"""A process that has not made its changes by then is taken to have died."""
_ABANDONED_S = 3600.0
"""The new lifetime of a counter whose process is taken to have died. It tells others not to wait for that counter."""
_POLL_FIRST_S = 0.002
_POLL_MAX_S = 0.1

log = logging.getLogger("celeriac.client")
_is_applying: ContextVar[bool] = ContextVar("celeriac_is_applying_changes", default=False)


class _TransactionRecord:
    """What one transaction has sent, and what it has yet to change. Django calls it after the commit."""

    def __init__(self, connection: Any) -> None:
        self.sent_ids: set[str] = set()
        """The ids by which its messages can be revoked, including those that a savepoint has undone."""
        self._connection = connection
        self._changes: list[PendingChange] = []
        self._table = ""
        self._key = _COUNTER_PREFIX + new_id().encode()

    def add(self, change: PendingChange, table: str) -> None:
        """Append a change, and write the new length to the counter in `table`."""
        if self._connection.needs_rollback:  # Django refuses every query then
            text = "The atomic() block is going to be rolled back after an error, so %s is not made"
            log.warning(text, change.description, extra={"action": "change_rolled_back"})
            return

        self._table = table
        count = len(self.surviving())

        # Not an upsert: on MySQL, a statement that finds no row may lock the gap in which workers insert theirs.
        if count:
            self._execute("UPDATE {} SET data = %s WHERE name = %s", b"%d" % (count + 1), self._key)
        elif not self._create_counter():
            # The transaction is read-only, so the change is made at once.
            change.apply()
            return
        self._changes.append(change)

    def _create_counter(self) -> bool:
        """Insert the counter with a length of one, and return False if the transaction is read-only."""
        expires_at = time.time() + _COUNTER_S
        is_created = True

        # On PostgreSQL, a refused statement would abort the user's transaction.
        self._execute("SAVEPOINT celeriac_counter")
        try:
            self._execute("INSERT INTO {} (name, data, expires_at) VALUES (%s, %s, %s)", self._key, b"1", expires_at)
        except DjangoError as exc:
            if not is_read_only(exc.__cause__ or exc):
                raise
            self._execute("ROLLBACK TO SAVEPOINT celeriac_counter")
            is_created = False
        self._execute("RELEASE SAVEPOINT celeriac_counter")

        return is_created

    def surviving(self) -> Sequence[PendingChange]:
        """Forget the changes that were rolled back, and return the others."""
        if self._changes and not self._connection.needs_rollback:
            row = self._execute("SELECT data FROM {} WHERE name = %s", self._key)
            count = 0 if row is None else int(bytes(row[0]))
            del self._changes[count:]
        return self._changes

    def revokes(self, task_id: str) -> bool:
        """Return whether a surviving change revokes this id. That takes a query only if some change has named it."""
        is_named = any(task_id in change.revoked_ids for change in self._changes)
        return is_named and any(task_id in change.revoked_ids for change in self.surviving())

    def __call__(self) -> None:
        # As a change of its own, so that an error in reading the counter is logged like the others.
        apply_changes([PendingChange("each of its revocations and changes of schedules", self._apply)])

    def _apply(self) -> None:
        changes = self.surviving()
        if not changes:
            return

        token = _is_applying.set(True)
        try:
            apply_changes(changes)
        finally:
            _is_applying.reset(token)

        with suppress(DjangoError):  # the counter expires by itself
            self._execute("DELETE FROM {} WHERE name = %s", self._key)

    def _execute(self, statement: str, *parameters: object) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(statement.format(self._table), parameters)
            return cursor.fetchone() if cursor.description else None


class DjangoPendingChanges:
    """The `PendingChanges` of the transaction on a connection, of which `will_commit` is true.

    Args:
        connection: Django's connection.
        open_part: Returns the `Broker.transactions` of the open broker in the same database.
    """

    def __init__(self, connection: Any, open_part: Callable[[], Transactions | None]) -> None:
        self._connection = connection
        self._open_part = open_part

    def add(self, change: PendingChange) -> None:
        """Make a change after the commit, unless it is rolled back before."""
        _record_of(self._connection).add(change, self._name_of(schema.kv))

    def surviving(self) -> Sequence[PendingChange]:
        """Return the changes that have not been rolled back, in order."""
        return _record_of(self._connection).surviving()

    def revokes(self, task_id: str) -> bool:
        """Return whether a change that has not been rolled back revokes this id."""
        return _record_of(self._connection).revokes(task_id)

    def cancel_sent(self, ids: Sequence[str]) -> None:
        """Cancel, within the transaction, those of these calls that it has sent itself.

        A worker could otherwise start them between the commit and their revocation.
        """
        sent_ids = _record_of(self._connection).sent_ids
        own_ids = [task_id for task_id in ids if task_id in sent_ids]
        if not own_ids or self._connection.needs_rollback:
            return

        table = self._name_of(schema.cancellation)
        insert = f"INSERT INTO {table} (task_id, revoked_at, keep_s, expires_at) VALUES (%s, %s, %s, %s)"  # noqa: S608 - our own name
        if self._connection.vendor == MYSQL:
            insert = insert.replace("INSERT", "INSERT IGNORE", 1)
        else:
            insert += " ON CONFLICT DO NOTHING"

        now = time.time()
        with self._connection.cursor() as cursor:
            for task_id in own_ids:
                # An id that is used again may have a cancellation, which MySQL would lock even for an ignored insert.
                cursor.execute(f"SELECT 1 FROM {table} WHERE task_id = %s", [task_id])  # noqa: S608 - our own name
                if cursor.fetchone() is None:
                    cursor.execute(insert, [task_id, now, REVOKED_ID_S, now + REVOKED_ID_S])

    def _name_of(self, table: sa.Table) -> str:
        transactions = self._open_part()
        assert isinstance(transactions, SqlTransactions)
        return transactions.name_of(table)


def await_committed_changes(connection: Any, open_part: Callable[[], Transactions | None]) -> None:
    """Wait, for a few seconds at most, until the transactions that have committed have made their changes.

    `connection` is the caller's own connection of Django, and `open_part` is as for `DjangoPendingChanges`.
    """
    # In two cases the wait could not end. A caller that is making its own changes would wait for its own counter. And
    # SQLite has only one writer at a time, so other changes may have to wait for the caller's transaction.
    if _is_applying.get() or (connection.vendor == SQLITE and connection.in_atomic_block):
        return

    # The caller may need only another store, and reports an outage of this one where it needs it.
    with suppress(OperationalError, *STORE_ERRORS):
        transactions = open_part()
        assert isinstance(transactions, SqlTransactions)
        _await_counters(transactions.database)


def _await_counters(db: Database) -> None:
    """Wait for the counters that are visible now. Later ones do not count, or a busy site would keep the caller waiting."""
    counters = db.read(_visible_counters)
    backoff = Backoff(_POLL_FIRST_S, _POLL_MAX_S)
    ends_at = time.monotonic() + _AWAIT_S_MAX
    while counters and time.monotonic() < ends_at:
        time.sleep(backoff.next_delay())
        counters &= db.read(_visible_counters)

    if counters:
        text = "%d committed transactions have not made their revocations or changes of schedules; their processes may have died"
        log.warning(text, len(counters), extra={"action": "change_after_commit_missing"})
        db.write(_abandon_counters, sorted(counters))


def _visible_counters(conn: sa.Connection) -> set[bytes]:
    kv = schema.kv.c
    # A live counter expires in `_COUNTER_S`, and an abandoned one within `_ABANDONED_S`, which tells them apart.
    is_awaited = kv.expires_at + 0 > time.time() + 2 * _ABANDONED_S  # the sum keeps the server from using that index
    query = sa.select(kv.name).where(kv.name >= _COUNTER_PREFIX, kv.name < _COUNTERS_END, is_awaited)
    return set(map(bytes, conn.scalars(query)))


def _abandon_counters(conn: sa.Connection, names: Sequence[bytes]) -> None:
    conn.execute(sa.update(schema.kv).where(schema.kv.c.name.in_(names)).values(expires_at=time.time() + _ABANDONED_S))


def will_commit(connection: Any) -> bool:
    """Return whether the connection is in an ``atomic()`` block whose end commits, or stands for a commit in a test.

    With autocommit off, the program commits by itself, and Django may never call the callbacks.
    """
    if django_test_case.is_in_test_case(connection):
        return django_test_case.is_in_own_block(connection)
    return bool(connection.in_atomic_block and connection.commit_on_exit)


def note_sent(connection: Any, messages: Sequence[Message]) -> None:
    """Remember messages that are sent in the connection's transaction, for `DjangoPendingChanges.cancel_sent`."""
    if will_commit(connection):
        _record_of(connection).sent_ids.update(revocable_ids(*messages))


def _record_of(connection: Any) -> _TransactionRecord:
    """Return the record of the connection's transaction, and create it at the first use."""
    if django_test_case.is_in_test_case(connection):
        blocks = django_test_case.own_blocks(connection)
        if not isinstance(blocks.on_commit, _TransactionRecord):
            blocks.on_commit = _TransactionRecord(connection)
        return blocks.on_commit

    callbacks = connection.run_on_commit
    for _savepoints, callback, _is_robust in callbacks[:1]:
        if isinstance(callback, _TransactionRecord):
            return callback

    # It goes first, because Django drops the remaining callbacks if one of the user's raises.
    record = _TransactionRecord(connection)
    connection.on_commit(record)
    callbacks.insert(0, callbacks.pop())
    return record
