"""The broker port, which every broker implements, and the port for queue administration."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from celeriac.model.facts import BrokerFacts
from celeriac.model.message import (
    Claim,
    DeadLetter,
    Delivery,
    Depth,
    Message,
    MessageState,
    PeekedMessage,
    Receipt,
    Settlement,
    SettleResult,
)


@runtime_checkable
class Broker(Protocol):
    """A store of message queues. There is one object per process, and any thread may call its methods."""

    @property
    def facts(self) -> BrokerFacts:
        """The broker's capabilities. Available before `open`."""
        ...

    def open(self) -> None:
        """Connect, and create or check the structures that the broker needs. Idempotent.

        Never waits longer than the configured connect timeout.

        Raises:
            BrokerUnavailable: The server cannot be reached.
            BrokerMisconfigured: The URL is invalid, the file system is unsupported, or the schema is too new.
        """
        ...

    def close(self) -> None:
        """Release connections, file descriptors and threads. Idempotent; `open` may be called again.

        Unsettled claims stay with this lease owner until the lease ends.
        """
        ...

    def publish(self, messages: Sequence[Message]) -> None:
        """Store messages, and return once all are accepted at the durability that `facts` declares.

        Queues are declared on first use, and waiting consumers are woken.

        Args:
            messages: The messages to store. One with `eta_at` is held until it is due.

        Raises:
            BrokerUnavailable: The broker cannot be reached. Nothing was stored if `facts.batch_is_atomic`.
            BrokerRejected: The broker refuses a message.
        """
        ...

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim messages, returning as soon as at least one is available.

        Claiming and leasing are one atomic step. Within a queue, higher priorities come first, then publishing order if
        `facts.ordered`. Paused queues deliver nothing.

        Args:
            queues: The queues to claim from. None of them may be starved.
            limit: The maximum number of messages.
            wait_s: Seconds to wait for a message. 0 polls once.

        Returns:
            The claimed messages, or an empty sequence after about `wait_s`.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        """Commit verdicts together with their records and follow-up messages.

        With `facts.atomic_commit` this is one transaction, and records go to the backend with the same `store_id`. With
        other brokers the caller publishes, writes and acknowledges in that order. The call returns promptly, even while
        another thread is blocked in `take`.

        Args:
            settlements: The verdicts, with their records and follow-ups.
            then_take: Messages to claim in the same call. Ignored unless `facts.claims_in_settle`.

        Raises:
            BrokerRejected: The broker lacks `facts.atomic_commit`, and a settlement has records, or has follow-ups
                without `facts.atomic_follow_ups`.
        """
        ...

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all claims of this lease owner, in one write however many there are.

        The method must return promptly even while another thread is blocked in `take`.

        Args:
            receipts: The claims to check.
            lease_s: The new lease duration in seconds.

        Returns:
            Those of `receipts` that are no longer held.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...


@runtime_checkable
class BrokerAdmin(Protocol):
    """Queue administration, used by tools. Optional; an adapter implements all of these methods or none."""

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Count the messages in queues.

        Args:
            queues: The queues to count. Empty means all known queues.

        Returns:
            One entry per queue, sorted by name.
        """
        ...

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """List the next messages of a queue without claiming them.

        Args:
            queue: The queue to read.
            limit: The maximum number of messages.
            state: If given, list only messages in this state.

        Returns:
            The messages in delivery order: ready, then delayed by due time, then claimed.
        """
        ...

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue. Claimed messages, dead letters and failures stay.

        Returns:
            The number of deleted messages.
        """
        ...

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """List dead letters, including parked messages. Failures are listed by `FailureStore` instead.

        Args:
            queue: The queue to read, or None for all queues.
            limit: The maximum number of messages.

        Returns:
            The dead letters, newest first.
        """
        ...

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Return dead letters and failures to their queues and reset their crash counts.

        If the broker and the backend share a store, the failure record is deleted in the same step, so the task is
        PENDING again.

        Args:
            ids: The task ids to revive.
            parked_tasks: Task names whose parked messages are all revived.

        Returns:
            The number of revived messages.
        """
        ...

    def drop(self, ids: Sequence[str]) -> int:
        """Permanently delete the dead letters and failures with these task ids.

        Returns:
            The number of deleted messages.
        """
        ...

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue. The state is kept in the store and outlives every process.

        Raises:
            BrokerRejected: `facts.pauses` is False.
        """
        ...

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled, so that their later deliveries have ``cancelled=True``.

        Parked messages of these tasks become ready again, so that a worker can record them as revoked.

        Args:
            ids: The task ids.
            keep_s: Seconds to keep the mark after the message has left the store, or from now if there is no message.
        """
        ...
