"""What a broker knows of the server it found: small boundaries, each of them optional."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from celeriac.model.entities import Exchange, Queue
from celeriac.model.message import Message, Receipt


@runtime_checkable
class Noticed(Protocol):
    """A broker that has something to say about the server it found. Optional."""

    def notices(self) -> Sequence[str]:
        """What somebody who starts a worker should know: what the server keeps when it dies, what may be dropped. One
        sentence each, naming the setting. After `open`."""
        ...


@runtime_checkable
class Parks(Protocol):
    """A broker that learns from its sweeps whether tasks are parked, so that its workers need not ask. Optional."""

    def may_have_parked(self) -> bool:
        """False if nothing was parked at the last sweep, which may be half a minute ago where there are hundreds of
        workers."""
        ...


@runtime_checkable
class CountsConsumers(Protocol):
    """A broker whose server knows how many consumers a queue has. Optional."""

    def consumers(self, queue: str) -> int:
        """Return the number of consumers, 0 for a queue that does not exist. Raises BrokerUnavailable."""
        ...


@runtime_checkable
class Naming(Protocol):
    """A broker where some names cannot be queues, since something else has them. Optional."""

    def check_queue(self, queue: str) -> None:
        """Raises BrokerRejected if nothing can be taken from a queue of this name, BrokerUnavailable if that cannot be
        found out now. After `open`."""
        ...


@runtime_checkable
class Exchanges(Protocol):
    """A broker that has exchanges, to which queues are bound. Optional."""

    def entity(self, queue: str) -> Queue:
        """What is to be declared for a queue of this name."""
        ...

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """From now on what the exchange gets for this key goes into the queue, too; both are made if they are not
        there. Raises BrokerUnavailable, BrokerRejected, BrokerMisconfigured. After `open`."""
        ...


@runtime_checkable
class Securing(Protocol):
    """A broker that gives deliveries which are `unsecured`. Optional."""

    def secure(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """These are about to run: from the return on, the death of this holder counts a crash for each. Returns those that
        are no longer held, and must not run. Never raises: what the server takes no note of now runs without."""
        ...

    def flush(self) -> None:
        """Wait until the server has received every acknowledgement, or the connection is lost. Never raises."""
        ...


@runtime_checkable
class Deduplicating(Protocol):
    """A broker that cannot commit follow-ups with an acknowledgement, but can recognise their duplicates. Optional."""

    def publish_follow_ups(self, receipt: Receipt, messages: Sequence[Message]) -> None:
        """Publish the messages that follow from a delivery, marked so that those of a repeated run are recognised.

        Publishes nothing if the receipt is stale. Raises as `Broker.publish`.
        """
        ...


@runtime_checkable
class Fenced(Protocol):
    """A broker without `atomic_commit` that knows, without asking anybody, what it has lost. Optional."""

    def stale(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Those that are no longer held: nothing that belongs to them is written any more."""
        ...
