"""Detection of the SQLAlchemy transactions that stay open across durable calls.

A wait ends the run with an exception that unwinds the body. That rolls back an open transaction, but the steps in it
stay recorded as done, and are never repeated. A durable call inside such a transaction is therefore refused.

In this module, `caller` is the current thread or asyncio task. The checks return the description of an offending
transaction, for an error message, or None.

SQLAlchemy has no notion of a current transaction, so this module listens to its events to learn which sessions and
connections a run uses. SQLAlchemy also begins a transaction for any query. One that has only read loses nothing in a
rollback, so it is refused only if it is an explicit ``begin()`` block.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, ref

from msgspec import Struct, field

from celeriac._core.model.runs.context import get_current_run
from celeriac._core.runtime.alchemy import has_unflushed_changes, is_autocommit, is_in_begin_block
from celeriac._features.durable.branches import current_caller, running_step

_READS = re.compile(r"[\s(]*(?:select|with|show|pragma|set|begin|savepoint|release|rollback)\b", re.IGNORECASE)
_WRITES = re.compile(r"[()]\s*(?:insert|update|delete|merge)\s", re.IGNORECASE)
"""Finds the writes of a statement that begins with ``WITH``."""


class _Transaction(Struct):
    """The latest transaction of a session or a connection."""

    users: set[object] = field(default_factory=set[object])
    """The steps that have used it, and the threads and asyncio tasks that have done so outside a step."""
    has_written: bool = False
    is_committed: bool = False


class SessionCheck:
    """The sessions and connections of one run, both called *resources*. It keeps none of them alive.

    Args:
        counts_earlier: Whether to check a transaction that this run has not seen begin. It is false in eager mode and
            in a sandbox, where such a transaction may be that of the surrounding test.
    """

    def __init__(self, *, counts_earlier: bool) -> None:
        self._counts_earlier = counts_earlier
        self._transactions: WeakKeyDictionary[Any, _Transaction] = WeakKeyDictionary()
        self._left_by_step: dict[object, list[tuple[str, _Transaction]]] = {}
        """The transactions that had changes when a step's function returned, each with its description."""
        self.steps_that_raised: set[object] = set()
        """The steps whose functions have raised. `uncommitted_by` has not checked them, so the next wait does.

        `steps.py` adds them.
        """
        self.sessions: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()
        """The latest session of each connection."""
        _listen()

    def around_caller(self, *, is_wait: bool) -> str | None:
        """Describe a transaction of the caller that must not enclose a durable call, if there is one."""
        _listen()  # the body may have imported SQLAlchemy
        # A failed step may have left changes in a transaction. Another step, such as one that undoes earlier work, may
        # follow it all the same. A wait may not, because it would drop those changes.
        users: list[object] = [current_caller()]
        if is_wait:
            users += self.steps_that_raised
        for db_resource, transaction in self._open_for(*users):
            if is_in_begin_block(db_resource) or _has_changes(db_resource, transaction):
                return _describe(db_resource)
        return None

    def uncommitted_by(self, step: object) -> str | None:
        """Describe a transaction in which a step has left changes, if there is one.

        An open transaction without changes is allowed. The step's caller becomes one of its users, so that it is
        checked again at the caller's next durable call.
        """
        for description, transaction in self._left_by_step.pop(step, ()):
            if not transaction.is_committed:
                return description

        caller = current_caller()
        for db_resource, transaction in self._open_for(step, caller):
            if _has_changes(db_resource, transaction):
                return _describe(db_resource)
            transaction.users.add(caller)
        return None

    def note_return(self) -> None:
        """Record the changes that the running step's function has left, before the web framework's context ends.

        A teardown function may commit them. It may also close the session, as Flask-SQLAlchemy's does, and then no open
        transaction shows that they were lost.
        """
        step = running_step.get()
        self._left_by_step[step] = [
            (_describe(db_resource), transaction)
            for db_resource, transaction in self._open_for(step)
            if _has_changes(db_resource, transaction)
        ]

    def note_commit(self, db_resource: Any) -> None:
        """Record that the caller has committed a transaction."""
        if db_resource in self._transactions:
            self._transactions[db_resource].is_committed = True

    def note_begin(self, db_resource: Any) -> None:
        """Record that the caller has begun a transaction."""
        self._transactions[db_resource] = _Transaction()
        self.note_use(db_resource, is_write=False)

    def note_use(self, db_resource: Any, *, is_write: bool) -> None:
        """Record that the caller has used a transaction."""
        if self._counts_earlier or db_resource in self._transactions:
            transaction = self._transactions.setdefault(db_resource, _Transaction())
            transaction.users.add(running_step.get() or current_caller())
            transaction.has_written |= is_write

    def note_statement(self, connection: Any, statement: str) -> None:
        """Record that the caller has executed a statement."""
        is_read = _READS.match(statement) and not _WRITES.search(statement)
        is_write = not is_read and not is_autocommit(connection)
        session = self.sessions[connection]() if connection in self.sessions else None
        if session is not None:
            self.note_use(session, is_write=is_write)
        # A test may bind sessions to a connection that never commits. Only the session's commit counts then.
        if session is None or connection in self._transactions:
            self.note_use(connection, is_write=is_write)

    def _open_for(self, *users: object) -> Iterator[tuple[Any, _Transaction]]:
        """Yield the resources that are in a transaction which one of these steps or callers has used."""
        for reference in self._transactions.keyrefs():  # a copy, because other threads may add to it
            if (db_resource := reference()) is not None:
                transaction = self._transactions[db_resource]
                if not transaction.users.isdisjoint(users) and db_resource.in_transaction():
                    yield db_resource, transaction


