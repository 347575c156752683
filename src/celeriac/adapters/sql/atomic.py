"""The transaction of an atomic task, and the completion record that is committed in it.

An atomic task commits its own SQL writes exactly once, although its message may be delivered several times. Its
completion record is a row of ``celeriac_completion`` with the task's result. A later delivery that finds this row uses
the result instead of running the task's function again.

The primary key of the record lets a call commit only once. Two locks, held for the length of the transaction, decide
who may try:

- The *message lock* keeps two deliveries of one message apart. A later delivery takes it from an earlier one by ending
  that one's session, which also frees the rows that a frozen worker has locked. The sweep ends such sessions too,
  because the tasks that wait for those rows may fill all slots.
- The *call lock* makes a second message with the same task id wait in its queue.

A run has to know whether the record exists and whether its worker still has the claim on the message. Both must be read
as they are now, not as they were when the transaction began. Under PostgreSQL's ``READ COMMITTED``, the task's own
transaction sees the current rows, so they are read there. Tasks that fill a proxy's pool then do not wait for one more
connection. In all other cases, they are read on the broker's own connection.
"""

from __future__ import annotations

import hashlib
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import sqlalchemy as sa
from sqlalchemy import event

from celeriac._core.model.errors import CeleriacError, TransactionBroken
from celeriac._core.model.message import Record
from celeriac._core.model.runs.atomic import AtomicCall
from celeriac._core.model.runs.shield import shielded
from celeriac._core.model.states import SUCCESS
from celeriac._core.runtime.backoff import Backoff
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.sql.by_key import delete_some
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.dialects import MYSQL, NOW, POSTGRESQL, is_aborted_by_conflict
from celeriac.adapters.sql.messages import m
from celeriac.adapters.sql.schema import CLAIMED, completion, message

KEEP_S = 86400.0
"""How long a completion record lasts. It is also kept for as long as any message has the task's id."""
_TAKEOVER_S = 5.0
"""How long a run waits for the session of an earlier one to end."""

_LOCK = {
    POSTGRESQL: "SELECT pg_try_advisory_xact_lock(%s), current_setting('transaction_isolation') = 'read committed'",
    MYSQL: "SELECT get_lock(concat('celeriac', %s), 0), false",
}
"""Each returns whether it has taken the lock, and whether the transaction can read the claim and the record."""
_LOCKS_ON_POSTGRESQL = (
    "(SELECT pid, (classid::bigint << 32) | objid::bigint AS id FROM pg_locks WHERE locktype = 'advisory' AND granted "
    "AND objsubid = 1 AND database = (SELECT oid FROM pg_database WHERE datname = current_database())) AS taken"
)
_END_SESSION = {
    # The right to end a session is that of the user who has logged in, and not of a role that it has assumed.
    POSTGRESQL: "SELECT set_config('role', 'none', true), pg_terminate_backend(pid) "  # noqa: S608 - constants
    f"FROM {_LOCKS_ON_POSTGRESQL} WHERE pid = {{session:d}} AND id = {{lock:d}}",
    MYSQL: "KILL if(is_used_lock('celeriac{lock:d}') = {session:d}, {session:d}, 0)",
}
"""The statements that end the database session ``session``, but only if it still holds the message lock ``lock``.

A session that has given up the lock must be left alone, because a pool may have handed it to someone else.
"""
_UNLOCK_ON_MYSQL = "DO release_lock(concat('celeriac', %s)), release_lock(concat('celeriac', %s))"

_IS_CLAIMED = f"SELECT 1 FROM {{}} WHERE id = %s AND attempt = %s AND state = {CLAIMED}"  # noqa: S608 - a constant
_COMPLETION = "SELECT content_type, data FROM {} WHERE name = %s"
BROKEN = (
    "the body of an atomic task has ended its transaction, or gone on after a database error; leave commit, rollback and "
    "close to the worker, and put statements that may fail into a savepoint"
)


def delete_expired(conn: sa.Connection) -> int:
    """Delete one batch of the completion records that are no longer needed, and return their number."""
    has_message = sa.exists().where(m.task_id == completion.c.task_id)
    return delete_some(conn, completion.c.name, completion.c.expires_at < NOW, ~has_message)


def sessions_running(conn: sa.Connection, db: Database, keys: Sequence[int | str]) -> dict[int, int]:
    """Return the database sessions in which the atomic tasks of these messages are running.

    A key is the id of a message lock, and its value is the id of the session that holds that lock.
    """
    locks = [_lock_of(db, key) for key in keys]
    if locks and db.family == POSTGRESQL:
        query = f"SELECT id, pid FROM {_LOCKS_ON_POSTGRESQL} WHERE id IN ({', '.join(map(str, locks))})"  # noqa: S608 - numbers
        return {row.id: row.pid for row in conn.exec_driver_sql(query)}
    if locks and db.family == MYSQL:
        sessions = conn.execute(sa.select(*(sa.func.is_used_lock(f"celeriac{lock}") for lock in locks))).one()
        return {lock: session for lock, session in zip(locks, sessions, strict=True) if session is not None}
    return {}


