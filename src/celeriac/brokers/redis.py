"""The Redis broker, compatible with Celery's key layout.

It handles ``redis://``, ``rediss://``, ``redis+socket://``, ``sentinel://`` and related URLs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.model.entities import Exchange, Queue
from celeriac.model.facts import BrokerFacts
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
from celeriac.stores.faults import StoreMisconfigured, StoreRejected
from celeriac.stores.redis_broker import RedisQueues

_DAY_S = 86400.0
_LEVELS = 4


class RedisBroker:
    """A broker on one Redis server.

    Implements `Broker`, `BrokerAdmin`, `Bus`, `Pollable`, `Swept`, `Parks`, `Running`, `Noticed`, `Naming` and
    `Exchanges`.

    Args:
        url: The broker URL.
        options: Celery's transport options, plus ``lease_s``, ``connect_timeout_s``, ``timeout_s``,
            ``publish_replicas``, ``dead_expires_s``, ``result_backend`` (a mapping with the result backend's ``url``
            and ``options``) and ``entities`` (a function that returns the app's queues and exchanges).

    Raises:
        BrokerMisconfigured: The URL or an option is invalid.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._queues = queues = RedisQueues(url, options)
        self._facts = BrokerFacts(
            name="redis",
            lease="timed",
            durability="process",
            shared=True,
            ordered=True,
            priorities=len(queues.keys.steps),
            delays=True,
            batch_is_atomic=True,
            atomic_commit=queues.keeps_results,
            atomic_follow_ups=True,
            claims_in_settle=True,
            counts_crashes=True,
            cancels=True,
            store_id=queues.store_id,
            returns="front",
        )

    @property
    def facts(self) -> BrokerFacts:
        """The capabilities of this broker."""
        return self._facts

    def open(self) -> None:
        """Connect. Idempotent."""
        self._queues.open()

    def close(self) -> None:
        """Close all connections. Claims remain until their lease expires. Idempotent."""
        self._queues.close()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages`, or raise and store none."""
        self._queues.publish(messages)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit` messages. Return as soon as there is one, or an empty sequence after about `wait_s`."""
        return self._queues.take(queues, limit, wait_s)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> Settled:
        """Commit verdicts, result records and follow-ups, and claim the next messages, in one atomic step."""
        return self._queues.settle(settlements, then_take)

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all claims and return the receipts that are no longer held."""
        return self._queues.extend(receipts, lease_s)

    # ---------------------------------------------------------------- BrokerAdmin

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return the message counts per queue, sorted by name."""
        return self._queues.admin.depth(queues)

    def peek(self, queue: str, limit: int, state: WaitingState | None = None) -> Sequence[Waiting]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        return self._queues.admin.peek(queue, limit, state)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue and return their number."""
        return self._queues.admin.purge(queue)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead and parked letters, newest first."""
        return self._queues.admin.dead(queue, limit)

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Requeue dead letters, clearing their crash counts and failure records. Return their number."""
        return self._queues.admin.revive(ids, parked_tasks=parked_tasks)

    def drop(self, ids: Sequence[str]) -> int:
        """Delete dead letters permanently and return their number."""
        return self._queues.admin.drop(ids)

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue."""
        self._queues.admin.pause(queue, paused)
        self._queues.wake_waiters()

    def cancel(self, ids: Sequence[str], keep_s: float = _DAY_S) -> None:
        """Mark tasks as cancelled and requeue their parked letters."""
        self._queues.admin.cancel(ids, keep_s)

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Publish to the current subscribers. Return their number, or None on a cluster."""
        return self._queues.bus.publish(topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Subscribe to the messages published to `topics` from now on."""
        return self._queues.bus.subscribe(topics)

    # ---------------------------------------------------------------- Pollable

    def listen(self, queues: Sequence[str]) -> int | None:
        """Return a descriptor that becomes readable when a message arrives in `queues`. With no queues, stop listening."""
        return self._queues.listen(queues)

    def heard(self) -> bool:
        """Buffer the messages that have arrived, and return whether the caller should call `take`."""
        return self._queues.heard()

    def changed(self) -> bool:
        """Return whether it is time to poll even though the descriptor is not readable."""
        return self._queues.changed()

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the earliest known due time of a delayed message (wall clock), or None."""
        return self._queues.next_due_at(queues)

    def ring(self, queue: str) -> None:
        """Return this queue's buffered messages to the server and wake the local waiters."""
        self._queues.ring(queue)

    # ---------------------------------------------------------------- Swept, Running, Noticed

    def sweep(self) -> int:
        """Requeue the claims of dead workers and remove expired data, unless another process is the janitor.

        Returns:
            The number of messages requeued.
        """
        return self._queues.sweep()

    def may_have_parked(self) -> bool:
        """Return False if the last sweep saw no parked messages, so that the caller can skip querying them."""
        return self._queues.may_have_parked()

    def note_running(self, keys: Sequence[int]) -> None:
        """Record which claims are running. If this process dies, each of them counts one crash."""
        self._queues.note_running(keys)

    def notices(self) -> Sequence[str]:
        """Return warnings about the server's durability and topology, to be logged at worker startup."""
        return self._queues.notices()

    # ---------------------------------------------------------------- Naming, Exchanges

    def check_queue(self, queue: str) -> None:
        """Validate a queue and bind it to its exchanges.

        Raises:
            BrokerRejected: The queue cannot be consumed from.
        """
        try:
            self._queues.admin.check_queue(queue)
            self._queues.exchanges.serve(queue)
        except StoreMisconfigured as exc:
            # A permission error on this queue must not stop the worker from consuming the others.
            raise StoreRejected(str(exc)) from exc

    def entity(self, queue: str) -> Queue:
        """Return the declaration of a queue."""
        return self._queues.exchanges.entity(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Bind a queue to an exchange with a routing key."""
        self._queues.admin.check_queue(queue)
        self._queues.exchanges.bind(queue, exchange, routing_key)
