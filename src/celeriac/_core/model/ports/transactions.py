"""The port for publishing in the caller's database transaction, and for running a task in one.

If the broker is in the application's own database, it can share a transaction with the application in three ways:

- The caller passes its transaction, and its messages are stored only if that commits (`Transactions.publish_in`).
- A framework such as Django keeps a transaction for each thread, and the broker joins that without being passed it.
  Such a transaction is *implicit* (`ImplicitTransactions`). A change that cannot be part of it, such as a revocation,
  waits for its commit (`PendingChanges`).
- An atomic task runs in a transaction, which commits the task's own writes together with a completion record of its
  call (`TaskTransaction`). A later delivery of the same call finds that record, and does not run the task again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol, TypeVar

from celeriac._core.model.message import Message, Record
from celeriac._core.model.runs.atomic import AtomicCall

T = TypeVar("T")


class Transactions(ABC):
    """The part `Broker.transactions`, of a broker in a database that callers also use for their own data."""

    implicit: ImplicitTransactions | None = None
    """The transactions of a framework that the broker joins by itself."""

    @abstractmethod
    def publish_in(self, transaction: Any, messages: Sequence[Message]) -> None:
        """Store messages in the caller's transaction, which the caller commits or rolls back.

        Raises:
            BrokerRejected: `transaction` does not belong to the broker's database, or a message is refused.
            BrokerUnavailable: The transaction has failed. The caller must roll it back.
        """

    @abstractmethod
    def find_unsettled(self, first_id: str, last_id: str, limit: int) -> Sequence[Message]:
        """Return the committed messages in a range of task ids that wait or are claimed, oldest first.

        It does not wait for open transactions, and its cost does not depend on the length of any queue.

        Args:
            first_id: The first id of the range.
            last_id: Its last id. The two may differ only in final digits, which every collation sorts alike.
            limit: The most messages to return.

        Raises:
            BrokerUnavailable: The database cannot be reached.
        """

    @abstractmethod
    def task_transaction(self, outer: TaskTransaction | None = None) -> TaskTransaction:
        """Return the transaction, not yet begun, that commits an atomic task's writes with the record of its completion.

        Args:
            outer: The transaction of a task that calls this one. Inside it, the new one is a savepoint.
        """


class Revoker(Protocol):
    """The options of a revocation, with the means to carry it out. Revocations with equal ones can be made together."""

    @property
    def terminate(self) -> bool:
        """Whether running tasks are stopped too."""
        ...

    def revoke_together(self, ids: Sequence[str]) -> None:
        """Revoke the ids of several revocations. Unlike a single one, it raises unless it has reached every journal."""
        ...


class PendingChange(NamedTuple):
    """A change of shared state, such as a revocation, that is made after the caller's transaction has committed."""

    description: str
    """Names it in the log if it fails, as in ``the revocation of ID``."""
    apply: Callable[[], object]
    key: Hashable = None
    """If it is not None, this change also does the work of earlier changes with an equal key, so those are not made."""
    revoked_ids: frozenset[str] = frozenset()
    """The ids that it revokes."""
    revoker: Revoker | None = None
    """For a revocation of those ids, what can make it together with others, in place of `apply`."""
    record: bytes | None = None
    """Is committed with the transaction, so that another process can make the change if this one dies before it has."""


class PendingChanges(Protocol):
    """The changes that wait for the commit of one implicit transaction. Its methods raise the framework's errors."""

    def add(self, change: PendingChange) -> None:
        """Make a change after the commit, unless it is rolled back before, also by a savepoint. Locks nothing shared."""
        ...

    def surviving(self) -> Sequence[PendingChange]:
        """Return the changes that have not been rolled back, in order."""
        ...

    def revokes(self, task_id: str) -> bool:
        """Return whether a change that has not been rolled back revokes this id."""
        ...

    def cancel_sent(self, ids: Sequence[str]) -> None:
        """Cancel, within the transaction, those of these calls that it has sent itself.

        A worker could otherwise start them between the commit and their revocation.
        """
        ...


class ImplicitTransactions(Protocol):
    """The transactions that a framework keeps for each thread, and that a broker joins without being passed one."""

    is_default: bool
    """Whether these are the transactions that `Task.delay_on_commit` refers to."""

    def current(self) -> object:
        """Return None outside a transaction, else a value that is equal only within the same savepoint."""
        ...

    def joined(self) -> AbstractContextManager[None]:
        """Return a block in which a store in the same database reads and writes in the caller's transaction, if there is one."""
        ...

    def apart(self) -> AbstractContextManager[None]:
        """Return a block in which the caller counts as outside its transaction, so that all it does takes effect at once."""
        ...

    def pending_changes(self, open_part: Callable[[], Transactions | None]) -> PendingChanges | None:
        """Return the changes that wait for the caller's commit, or None if there will be no commit to wait for.

        Args:
            open_part: Opens the broker that joins these transactions, and returns its `Broker.transactions`.
        """
        ...

    def await_committed_changes(
        self, open_part: Callable[[], Transactions | None], make_left: Callable[[Sequence[bytes]], None]
    ) -> None:
        """Wait until the transactions that have committed have made their changes, and make those of dead processes.

        Whoever has seen a commit, for example by getting its row lock or its message, then also sees those changes.
        It never waits for an open transaction.

        Args:
            open_part: As for `pending_changes`.
            make_left: Makes the changes of one dead process, given each `PendingChange.record` in order.

        Raises:
            BackendUnavailable: The wait has reached its limit, or has failed. The caller must not go on.
        """
        ...

    def run_sync(self, call: Callable[[], T]) -> Awaitable[T]:
        """Run `call` on the thread on which the framework runs the queries of the calling coroutine."""
        ...


class TaskTransaction(Protocol):
    """The transaction of one run of an atomic task. It stays on the thread that began it."""

    @property
    def connection(self) -> Any:
        """The SQLAlchemy connection, or None if the transaction is a framework's, which the broker joins by itself."""
        ...

    def begin(self, call: AtomicCall | None) -> Record | None:
        """Begin, after ending the transaction of any earlier delivery. If `call` has committed, only return its record.

        Raises:
            BrokerUnavailable: The database cannot be reached, or this delivery must not run now.
        """
        ...

    def record(self, record: Record) -> None:
        """Add the completion record of the call.

        Raises:
            TransactionBroken: The transaction has ended or failed.
            BrokerUnavailable: The message is no longer claimed.
        """
        ...

    def commit(self) -> None:
        """Commit. After an error, which does not prove that nothing was committed, call `rollback`."""
        ...

    def rollback(self) -> None:
        """Roll back what is not committed. Idempotent."""
        ...

    def may_repeat(self, error: BaseException) -> bool:
        """Return, after `rollback`, whether `error` came from a conflict, a lost connection or a lost claim."""
        ...