def end_sessions(db: Database, sessions: Mapping[int, int]) -> None:
    """End the sessions from `sessions_running`, which rolls their transactions back.

    Errors are ignored. If a session stays, the run that waits for its lock reports that.
    """
    for lock, session in sessions.items():
        with suppress(*STORE_ERRORS):  # it has ended by itself, or belongs to another user
            statement = _END_SESSION[db.family].format(lock=lock, session=session)
            db.execute(lambda conn, statement: conn.exec_driver_sql(statement), statement)


def _digest(*parts: object) -> bytes:
    return hashlib.sha256(repr(parts).encode()).digest()


def _lock_of(db: Database, subject: int | str) -> int:
    """Return the number of the message lock for a message's key, or of the call lock for a record's name.

    The number also depends on the database and the schema, because all databases of a MySQL server share their locks.
    """
    schema = db.schema or "public"  # django:// and ?schema=public reach the same tables
    return int.from_bytes(_digest(db.url.database, schema, subject)[:8], "big") >> 1


class SqlTaskTransaction(ABC):
    """Implements `TaskTransaction`, on a connection that a subclass provides.

    Args:
        db: The broker's database.
        name_of: Returns the name by which any connection reaches one of its tables.
    """

    connection: sa.Connection | None = None

    def __init__(self, db: Database, name_of: Callable[[sa.Table], str]) -> None:
        self._db = db
        self._name_of = name_of
        self._call: AtomicCall | None = None
        self._name = ""
        """The primary key of the completion record: a digest of the task's name and the task id."""
        self._savepoint = f"SAVEPOINT celeriac_{id(self)}"
        """Set before the body. Its release afterwards works only if the transaction has neither ended nor failed."""

        self._locks: list[int] = []
        self._is_open = False
        self._is_lost = False
        """Whether the connection was lost before the rollback."""
        self._is_stale = False
        """Whether the message is no longer known to be claimed."""
        self._reads_current = False
        """Whether statements in the transaction see what others have committed since it began."""

    @abstractmethod
    def _open(self) -> None:
        """Connect and begin."""

    @abstractmethod
    def _query(self, statement: str, parameters: Sequence[Any] = ()) -> Any:
        """Run a statement and return the first row of its answer, if it has one."""

    @abstractmethod
    def _commit(self) -> None:
        """Commit."""

    @abstractmethod
    def _roll_back(self) -> bool:
        """Roll back, and return False if the connection was lost. Never raises an Exception."""

    @abstractmethod
    def _close(self, is_clean: bool) -> None:
        """Give up the connection. Unless it `is_clean`, its session must end."""

    @shielded
    def begin(self, call: AtomicCall | None) -> Record | None:
        """Begin the transaction, unless `call` has a completion record; then return that.

        `call` is None if the run is not the delivery of a message, as when the task is called as a function. The
        transaction then takes no locks and gets no completion record.
        """
        found = None
        self._call = call
        try:
            if call is not None:
                # The first call of `_name_of` makes a query on the broker's connection. It is made here, before this
                # transaction takes a connection of its own.
                self._name_of(completion)
            self._open()
            self._is_open = True
            if call is None:
                self._query(self._savepoint)
            else:
                found = self._take_over(call)
        except Exception as exc:
            self.rollback()
            if isinstance(exc, CeleriacError):
                raise
            raise self._db.error(exc) from exc

        if found is not None:
            self.rollback()
        return found

    def _take_over(self, call: AtomicCall) -> Record | None:
        """Take the locks, set the savepoint, and return the record. Raises StoreUnavailable if this run must not start."""
        db = self._db
        self._name = _digest(call.task, call.task_id).hex()
        call_lock = _lock_of(db, self._name)
        message_lock = _lock_of(db, call.receipt.key)
        self._locks = [call_lock, message_lock]

        # An earlier delivery may still hold the message lock. Its session is ended, as long as the claim is ours.
        backoff = Backoff(0.005, 0.2)
        deadline = time.monotonic() + _TAKEOVER_S
        while not self._query(_LOCK[db.family], (message_lock,))[0]:
            sessions = db.read(sessions_running, db, [call.receipt.key])
            self._require_claimed(call)  # after the lookup, so that none of them can be that of a later delivery
            if time.monotonic() > deadline:
                raise StoreUnavailable(
                    f"the session {[*sessions.values()]} of an earlier run cannot be ended; end it by hand"
                )
            end_sessions(db, sessions)
            time.sleep(backoff.next_delay())

        is_locked, self._reads_current = self._query(_LOCK[db.family], (call_lock,))
        if not is_locked:
            raise StoreUnavailable("another message with the same task id is being run")

        self._query(self._savepoint)
        self._require_claimed(call)

        row = self._read(_COMPLETION, completion, self._name)
        # If the reads above ran in this transaction, it now has locks on the broker's tables. Rolling back to the
        # savepoint releases them. Otherwise a migration would wait for the body, and block the queue meanwhile.
        if self._reads_current:
            self._query(f"ROLLBACK TO {self._savepoint}")
        if row is None:
            return None
        content_type, data = row
        return Record(call.task_id, SUCCESS, bytes(data), content_type=content_type)

    def _read(self, query: str, table: sa.Table, *parameters: object) -> Any:
        """Return the first row of a query on one of the broker's tables, as it is now."""
        query = query.format(self._name_of(table))
        if self._reads_current:
            return self._query(query, parameters)
        return self._db.read(lambda conn: conn.exec_driver_sql(query, parameters).first())

    def _require_claimed(self, call: AtomicCall) -> None:
        """Raise StoreUnavailable unless this delivery still has the claim on its message. Sets `_is_stale`."""
        self._is_stale = True  # also if that cannot be found out
        if self._read(_IS_CLAIMED, message, call.receipt.key, call.receipt.attempt) is None:
            raise StoreUnavailable("its message is no longer claimed by this worker")
        self._is_stale = False

    def record(self, record: Record) -> None:
        """Add the completion record, if the transaction is intact and the message is still claimed."""
        assert self._call is not None, "only the transaction of a call is recorded"
        self._require_intact()
        self._require_claimed(self._call)
        table = self._name_of(completion)
        self._query(
            f"INSERT INTO {table} (name, task_id, content_type, data, expires_at) VALUES (%s, %s, %s, %s, %s)",  # noqa: S608 - our own name
            (self._name, self._call.task_id, record.content_type, record.payload, time.time() + KEEP_S),
        )

    def _require_intact(self) -> None:
        try:
            self._query(f"RELEASE {self._savepoint}")
        except Exception as exc:
            raise TransactionBroken(BROKEN) from exc

    def commit(self) -> None:
        """Commit. After an error, call `rollback`."""
        if self._call is None:
            self._require_intact()
        self._commit()
        self._end()

    @shielded
    def rollback(self) -> None:
        """Roll back what is not committed, and give up the connection. Idempotent."""
        if self._is_open:
            self._is_lost = not self._roll_back()
            self._end()

    def _end(self) -> None:
        self._is_open = False
        is_clean = False
        with suppress(Exception):  # the locks then end with the session
            if self._locks and self._db.family == MYSQL and not self._is_lost:
                self._query(_UNLOCK_ON_MYSQL, self._locks)
            is_clean = not self._is_lost
        self._close(is_clean)

    def may_repeat(self, error: BaseException) -> bool:
        """Return whether a transaction that was rolled back after `error` may succeed when it is run again."""
        return self._is_lost or self._is_stale or is_aborted_by_conflict(error)


