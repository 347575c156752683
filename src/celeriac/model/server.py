"""Small optional broker ports for features and limits of particular servers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar, runtime_checkable

from celeriac.model.entities import Exchange, Queue
from celeriac.model.message import Message, Receipt

T = TypeVar("T")


@runtime_checkable
class SupportsNotices(Protocol):
    """A broker or result store that reports on the configuration of its server. Optional."""

    def notices(self) -> Sequence[str]:
        """Return notices to log when a worker starts. Call this after `open`.

        Returns:
            One sentence per notice, naming the setting. Notices describe which data survives a server crash and which
                may be dropped.
        """
        ...


@runtime_checkable
class SupportsParkedHint(Protocol):
    """A broker whose sweeps detect parked messages, so that workers need not query for them. Optional."""

    def may_have_parked(self) -> bool:
        """Return False if nothing was parked at the last sweep.

        With hundreds of workers, that sweep may be half a minute old.
        """
        ...


@runtime_checkable
class SupportsConsumerCount(Protocol):
    """A broker whose server knows how many consumers a queue has. Optional."""

    def count_consumers(self, queue: str) -> int:
        """Return the number of consumers, 0 for a queue that does not exist. Raises BrokerUnavailable."""
        ...


@runtime_checkable
class SupportsTopology(Protocol):
    """A broker that declares queues, and binds them to exchanges. Optional."""

    def check_queue(self, queue: str) -> None:
        """Check that a name can be used for a queue. Call this after `open`.

        Raises:
            BrokerRejected: Messages cannot be taken from a queue with this name.
            BrokerUnavailable: The name cannot be checked now.
        """
        ...

    def queue_declaration(self, queue: str) -> Queue:
        """Return the declaration of the queue with this name."""
        ...

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Bind a queue to an exchange, creating both if necessary. Call this after `open`.

        Args:
            queue: The name of the queue.
            exchange: The exchange to bind it to.
            routing_key: Messages that the exchange receives with this key are also routed to the queue.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            BrokerRejected: The broker refuses the binding.
            BrokerMisconfigured: The broker cannot work as configured.
        """
        ...


@runtime_checkable
class SupportsBindingList(Protocol):
    """A broker that can list the bindings on its server. Optional."""

    def list_bindings(self) -> Sequence[tuple[str, str, str]]:
        """Return (queue, exchange, routing key) for each binding of a task queue, sorted. Raises BrokerUnavailable."""
        ...


@runtime_checkable
class SupportsRearm(Protocol):
    """A `SupportsWakeup` broker that must renew its wait after each delivery. Optional."""

    def rearm(self) -> None:
        """Renew the wait if that is due. Never raises.

        A caller that calls this once must call it each time before it waits for the descriptor. For other callers, the
        broker makes the descriptor readable and renews the wait in `drain_wakeups`.
        """
        ...


@runtime_checkable
class SupportsRedeliveryGuard(Protocol):
    """A broker whose server redelivers a message without knowing what its last run has done. Optional.

    These methods keep a repeated run from going uncounted, and from sending its follow-ups twice.
    """

    def record_start(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Record that deliveries are about to run, so that the death of this lease owner counts a crash for each.

        Never raises. If the server cannot record a delivery now, the task runs without this protection.

        Args:
            receipts: The deliveries that have `needs_start_record`.

        Returns:
            The receipts that are no longer held. Their tasks must not run.
        """
        ...

    def flush_acks(self) -> None:
        """Wait until the server has received every acknowledgement, or the connection is lost. Never raises."""
        ...

    def publish_follow_ups(self, receipt: Receipt, messages: Sequence[Message]) -> None:
        """Publish the messages that follow from a delivery, marked so that those of a repeated run are recognised.

        Publishes nothing if the receipt is stale. Raises as `Broker.publish`.
        """
        ...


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


@runtime_checkable
class SupportsFencing(Protocol):
    """A broker without `atomic_commit` that knows, without a round trip, which claims it has lost. Optional."""

    def stale_receipts(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Return those of `receipts` that are no longer held. The caller then writes nothing for them."""
        ...
