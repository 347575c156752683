"""The changes that wait for the commit of one of Django's transactions, such as a revocation (docs/design/sql.md).

A revocation or a change of a schedule that is requested inside ``atomic()`` must take effect only if the transaction
commits. Such a *pending change* is a function that is called after the commit.

The changes are kept in a list in memory, which one callback of ``on_commit`` applies. Django drops the callbacks of an
``atomic()`` block that is rolled back, but not those that ``transaction.savepoint_rollback()`` should undo. So the
database decides: the transaction writes the length of the list to a row of its own, the *counter*. Any rollback
restores an earlier length, and the changes beyond it are forgotten. No other transaction uses that row, so nobody waits
for it.

The commit frees the user's row locks and shows the transaction's messages before the callback has run. The next
request, or a task of that transaction, could then overtake the changes. But the counter is visible from the commit
until they are made, so whoever is about to rely on them first waits for the counters that it can see
(`await_committed_changes`).

Making the changes may take any length of time, so the age of a counter does not show whether its process has died.
Instead, a thread of that process *renews* the counter twice a second, by moving its expiry. Whoever is still waiting for
a living process after `_AWAIT_S_MAX` raises an error.

Whoever waits for a counter that has not been renewed for five seconds takes the place of its process. The transaction
has written a row with each change's `PendingChange.record`. The waiter renews the counter, so that all others keep
waiting, and makes the changes from those rows. A later change of a schedule therefore comes after them. Then the waiter
deletes the rows and *abandons* the counter, after which nobody waits for it. Workers look for such counters too.

A read-only transaction has no data with which a change could be committed, so its changes are made at once.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import partial
from typing import Any

import sqlalchemy as sa
from django.db import Error as DjangoError

from celeriac._core.model.errors import BackendUnavailable, ImproperlyConfigured, OperationalError
from celeriac._core.model.ids import new_id
from celeriac._core.model.marks.cancel_scope import REVOKED_ID_S, revocable_ids
from celeriac._core.model.message import Message
from celeriac._core.model.ports import PendingChange, Transactions
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.django_tests import is_testing
from celeriac._core.runtime.pending_changes import apply_changes
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.sql import django_test_case, schema
from celeriac.adapters.sql.by_key import delete_rows
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.deadlines import Timeout
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, SQLITE, is_read_only
from celeriac.adapters.sql.transactions import SqlTransactions

_COUNTER_S = 30 * 86400.0
"""The lifetime of a counter. One is left behind only by a process that dies just after its commit."""
_COUNTER_PREFIX = b"pending-changes:"
_COUNTERS_END = b"pending-changes;"
"""Sorts just after all keys with the prefix, because the semicolon follows the colon in ASCII."""
_RECORD_PREFIX = b"pending-change:"
_RENEW_EACH_S = 0.5
_RENEW_TIMEOUT = Timeout(2.0)
"""After a renewal on a connection that no longer answers, there is time for another before `_SILENT_S_MAX` has passed."""
_SILENT_S_MAX = 5.0
"""A process that has not renewed its counter for this long is taken to have died."""
_AWAIT_S_MAX = 30.0
"""The longest wait for processes that are alive."""
_ABANDONED_S = 3600.0
"""The new lifetime of a counter whose process is taken to have died. It tells others not to wait for that counter."""
_POLL_FIRST_S = 0.002
_POLL_MAX_S = 0.1
_POLL_COUNTED_S_MAX = 0.5
"""A poll that takes longer shows a stall of the database, and not the distance to it."""

log = logging.getLogger("celeriac.client")
_applying: ContextVar[set[bytes] | None] = ContextVar("celeriac_applying_changes", default=None)
"""If the caller is making the changes of a transaction, the earlier counters for which it has yet to wait."""

MakeLeft = Callable[[Sequence[bytes]], None]
"""See `ImplicitTransactions.await_committed_changes`."""


class _TransactionRecord:
    """What one transaction has sent, and what it has yet to change. Django calls it after the commit."""

    def __init__(self, connection: Any) -> None:
        self.sent_ids: set[str] = set()
        """The ids by which its messages can be revoked, including those that a savepoint has undone."""
        self.earlier_counters: set[bytes] = set()
        """On SQLite, the counters that it has seen and could not wait for. It waits for them after its commit."""
        self._connection = connection
        self._changes: list[PendingChange] = []
        self._db: Database | None = None
        self._table = ""
        self._key = _COUNTER_PREFIX + new_id().encode()

    def add(self, change: PendingChange, transactions: SqlTransactions) -> None:
        """Append a change, and write the new length to the counter. In a read-only transaction, make it at once."""
        if self._connection.needs_rollback:  # Django refuses every query then
            text = "The atomic() block is going to be rolled back after an error, so %s is not made"
            log.warning(text, change.description, extra={"action": "change_rolled_back"})
            return

        self._db = transactions.database
        self._table = transactions.name_of(schema.kv)
        count = len(self.surviving())
        if _write_unless_read_only(self._connection, partial(self._write, change, count + 1)):
            self._changes.append(change)
        else:
            change.apply()

    def _write(self, change: PendingChange, count: int) -> None:
        """Write the record of the last of `count` changes, and the counter."""
        if change.record is not None:
            self._insert(_record_name(self._key, count), change.record)

        # Not an upsert: on MySQL, a statement that finds no row may lock the gap in which workers insert theirs.
        if count > 1:
            self._execute("UPDATE {} SET data = %s WHERE name = %s", b"%d" % count, self._key)
        else:
            self._insert(self._key, b"1")

    def _insert(self, name: bytes, data: bytes) -> None:
        expires_at = time.time() + _COUNTER_S
        self._execute("INSERT INTO {} (name, data, expires_at) VALUES (%s, %s, %s)", name, data, expires_at)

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
        if not self._changes:
            return

        assert self._db is not None
        token = _applying.set(self.earlier_counters)
        try:
            with _renewing(self._db, self._key):
                apply_changes(self._unmade())
        finally:
            _applying.reset(token)

        if self._changes:  # otherwise a rollback has removed the counter
            with suppress(DjangoError, *STORE_ERRORS):  # the next waiter deals with a counter, and records expire
                self._execute("DELETE FROM {} WHERE name = %s", self._key)
                self._db.write(delete_rows, schema.kv.c.name, self._record_names())

    def _unmade(self) -> Sequence[PendingChange]:
        """Return the surviving changes, except those that a waiter has made because it took this process for dead."""
        changes = self.surviving()
        record_names = self._record_names()
        if record_names and self._execute("SELECT 1 FROM {} WHERE name = %s", record_names[0]) is None:
            return [change for change in changes if change.record is None]
        return changes

    def _record_names(self) -> list[bytes]:
        numbered = enumerate(self._changes, 1)
        return [_record_name(self._key, number) for number, change in numbered if change.record is not None]

    def _execute(self, statement: str, *parameters: object) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(statement.format(self._table), parameters)
            return cursor.fetchone() if cursor.description else None


def _record_name(counter: bytes, number: int) -> bytes:
    """Return the name of the row with the record of a change, as in ``pending-change:0194c7a2-...:000000003``."""
    return b"%b%b:%09d" % (_RECORD_PREFIX, counter.removeprefix(_COUNTER_PREFIX), number)


def _write_unless_read_only(connection: Any, write: Callable[[], None]) -> bool:
    """Call `write`, and return False if the transaction on Django's connection is read-only."""
    # On PostgreSQL, a refused statement would abort the user's transaction, which may become read-only at any point.
    if connection.vendor == POSTGRESQL:
        with connection.cursor() as cursor:
            cursor.execute("SHOW transaction_read_only")
            if cursor.fetchone()[0] == "on":
                return False

    try:
        write()
    except DjangoError as exc:
        if not is_read_only(exc.__cause__ or exc):
            raise
        return False
    return True


