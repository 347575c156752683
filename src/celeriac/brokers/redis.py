"""Redis as a broker, in Celery's layout: ``redis://``, ``rediss://``, ``redis+socket://``, ``sentinel://`` and the like."""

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
    """Broker, BrokerAdmin, Bus, Pollable, Swept, Parks, Running, Noticed, Naming and Exchanges on one Redis server.

    Options: those of Celery's transport; ``lease_s``, ``connect_timeout_s``, ``timeout_s``, ``publish_replicas``,
    ``dead_expires_s``; ``result_backend``, a mapping with ``url`` and ``options`` of the backend of results; ``entities``,
    which gives the queues and exchanges of the app.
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
        """What this broker can do."""
        return self._facts

    def open(self) -> None:
        """Connect. Idempotent."""
        self._queues.open()

    def close(self) -> None:
        """Close all connections. Claims stay until their lease ends. Idempotent."""
        self._queues.close()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages`, or raise and store none."""
        self._queues.publish(messages)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit`; return as soon as there is one, or empty after about `wait_s`."""
        return self._queues.take(queues, limit, wait_s)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> Settled:
        """Verdicts, records, follow-ups and the next claim as one step."""
        return self._queues.settle(settlements, then_take)

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on everything held here; return what is no longer held."""
        return self._queues.extend(receipts, lease_s)

    # ---------------------------------------------------------------- BrokerAdmin

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Counts per queue, sorted by name."""
        return self._queues.admin.depth(queues)

    def peek(self, queue: str, limit: int, state: WaitingState | None = None) -> Sequence[Waiting]:
        """The next messages in the order of delivery; those of one state if `state` names it."""
        return self._queues.admin.peek(queue, limit, state)

    def purge(self, queue: str) -> int:
        """Delete what is ready or delayed; return how many."""
        return self._queues.admin.purge(queue)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Dead and parked letters, newest first."""
        return self._queues.admin.dead(queue, limit)

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Put dead letters back with crashes and failure forgotten; return how many."""
        return self._queues.admin.revive(ids, parked_tasks=parked_tasks)

    def drop(self, ids: Sequence[str]) -> int:
        """Delete dead letters for good; return how many."""
        return self._queues.admin.drop(ids)

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue."""
        self._queues.admin.pause(queue, paused)
        self._queues.call_waiters()

    def cancel(self, ids: Sequence[str], keep_s: float = _DAY_S) -> None:
        """Mark tasks as cancelled; their parked letters go back on their queues."""
        self._queues.admin.cancel(ids, keep_s)

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Send to all present subscribers; how many there are, None where nobody knows."""
        return self._queues.bus.publish(topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """From now on collect what is published to `topics`."""
        return self._queues.bus.subscribe(topics)

    # ---------------------------------------------------------------- Pollable

    def listen(self, queues: Sequence[str]) -> int | None:
        """A descriptor that becomes readable when a message of `queues` has come; no queues: stop listening."""
        return self._queues.listen(queues)

    def heard(self) -> bool:
        """Fetch what came; `take` gives it. False if that is nothing."""
        return self._queues.heard()

    def changed(self) -> bool:
        """Whether it is time to look, though nothing rang."""
        return self._queues.changed()

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """When the next delayed message that is known here becomes due (wall clock), or None."""
        return self._queues.next_due_at(queues)

    def ring(self, queue: str) -> None:
        """Give what came of this queue to others, and wake who listens here."""
        self._queues.ring(queue)

    # ---------------------------------------------------------------- Swept, Running, Noticed

    def sweep(self) -> int:
        """Take back what dead holders had, expire what is due, if nobody else does; how many messages came back."""
        return self._queues.sweep()

    def may_have_parked(self) -> bool:
        """False if nothing was parked at the last sweep, so that nobody need ask."""
        return self._queues.may_have_parked()

    def note_running(self, keys: Sequence[int]) -> None:
        """These messages are being run: if this holder dies, each counts a crash."""
        self._queues.note_running(keys)

    def notices(self) -> Sequence[str]:
        """What the server does not keep, and what is different on a server of its kind."""
        return self._queues.notices()

    # ---------------------------------------------------------------- Naming, Exchanges

    def check_queue(self, queue: str) -> None:
        """Have what its exchanges get for this queue come into it. Raises BrokerRejected if nothing can be taken from a queue
        of this name."""
        try:
            self._queues.admin.check_queue(queue)
            self._queues.exchanges.serve(queue)
        except StoreMisconfigured as exc:
            # This user may not: it is no reason to take nothing from the others.
            raise StoreRejected(str(exc)) from exc

    def entity(self, queue: str) -> Queue:
        """What is declared for a queue of this name."""
        return self._queues.exchanges.entity(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """What the exchange gets for this key goes into the queue, too."""
        self._queues.admin.check_queue(queue)
        self._queues.exchanges.bind(queue, exchange, routing_key)
