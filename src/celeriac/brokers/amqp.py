"""The RabbitMQ broker, using Celery's queue layout: ``amqp://``, ``amqps://`` and ``pyamqp://``."""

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
"""The highest numeric priority that every broker supports."""


class AmqpBroker:
    """Broker, BrokerAdmin, Bus, Pollable, Running, Securing, Deduplicating, Fenced, Swept, Noticed, Naming and Exchanges
    on RabbitMQ.

    Implements Broker, BrokerAdmin, Bus, Pollable, Running, Securing, Fenced, Swept, Noticed, Naming and Exchanges.

    Args:
        url: The broker URL. Separate the nodes of a cluster with semicolons.
        options: The connection options of `AmqpAddress`, and:

            - ``amqp_relay_s``, ``amqp_relay_running_s``, ``amqp_hold_ttl_s``: the timing of hold queues, in seconds.
            - ``queue_type`` ("classic" or "quorum"), ``queue_max_priority``: for queues that the app does not declare.
            - ``entities``: the app's queues and exchanges.
            - ``state``: a `KvAtomic` adapter for cancellations, pauses and deduplication.

    Raises:
        StoreMisconfigured: The URL or an option is invalid.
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
            cancels=queues.state.has_store,
            store_id=queues.store_id,
            sees_inside=False,
            pauses=queues.state.has_store,
            returns=returns,
            returns_crashed="last",
        )

    @property
    def facts(self) -> BrokerFacts:
        """The capabilities and guarantees of this broker."""
        return self._facts

    def open(self) -> None:
        """Connect. Idempotent."""
        self._queues.open()
        self._bus.open()
        amqp_shared.offer(self._queues.address, self._queues.publisher)

    def close(self) -> None:
        """Close all connections, which requeues unsettled deliveries. Idempotent."""
        amqp_shared.withdraw(self._queues.address, self._queues.publisher)
        self._bus.close()
        self._queues.close()

    def publish(self, messages: Sequence[Message]) -> None:
        """Publish `messages` and wait until the server has confirmed all of them."""
        self._queues.publish(messages)

    def publish_follow_ups(self, receipt: Receipt, messages: Sequence[Message]) -> None:
        """Publish what follows from a delivery, marked so that duplicates are recognised."""
        self._queues.publish(messages, receipt)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit` deliveries. Return as soon as there is one, or none after about `wait_s` seconds."""
        return self._queues.take(queues, limit, wait_s)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> Settled:
        """Apply the verdicts of `settlements`. `then_take` is ignored."""
        return self._queues.settle(settlements)

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Return the receipts that are no longer held. The others stay held while the connection is open."""
        return self._queues.extend(receipts)

    # ---------------------------------------------------------------- BrokerAdmin

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return each queue's ready, dead and parked counts and this object's claims, sorted by name."""
        return self._queues.admin.depth(queues)

    def peek(self, queue: str, limit: int, state: WaitingState | None = None) -> Sequence[Waiting]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        return self._queues.admin.peek(queue, limit, state)

    def consumers(self, queue: str) -> int:
        """Return the number of consumers of a queue."""
        return self._queues.admin.consumers(queue)

    def purge(self, queue: str) -> int:
        """Delete the ready messages of a queue and return their number."""
        return self._queues.admin.purge(queue)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead and parked messages, newest first."""
        return self._queues.admin.dead(queue, limit)

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Return dead letters to their queues with their crash counts reset, and return their number."""
        return self._queues.admin.revive(ids, parked_tasks=parked_tasks)

    def drop(self, ids: Sequence[str]) -> int:
        """Delete dead letters permanently and return their number."""
        return self._queues.admin.drop(ids)

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue. Pausing requires a state store."""
        self._queues.admin.pause(queue, paused)

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled and requeue their parked messages. Does nothing without a state store."""
        self._queues.admin.cancel(ids, keep_s)

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Publish to all current subscribers without waiting. Returns None, as their number is unknown."""
        return self._bus.publish(topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Subscribe to messages published to `topics` from now on."""
        return self._bus.subscribe(topics)

    # ---------------------------------------------------------------- Pollable

    def listen(self, queues: Sequence[str]) -> int | None:
        """Return a descriptor that becomes readable when a message arrives. An empty `queues` stops listening."""
        return self._queues.listen(queues)

    def heard(self) -> bool:
        """Read pending input and return whether `take` should be called."""
        return self._queues.heard()

    def changed(self) -> bool:
        """Return whether `take` should be called even though the descriptor is not readable."""
        return self._queues.changed()

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the Unix time at which the next delayed message known to this object is due, or None."""
        return self._queues.next_due_at(queues)

    def ring(self, queue: str) -> None:
        """Wake the threads that listen on this object."""
        self._queues.ring(queue)

    # ---------------------------------------------------------------- Naming, Exchanges

    def check_queue(self, queue: str) -> None:
        """Declare a queue and its bindings, so that published messages reach it. Raises BrokerRejected."""
        try:
            self._queues.topology.ready_to_consume(queue)
        except StoreMisconfigured as exc:
            raise StoreRejected(str(exc)) from exc

    def entity(self, queue: str) -> Queue:
        """Return the queue definition that is declared for this name."""
        return self._queues.topology.entities.queue(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Bind `queue` to `exchange` with `routing_key`."""
        self._queues.topology.bind(queue, exchange, routing_key)

    # ---------------------------------------------------------------- Running, Securing, Fenced, Swept, Noticed

    def sweep(self) -> int:
        """Return 0, because the server itself requeues the deliveries of dead workers."""
        return 0

    def notices(self) -> Sequence[str]:
        """Return a notice about the features that are missing without a state store."""
        return self._queues.admin.notices()

    def note_running(self, keys: Sequence[int]) -> None:
        """Record the running deliveries, so that each counts a crash if this process dies."""
        self._queues.note_running(keys)

    def secure(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Mark suspects as running before they start, so that each counts a crash if this process dies.

        Returns:
            The receipts that are no longer held.
        """
        return self._queues.secure(receipts)

    def flush(self) -> None:
        """Wait until the server has received every acknowledgement, or the connection is lost."""
        self._queues.flush()

    def stale(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Return the receipts that are no longer held."""
        return self._queues.stale(receipts)
