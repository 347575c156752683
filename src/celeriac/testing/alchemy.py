"""The option `transaction` in a sandbox, which keeps the messages back until SQLAlchemy has committed.

With ``task.apply_async(args, transaction=session)``, a SQL broker writes the message in the caller's transaction, so
the task is sent if and only if that commits. A sandbox stores its messages in memory, where no rollback reaches them.
It therefore keeps each such message back, together with the transaction or savepoint in which it was sent, and follows
what happens to that:

| Event | The message | How it is noticed |
|---|---|---|
| Its savepoint is released | Now belongs to the enclosing savepoint or transaction | `_follow_commit` |
| The connection's transaction commits | Is published | `_follow_commit` |
| Its session commits, inside a transaction of the test | Is published | `_after_session_commit` |
| Its savepoint or transaction is rolled back | Is never published | `_sends_on` skips it from then on |

The third case is for a common fixture, which begins a transaction on a connection, binds the application's session to
that connection, and rolls back after the test. The database then sees no commit, although the application has made one.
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
    """The messages of one call or batch, and the transactions that decide whether they are published."""

    messages: Sequence[Message]
    transaction: Transaction
    """The innermost transaction or savepoint of the connection whose rollback would undo this send."""
    session_transaction: object
    """The outermost transaction of the sender's session, or None if the sender has passed a connection."""


class UncommittedSends:
    """The messages that wait for a commit, after which they are passed to `publish`.

    The sandbox calls `add` for each send. Commits are noticed only inside the block of `watching`.
    """

    def __init__(self, publish: Callable[[Sequence[Message]], None]) -> None:
        self._publish = publish
        self._sends: list[_Send] = []
        """The unpublished sends in the order of sending, including those that were rolled back."""

    def add(self, transaction: Any, messages: Sequence[Message]) -> None:
        """Keep messages for a session or a connection, to any database. Raises BrokerRejected for anything else."""
        session_or_connection = unscoped(transaction)
        connection = connection_of(session_or_connection)
        if not isinstance(connection, Connection):
            raise BrokerRejected(
                "transaction: the sandbox cannot see the commit of a driver's own connection; pass a SQLAlchemy "
                "Session or Connection, or test with the fixture celery_worker"
            )

        # A connection begins its transaction with its first statement. With a real broker, this send could be that one.
        innermost = _innermost(connection) or connection.begin()
        if is_autocommit(connection):
            self._publish(messages)
            return

        is_session = session_or_connection is not connection
        session_transaction = session_or_connection.get_transaction() if is_session else None
        self._sends.append(_Send(messages, innermost, session_transaction))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the commits of all sessions and connections.

        A session has an event after its commit. A connection has one only before its commit, which may still fail, so
        `Transaction.commit` is wrapped instead. That method also releases savepoints.
        """
        original_commit = Transaction.commit

        def commit(transaction: Transaction) -> None:
            self._follow_commit(transaction, original_commit)

        event.listen(Session, "after_commit", self._after_session_commit)
        try:
            with mock.patch.object(Transaction, "commit", commit):
                yield
        finally:
            event.remove(Session, "after_commit", self._after_session_commit)

    def _follow_commit(self, transaction: Transaction, commit: Callable[[Transaction], None]) -> None:
        """Commit a transaction or release a savepoint, and then publish its messages or pass them outwards."""
        # The sends are listed first. After the commit, their transaction is as inactive as after a rollback.
        sends = self._sends_on(transaction.connection)
        commit(transaction)

        enclosing = _innermost(transaction.connection)
        for send in sends:
            if enclosing is None:  # the database has committed, including any savepoints that were still open
                self._send_now(send)
            elif send.transaction is transaction:  # only a savepoint was released, so a rollback can still undo it
                send.transaction = enclosing

    def _after_session_commit(self, session: Session) -> None:
        """Publish the messages of a session that has committed inside a transaction of the test.

        The `bind` of such a session is the test's connection. That of an ordinary session is an engine, for which
        `_sends_on` finds nothing; `_follow_commit` has published its messages.
        """
        if session.in_nested_transaction():  # the event is also sent for the release of a savepoint
            return

        for send in self._sends_on(session.bind):
            # A send on the connection itself counts too. One of another session waits for that session's commit.
            if send.session_transaction in (None, session.get_transaction()):
                self._send_now(send)

    def _sends_on(self, connection: object) -> list[_Send]:
        """Return the sends on a connection that have not been rolled back. A rollback makes a transaction inactive."""
        active_sends = (send for send in tuple(self._sends) if send.transaction.is_active)
        return [send for send in active_sends if send.transaction.connection is connection]

    def _send_now(self, send: _Send) -> None:
        self._sends.remove(send)
        self._publish(send.messages)


def _innermost(connection: Connection) -> Transaction | None:
    """Return the connection's latest open savepoint, or else its transaction, or None if it has neither."""
    return connection.get_nested_transaction() or connection.get_transaction()
