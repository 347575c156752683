"""The in-process broker: ``memory://`` or ``memory://name``. Messages are lost when the process exits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.adapters.base.options import DEFAULT_LEASE_S
from celeriac.adapters.memory import admin
from celeriac.adapters.memory.backlog import MemoryBacklog
from celeriac.adapters.memory.store import MemoryLeaseOwner, get_memory_store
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
from celeriac.model.ports import FailureStore, Subscription
from celeriac.model.ports._facade import _FacadeBroker
from celeriac.model.ports.lanes import Lane
from celeriac.model.urls import parse_url
from celeriac.system.sockets import Wakeup


class MemoryBroker(_FacadeBroker):
    """Implements `Broker`, `BrokerAdmin`, `Bus`, and the optional ports for failures, lanes, backlogs and wakeups.

    Args:
        url: A ``memory://`` URL, whose host names the store.
        options: ``lease_s``, and ``clock`` for tests that control time.
    """

    handles_tls_options = True  # nothing leaves the process, and tests may keep the settings of production

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        name = parse_url(url).host or ""
        self._store = get_memory_store(name, options.get("clock"))
        self.owner = MemoryLeaseOwner(float(options.get("lease_s", DEFAULT_LEASE_S)))
        self._wakeup: Wakeup | None = None
        self._seen_version = -1
        self.facts = BrokerFacts(
            name="memory",
            lease="timed",
            durability="none",
            shared=False,
            ordered=True,
            priorities=10,
            delays=True,
            batch_is_atomic=True,
            atomic_commit=True,
            claims_in_settle=True,
            counts_crashes=True,
            cancels=True,
            lanes="ordered",
            store_id=f"memory://{name}",
        )

    @property
    def failures(self) -> FailureStore:
        """The failures and dead letters."""
        return self._store.letters

    def open(self) -> None:
        """Open the broker. Idempotent."""
        self.owner.is_open = True

    def close(self) -> None:
        """Wake blocked callers and reject further calls. Claims remain until their lease expires. Idempotent."""
        self.listen(())
        with self._store.woken:
            self.owner.is_open = False
            self._store.woken.notify_all()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages`, or raise BrokerRejected and store none."""
        self.owner.check_open()
        self._store.publish(messages)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit` messages. Return as soon as there is one, or nothing after about `wait_s`."""
        return self._store.take(self.owner, Claim(tuple(queues), limit), wait_s)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        """Apply verdicts, write records, publish follow-ups and make the next claim, atomically."""
        return self._store.settle(self.owner, settlements, then_take)

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all of this broker's claims and return the receipts that it no longer holds."""
        return self._store.extend(self.owner, receipts, lease_s)

    def skip_lanes(self, names: frozenset[str]) -> None:
        """Leave these lanes out of this broker's later claims."""
        self.owner.skipped_lanes = names

    def largest_lanes(self, queue: str, limit: int) -> Sequence[Lane]:
        """Return up to `limit` named lanes, the longest first."""
        return sorted(admin.lanes(self._store, queue).values(), key=lambda lane: -lane.waiting)[: max(limit, 0)]

    def lane(self, queue: str, name: str) -> Lane | None:
        """Return one lane, or None if it is empty."""
        return admin.lanes(self._store, queue).get(name)

    @property
    def backlog(self) -> MemoryBacklog:
        """The waiting messages of all queues."""
        return MemoryBacklog(self._store)

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return the message counts per queue, sorted by name."""
        return admin.depth(self._store, queues)

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        return admin.peek(self._store, queue, limit, state)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue and return their number."""
        return admin.purge(self._store, queue)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead letters, including parked ones, newest first."""
        return admin.dead(self._store, queue, limit)

    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Requeue dead letters, clearing their crash counts and failure results. Return their number."""
        return admin.revive(self._store, ids, parked_tasks, until_at)

    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Delete dead letters permanently and return their number."""
        return admin.drop(self._store, ids, until_at)

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue."""
        admin.pause(self._store, queue, paused)

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Flag tasks as cancelled and requeue their parked messages."""
        admin.cancel(self._store, ids, keep_s)

    def publish_topic(self, topic: str, data: bytes) -> int:
        """Send `data` to the current subscribers of `topic` and return their number."""
        self.owner.check_open()
        return self._store.topics.publish(topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Return a subscription to the messages published to `topics` from now on."""
        self.owner.check_open()
        return self._store.topics.subscribe(topics)

    def listen(self, queues: Sequence[str]) -> int | None:
        """Return a descriptor that becomes readable when a message may be available. With no queues, stop listening."""
        if self._wakeup is not None:
            admin.unlisten(self._store, self._wakeup)
            self._wakeup = None
        if not queues:
            return None
        self._wakeup = admin.listen(self._store, queues)
        return self._wakeup.fileno()

    def drain_wakeups(self) -> bool:
        """Consume pending wakeups and return whether there were any. Call this before `take`."""
        return self._wakeup is not None and self._wakeup.drain()

    def has_changed(self) -> bool:
        """Return whether a message may have become available since the last call."""
        version = admin.version(self._store)
        changed = version != self._seen_version
        self._seen_version = version
        return changed

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the wall-clock time at which the next delayed message is due, or None."""
        return admin.next_due_at(self._store, queues)

    def wake_listener(self, queue: str) -> None:
        """Wake another listener of this queue."""
        admin.notify_queue(self._store, queue)
