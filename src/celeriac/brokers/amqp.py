"""RabbitMQ as a broker, in Celery's layout: ``amqp://``, ``amqps://`` and ``pyamqp://``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.model.entities import Exchange, Queue
from celeriac.model.facts import BrokerFacts, Returns
from celeriac.model.message import (
    Claim,
    DeadLetter,
    Delivery,
    Depth,
    Message,
    Receipt,
    Settled,
    Settlement,
    Waiting,
    WaitingState,
)
from celeriac.model.ports import Subscription
from celeriac.stores import amqp_shared
from celeriac.stores.amqp_broker import AmqpQueues
from celeriac.stores.amqp_bus import AmqpBus
from celeriac.stores.faults import StoreMisconfigured, StoreRejected

_NUMBERS_MAX = 9
"""Of priorities that mean something to every broker."""


class AmqpBroker:
    """Broker, BrokerAdmin, Bus, Pollable, Running, Securing, Deduplicating, Fenced, Swept, Noticed, Naming and Exchanges
    on RabbitMQ.

    Options: those of the address (see `AmqpAddress`); ``amqp_relay_s``, ``amqp_relay_running_s``, ``amqp_hold_ttl_s``;
    ``queue_type`` (classic or quorum) and ``queue_max_priority`` of queues that nobody declared; ``entities``, the
    queues and exchanges of the app; ``state``, an adapter that is a KvAtomic.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._queues = queues = AmqpQueues(url, options)
        self._bus = AmqpBus(queues.work, queues.send, options)
        returns: Returns = "last" if queues.kind == "quorum" else "place"
        self._facts = BrokerFacts(
            name="amqp",
            lease="connection",
            durability="process",
            shared=True,
            ordered=True,
            priorities=min(queues.max_priority, _NUMBERS_MAX) + 1,
            delays=True,
            batch_is_atomic=False,
            atomic_commit=False,
            claims_in_settle=False,
            counts_crashes=True,
            cancels=queues.state.keeps,
            store_id=queues.store_id,
            sees_inside=False,
            pauses=queues.state.keeps,
            returns=returns,
            returns_crashed="last",
        )

    @property
    def facts(self) -> BrokerFacts:
        """What this broker can do."""
        return self._facts

    def open(self) -> None:
        """Connect. Idempotent."""
        self._queues.open()
        self._bus.open()
        amqp_shared.offer(self._queues.address, self._queues.publisher)

    def close(self) -> None:
        """Close all connections; what is held goes back. Idempotent."""
        amqp_shared.withdraw(self._queues.address, self._queues.publisher)
        self._bus.close()
        self._queues.close()

    def publish(self, messages: Sequence[Message]) -> None:
        """Return when the server has taken all of `messages`."""
        self._queues.publish(messages)

    def publish_follow_ups(self, receipt: Receipt, messages: Sequence[Message]) -> None:
        """Publish what follows from a delivery, marked so that duplicates are recognised."""
        self._queues.publish(messages, receipt)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit`; return as soon as there is one, or empty after about `wait_s`."""
        return self._queues.take(queues, limit, wait_s)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> Settled:
        """Carry out verdicts; `then_take` is ignored."""
        return self._queues.settle(settlements)

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """What is no longer held; the rest is held as long as the connection lives."""
        return self._queues.extend(receipts)

    # ---------------------------------------------------------------- BrokerAdmin

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Counts per queue, sorted by name: what is ready, dead and parked, and what this object holds."""
        return self._queues.admin.depth(queues)

    def peek(self, queue: str, limit: int, state: WaitingState | None = None) -> Sequence[Waiting]:
        """The next messages in the order of delivery; those of one state if `state` names it."""
        return self._queues.admin.peek(queue, limit, state)

    def consumers(self, queue: str) -> int:
        """Return the number of consumers of a queue."""
        return self._queues.admin.consumers(queue)

    def purge(self, queue: str) -> int:
        """Delete what is ready; return how many."""
        return self._queues.admin.purge(queue)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Dead and parked letters, newest first."""
        return self._queues.admin.dead(queue, limit)

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Put dead letters back with their crashes forgotten; return how many."""
        return self._queues.admin.revive(ids, parked_tasks=parked_tasks)

    def drop(self, ids: Sequence[str]) -> int:
        """Delete dead letters for good; return how many."""
        return self._queues.admin.drop(ids)

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue, where there is a store for that."""
        self._queues.admin.pause(queue, paused)

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled, where there is a store for that; their parked letters go back on their queues."""
        self._queues.admin.cancel(ids, keep_s)

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Send to all present subscribers, without waiting; nobody knows how many there are."""
        return self._bus.publish(topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """From now on collect what is published to `topics`."""
        return self._bus.subscribe(topics)

    # ---------------------------------------------------------------- Pollable

    def listen(self, queues: Sequence[str]) -> int | None:
        """A descriptor that becomes readable when a message of `queues` has come; no queues: stop listening."""
        return self._queues.listen(queues)

    def heard(self) -> bool:
        """Read what came; `take` gives it. False if that is nothing."""
        return self._queues.heard()

    def changed(self) -> bool:
        """Whether it is time to look, though nothing rang."""
        return self._queues.changed()

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """When the next delayed message that is known here becomes due (wall clock), or None."""
        return self._queues.next_due_at(queues)

    def ring(self, queue: str) -> None:
        """Wake who listens here."""
        self._queues.ring(queue)

    # ---------------------------------------------------------------- Naming, Exchanges

    def check_queue(self, queue: str) -> None:
        """Have the queue with its bindings, so that what is published finds it. Raises BrokerRejected."""
        try:
            self._queues.topology.ready_to_consume(queue)
        except StoreMisconfigured as exc:
            raise StoreRejected(str(exc)) from exc

    def entity(self, queue: str) -> Queue:
        """What is declared for a queue of this name."""
        return self._queues.topology.entities.queue(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """What the exchange gets for this key goes into the queue, too."""
        self._queues.topology.bind(queue, exchange, routing_key)

    # ---------------------------------------------------------------- Running, Securing, Fenced, Swept, Noticed

    def sweep(self) -> int:
        """Nothing: the server gives back what the dead had."""
        return 0

    def notices(self) -> Sequence[str]:
        """What is not kept without a store for it."""
        return self._queues.admin.notices()

    def note_running(self, keys: Sequence[int]) -> None:
        """These messages are being run: if this holder dies, each counts a crash."""
        self._queues.note_running(keys)

    def secure(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """These suspects are about to run: if this holder dies, each counts a crash. Those that are no longer held."""
        return self._queues.secure(receipts)

    def flush(self) -> None:
        """Wait until the server has received every acknowledgement, or the connection is lost."""
        self._queues.flush()

    def stale(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Those that are no longer held."""
        return self._queues.stale(receipts)