@contextmanager
def _renewing(db: Database, name: bytes) -> Iterator[None]:
    """Renew a counter while the block runs. That takes a thread, because a single change may be slow."""
    has_ended = threading.Event()

    def renew() -> None:
        while not has_ended.wait(_RENEW_EACH_S):
            with suppress(*STORE_ERRORS):  # the next renewal may succeed
                db.execute(_set_lifetime, [name], _COUNTER_S, timeout=_RENEW_TIMEOUT)

    try:
        if not is_testing():  # nobody waits in a test, and the thread would be outside the test's transaction
            with suppress(RuntimeError):  # no thread can start while the interpreter exits, and the changes matter more
                threading.Thread(target=renew, name="celeriac-pending-changes", daemon=True).start()
        yield
    finally:
        has_ended.set()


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
        _record_of(self._connection).add(change, _open(self._open_part))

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
        if own_ids and not self._connection.needs_rollback:
            # In a read-only transaction, the revocation itself is made at once, and so before the commit.
            _write_unless_read_only(self._connection, partial(self._insert_cancellations, own_ids))

    def _insert_cancellations(self, ids: Sequence[str]) -> None:
        table = _open(self._open_part).name_of(schema.cancellation)
        insert = f"INSERT INTO {table} (task_id, revoked_at, keep_s, expires_at) VALUES (%s, %s, %s, %s)"  # noqa: S608 - our own name
        if self._connection.vendor == MYSQL:
            insert = insert.replace("INSERT", "INSERT IGNORE", 1)
        else:
            insert += " ON CONFLICT DO NOTHING"

        now = time.time()
        with self._connection.cursor() as cursor:
            for task_id in ids:
                # An id that is used again may have a cancellation, which MySQL would lock even for an ignored insert.
                cursor.execute(f"SELECT 1 FROM {table} WHERE task_id = %s", [task_id])  # noqa: S608 - our own name
                if cursor.fetchone() is None:
                    cursor.execute(insert, [task_id, now, REVOKED_ID_S, now + REVOKED_ID_S])


