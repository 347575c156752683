"""Optional broker ports for publishing in the caller's database transaction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar, runtime_checkable

from celeriac.model.message import Message

T = TypeVar("T")


@runtime_checkable
class SupportsTransactions(Protocol):
    """A broker in a database that callers also use for their own data. Optional."""

    def publish_in(self, transaction: Any, messages: Sequence[Message]) -> None:
        """Store messages in the caller's transaction, which the caller commits or rolls back.

        Raises:
            BrokerRejected: `transaction` does not belong to the broker's database, or a message is refused.
            BrokerUnavailable: The transaction has failed. The caller must roll it back.
        """
        ...


class ImplicitTransactions(Protocol):
    """The transactions that a framework keeps for each thread, and that a broker joins without being passed one."""

    is_default: bool
    """Whether these are the transactions that `Task.delay_on_commit` refers to."""

    def current(self) -> object:
        """Return None outside a transaction, else a value that is equal only within the same savepoint."""
        ...

    def includes(self, store: object) -> bool:
        """Return whether a result or state store is in the same database."""
        ...

    def joined(self) -> AbstractContextManager[None]:
        """Return a block in which such a store reads and writes in the caller's transaction, if there is one."""
        ...

    def run_sync(self, call: Callable[[], T]) -> Awaitable[T]:
        """Run `call` on the thread on which the framework runs the queries of the calling coroutine."""
        ...