def _is_session(db_resource: Any) -> bool:
    return hasattr(db_resource, "identity_map")


def _describe(db_resource: Any) -> str:
    noun = "session" if _is_session(db_resource) else "connection"
    return f"the transaction of a SQLAlchemy {noun}"


def _has_changes(db_resource: Any, transaction: _Transaction) -> bool:
    if transaction.has_written:
        return True
    return _is_session(db_resource) and has_unflushed_changes(db_resource)


def _current_check() -> SessionCheck | None:
    """Return the check of the durable run that the caller is in, or None. The listeners receive all events."""
    run: Any = get_current_run()
    while run is not None and run.durable is None:
        run = run.parent
    return None if run is None else run.durable.sessions


def _listen() -> None:
    """Receive the events of the parts of SQLAlchemy that are in use."""
    if "sqlalchemy" in sys.modules:
        _listen_to_connections()
    if "sqlalchemy.orm" in sys.modules:
        _listen_to_sessions()


@cache
def _listen_to_connections() -> None:
    from sqlalchemy import engine, event

    def on_begin(connection: Any) -> None:
        if check := _current_check():
            check.note_begin(connection)

    def on_statement(connection: Any, _cursor: object, statement: str, *_: object) -> None:
        if check := _current_check():
            check.note_statement(connection, statement)

    def on_commit(connection: Any) -> None:
        if check := _current_check():
            check.note_commit(connection)

    event.listen(engine.Engine, "begin", on_begin)
    event.listen(engine.Engine, "commit", on_commit)
    event.listen(engine.Engine, "after_cursor_execute", on_statement)


@cache
def _listen_to_sessions() -> None:
    from sqlalchemy import event, orm

    def on_begin(session: Any, transaction: Any) -> None:
        if transaction.parent is None and (check := _current_check()):
            check.note_begin(session)

    def on_connection(session: Any, _transaction: object, connection: Any) -> None:
        if check := _current_check():
            check.sessions[connection] = ref(session)

    def on_add(session: Any, _instance: object) -> None:
        if check := _current_check():
            check.note_use(session, is_write=False)

    def on_commit(session: Any) -> None:
        # The release of a savepoint has the same event.
        if not session.in_nested_transaction() and (check := _current_check()):
            check.note_commit(session)

    event.listen(orm.Session, "after_transaction_create", on_begin)
    event.listen(orm.Session, "after_commit", on_commit)
    event.listen(orm.Session, "after_begin", on_connection)
    event.listen(orm.Session, "after_attach", on_add)