class AlchemyTransaction(SqlTaskTransaction):
    """A transaction on a SQLAlchemy connection from the pool `tasks`, or a savepoint on the connection `outer`."""

    connection: sa.Connection

    def __init__(
        self, db: Database, name_of: Callable[[sa.Table], str], tasks: Database, outer: sa.Connection | None
    ) -> None:
        super().__init__(db, name_of)
        self._tasks = tasks
        self._outer = outer

    def _open(self) -> None:
        if self._outer is not None:
            self.connection = self._outer
            self._transaction: sa.Transaction = self._outer.begin_nested()
            return

        self._tasks.open(lambda: None)
        self._pool = self._tasks.pool
        self.connection = self._pool.engine.connect()
        self._driver: Any = self.connection.connection.dbapi_connection
        self._transaction = self.connection.begin()

        # The body must not commit, so a listener refuses every commit until `_commit` sets the flag in this list.
        may_commit = [False]
        self._may_commit = may_commit

        def refuse(_: object) -> None:
            if not may_commit[0]:
                raise TransactionBroken(BROKEN)

        event.listen(self.connection, "commit", refuse)

    def _query(self, statement: str, parameters: Sequence[Any] = ()) -> Any:
        result = self.connection.exec_driver_sql(statement, tuple(parameters))
        return result.first() if result.returns_rows else None

    def _commit(self) -> None:
        if not self._transaction.is_active:
            raise TransactionBroken(BROKEN)
        if self._outer is None:
            self._may_commit[0] = True
        self._transaction.commit()

    def _roll_back(self) -> bool:
        conn = self.connection
        if conn.closed:  # by the body; the pool has rolled it back
            return True
        try:
            if self._outer is not None:
                self._transaction.rollback()
            else:
                self._driver.rollback()  # SQLAlchemy would not, after a commit that was refused
                conn.rollback()
        except Exception:  # noqa: BLE001 - each driver has its own errors
            return False
        return not conn.invalidated

    def _close(self, is_clean: bool) -> None:
        if self._outer is not None:
            return
        if not self.connection.closed:
            if not is_clean:
                self.connection.invalidate()
            self.connection.close()
            self._pool.close_if_unused()
        elif self._db.family == MYSQL:  # the session that the body has returned to the pool still has the locks
            self._tasks.pool.discard()