def _open(open_part: Callable[[], Transactions | None]) -> SqlTransactions:
    transactions = open_part()
    assert isinstance(transactions, SqlTransactions)
    return transactions


def await_committed_changes(connection: Any, open_part: Callable[[], Transactions | None], make_left: MakeLeft) -> None:
    """Wait until the transactions that have committed have made their changes, and make those of dead processes.

    `connection` is the caller's own connection of Django, and `open_part` is as for `DjangoPendingChanges`.

    Raises:
        BackendUnavailable: The changes are still being made, or the database cannot tell whether they are.
    """
    try:
        _await_earlier_commits(connection, _open(open_part).database, make_left)
    except OperationalError as exc:
        # Not an error of the broker, by which `notify` would say that it has stored its event.
        raise BackendUnavailable(f"nothing was done, so as not to overtake a committed transaction: {exc}") from exc
    except ImproperlyConfigured:
        pass  # as before the first migration: there are no counters, and the caller may need only another store


def _await_earlier_commits(connection: Any, db: Database, make_left: MakeLeft) -> None:
    """Wait for the counters that are visible now. Later ones do not count, or a busy site would keep the caller waiting.

    Two kinds of caller cannot simply do that:

    - One that is making its own changes has already waited, inside its transaction. Now it would also see its own
      counter, and those of processes that wait for it in turn.
    - SQLite has only one writer at a time, so the other changes may have to wait for the caller's transaction. That
      transaction therefore only notes the counters, and waits for them before it makes its own changes.
    """
    earlier_counters = _applying.get()
    if earlier_counters is not None:
        _await_counters(db, earlier_counters, make_left)
        earlier_counters.clear()
    elif connection.vendor != SQLITE or not connection.in_atomic_block:
        _await_counters(db, db.read(_visible_counters), make_left)
    elif will_commit(connection):
        _record_of(connection).earlier_counters.update(db.read(_visible_counters))


