"""The option `transaction` in a sandbox, which keeps the messages back until SQLAlchemy has committed.

A connection has an event only before its commit, which may still fail, so `Transaction.commit` is wrapped instead. A
rollback needs no hook: its messages belong to a transaction that is no longer active.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from msgspec import Struct
from sqlalchemy import event
from sqlalchemy.engine import Connection, Transaction
from sqlalchemy.orm import Session

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import Message
from celeriac._core.runtime.alchemy import is_autocommit, unscoped
from celeriac.adapters.sql.transactions import connection_of


class _Send(Struct, eq=False):
    messages: Sequence[Message]
    transaction: Transaction
    """The innermost transaction or savepoint whose rollback would undo it."""
    session_transaction: object
    """The outermost transaction of its session, or None if it was sent on a connection."""


class UncommittedSends:
    """The messages that wait for a commit, after which they are passed to `publish`."""

    def __init__(self, publish: Callable[[Sequence[Message]], None]) -> None:
        self._publish = publish
        self._sends: list[_Send] = []

    def add(self, transaction: Any, messages: Sequence[Message]) -> None:
        """Keep messages for a session or a connection, to any database. Raises BrokerRejected for anything else."""
        session = unscoped(transaction)
        connection = connection_of(session)
        if not isinstance(connection, Connection):
            raise BrokerRejected(
                "transaction: the sandbox cannot see the commit of a driver's own connection; pass a SQLAlchemy "
                "Session or Connection, or test with the fixture celery_worker"
            )
        innermost = _innermost(connection) or connection.begin()
        if is_autocommit(connection):
            self._publish(messages)
        else:
            self._sends.append(_Send(messages, innermost, None if session is connection else session.get_transaction()))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the commits of all sessions and connections."""
        commit = Transaction.commit

        def commit_with_sends(transaction: Transaction) -> None:
            sends = self._sends_on(transaction.connection)
            commit(transaction)

            outer = _innermost(transaction.connection)
            for send in sends:
                if outer is None:
                    self._send_now(send)
                elif send.transaction is transaction:
                    send.transaction = outer

        event.listen(Session, "after_commit", self._after_session_commit)
        try:
            with mock.patch.object(Transaction, "commit", commit_with_sends):
                yield
        finally:
            event.remove(Session, "after_commit", self._after_session_commit)

    def _after_session_commit(self, session: Session) -> None:
        """Treat a session's commit as real, although a test has bound it to a connection that it will roll back."""
        if session.in_nested_transaction():
            return
        for send in self._sends_on(session.bind):
            if send.session_transaction in (None, session.get_transaction()):
                self._send_now(send)

    def _sends_on(self, connection: object) -> list[_Send]:
        active_sends = (send for send in tuple(self._sends) if send.transaction.is_active)
        return [send for send in active_sends if send.transaction.connection is connection]

    def _send_now(self, send: _Send) -> None:
        self._sends.remove(send)
        self._publish(send.messages)


def _innermost(connection: Connection) -> Transaction | None:
    return connection.get_nested_transaction() or connection.get_transaction()