def _await_counters(db: Database, names: Collection[bytes], make_left: MakeLeft) -> None:
    """Wait until each of these counters is deleted or abandoned. Raises BackendUnavailable after `_AWAIT_S_MAX`.

    While the database does not answer, a living process cannot renew its counter. So a poll counts as its silence for
    at most `_POLL_COUNTED_S_MAX`. On SQLite, a renewal also waits for any other writer, so the polls take the write
    lock too.
    """
    poll = db.write if db.family == SQLITE else db.read
    backoff = Backoff(_POLL_FIRST_S, _POLL_MAX_S)
    ends_at = time.monotonic() + _AWAIT_S_MAX
    expiries: dict[bytes, float] = {}
    silent_s = dict.fromkeys(names, 0.0)

    while silent_s:
        if time.monotonic() > ends_at:
            raise BackendUnavailable(
                f"another process has been making its revocations or changes of schedules for {_AWAIT_S_MAX:g} s; "
                "try again, and commit fewer of them at a time"
            )
        pause_s = backoff.next_delay()
        time.sleep(pause_s)

        earlier_expiries = expiries
        polled_at = time.monotonic()
        expiries = poll(_visible_counters)
        poll_s = min(time.monotonic() - polled_at, _POLL_COUNTED_S_MAX)

        for name in list(silent_s):
            if name not in expiries:
                del silent_s[name]
            elif expiries[name] == earlier_expiries.get(name):
                silent_s[name] += pause_s + poll_s
            else:
                silent_s[name] = 0.0

        # Of several waiters, only one can renew a counter from the expiry that all have seen. The others go on waiting.
        for name in sorted(name for name in silent_s if silent_s[name] >= _SILENT_S_MAX):
            if db.write(_renew_from, name, expiries[name]):
                # In an empty context, the changes are no part of the caller's task, batch or transaction.
                Context().run(_make_left_changes, db, name, make_left)
                del silent_s[name]


def _make_left_changes(db: Database, counter: bytes, make_left: MakeLeft) -> None:
    """Make the changes of a dead process, and abandon its counter. If the caller dies too, the next waiter does it."""
    _applying.set(set())
    with _renewing(db, counter):
        records = db.read(_records_of, counter)
        text = "A process may have died just after its commit; making the %d revocations and changes of schedules that it has recorded"
        log.warning(text, len(records), extra={"action": "change_after_commit_missing"})
        make_left(list(records.values()))

    db.write(_abandon, counter, list(records))


def _records_of(conn: sa.Connection, counter: bytes) -> dict[bytes, bytes]:
    """Return the records of a transaction by the names of their rows, in order."""
    kv = schema.kv.c
    is_of_counter = kv.name.between(_record_name(counter, 0), _record_name(counter, 10**9 - 1))
    query = sa.select(kv.name, kv.data).where(is_of_counter).order_by(kv.name)
    return {bytes(row.name): bytes(row.data) for row in conn.execute(query)}


def _renew_from(conn: sa.Connection, name: bytes, seen_expiry: float) -> bool:
    """Renew a counter unless somebody else has since it was seen, and return whether it was renewed here."""
    kv = schema.kv.c
    is_as_seen = kv.expires_at + 0 == seen_expiry  # the sum keeps the server from using that index
    renewal = sa.update(schema.kv).where(kv.name == name, is_as_seen).values(expires_at=time.time() + _COUNTER_S)
    return conn.execute(renewal).rowcount == 1


def _abandon(conn: sa.Connection, counter: bytes, record_names: Sequence[bytes]) -> None:
    # The counter stays for a while. A process that was only frozen needs it for the changes that have no record.
    _set_lifetime(conn, [counter], _ABANDONED_S)
    delete_rows(conn, schema.kv.c.name, record_names)


def _visible_counters(conn: sa.Connection) -> dict[bytes, float]:
    """Return the expiry of each counter that is committed and not abandoned, by name."""
    kv = schema.kv.c
    # A live counter expires in `_COUNTER_S`, and an abandoned one within `_ABANDONED_S`, which tells them apart.
    is_awaited = kv.expires_at + 0 > time.time() + 2 * _ABANDONED_S  # the sum keeps the server from using that index
    query = sa.select(kv.name, kv.expires_at).where(kv.name >= _COUNTER_PREFIX, kv.name < _COUNTERS_END, is_awaited)
    return {bytes(row.name): row.expires_at for row in conn.execute(query)}


def _set_lifetime(conn: sa.Connection, names: Sequence[bytes], lifetime_s: float) -> None:
    conn.execute(sa.update(schema.kv).where(schema.kv.c.name.in_(names)).values(expires_at=time.time() + lifetime_s))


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
