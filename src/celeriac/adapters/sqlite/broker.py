"""The embedded broker, stored in a SQLite file: ``sqlite:///relative.db`` or ``sqlite:////absolute.db``.

Messages survive the death of any process. With ``durability="power"`` they also survive a power loss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.options import DEFAULT_DEAD_EXPIRES_S, DEFAULT_LEASE_S
from celeriac.adapters.sqlite import admin, claims, lane_views
from celeriac.adapters.sqlite.backlog import SqliteBacklog
from celeriac.adapters.sqlite.bus import SqliteSubscription, publish_topic
from celeriac.adapters.sqlite.connection import SqliteConnection
from celeriac.adapters.sqlite.failures import SqliteFailures
from celeriac.adapters.sqlite.leases import UNIT_BYTES, SqliteLeaseOwner
from celeriac.adapters.sqlite.store import get_sqlite_store
from celeriac.adapters.sqlite.sweep import SqliteSweeper
from celeriac.adapters.sqlite.wakeup import queue_fifo_name
from celeriac.model.errors import BrokerUnavailable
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
from celeriac.model.ports import FailureStore, SlotTableFile, Subscription
from celeriac.model.ports._facade import _FacadeBroker
from celeriac.model.ports.lanes import Lane
from celeriac.system.notifications import ChannelListener

_DAY_S = 86400.0


class SqliteBroker(_FacadeBroker):
    """The SQLite broker. Implements `Broker`, `BrokerAdmin`, `Bus`, `SupportsWakeup` and `SupportsLiveness` on one file.

    Args:
        url: A ``sqlite:///`` URL.
        options: ``lease_s``, ``connect_timeout_s``, ``durability`` (``"process"`` or ``"power"``), ``dead_expires_s``.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._store = get_sqlite_store(url, options)
        lease_s = float(options.get("lease_s", DEFAULT_LEASE_S))
        self._owner = SqliteLeaseOwner(self._store.path, lease_s, self._store.oid)
        self._store.owners.add(self._owner)
        self._sweeper = SqliteSweeper(
            self._store, float(options.get("dead_expires_s", DEFAULT_DEAD_EXPIRES_S)), lease_s
        )
        self._listener: ChannelListener | None = None
        self._seen_version = (-1, -1)
        self._notified = False
        self._facts = BrokerFacts(
            name="sqlite",
            run_tracking="slot_table",
            lease="timed",
            durability=options.get("durability", "process"),
            shared=True,
            ordered=True,
            priorities=10,
            delays=True,
            batch_is_atomic=True,
            atomic_commit=True,
            claims_in_settle=True,
            counts_crashes=True,
            cancels=True,
            lanes="ordered",
            store_id=f"sqlite://{self._store.path}",
        )

    @property
    def facts(self) -> BrokerFacts:
        """The capabilities of this broker."""
        return self._facts

    @property
    def failures(self) -> FailureStore:
        """The failures and dead letters."""
        return SqliteFailures(self._connection)

    def _connection(self) -> SqliteConnection:
        self._check_open()
        return self._store.main

    def open(self) -> None:
        """Check the file's location and create or migrate it. Idempotent."""
        self._store.open(id(self))
        self._owner.is_open = True

    def close(self) -> None:
        """Close files and FIFOs. Claims remain until their lease expires. Idempotent."""
        if not self._owner.is_open:
            return
        self._owner.is_open = False
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        try:
            if self._owner.node:
                # A lease that cannot be released now simply expires.
                with suppress(*STORE_ERRORS):
                    self._store.main.write(self._owner.leave)
            self._owner.close_files()
        finally:
            self._store.close(id(self))

    def _check_open(self) -> None:
        if not self._owner.is_open:
            raise BrokerUnavailable("the SQLite broker is closed; call open() first")

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages` in one transaction, or raise and store none."""
        self._check_open()
        self._store.publish(messages)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit` messages. Return as soon as there is one, or nothing after about `wait_s`."""
        self._check_open()
        request = Claim(tuple(queues), limit)
        if self._notified:
            # A wakeup announced a message, so skip the read-only check before claiming.
            self._notified = False
            got = self._store.take(self._owner, request, check_first=False)
            if got or wait_s <= 0:
                return got
        return self._store.take_waiting(self._owner, request, wait_s, self._sweeper.sweep_if_due)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        """Apply verdicts, write records, publish follow-ups and make the next claim, in one transaction."""
        self._check_open()
        return self._store.settle(self._owner, settlements, then_take)

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all of this broker's claims and return the receipts that it no longer holds."""
        self._check_open()
        return self._store.extend(self._owner, receipts, lease_s)

    # ---------------------------------------------------------------- BrokerAdmin

    @property
    def backlog(self) -> SqliteBacklog:
        """The waiting messages of all queues."""
        return SqliteBacklog(self._store)

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return the message counts per queue, sorted by name."""
        self._check_open()
        return self._store.main.read(admin.depth, queues)

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        self._check_open()
        return self._store.main.read(admin.peek, queue, limit, state)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue and return their number."""
        self._check_open()
        total = 0
        while count := self._store.main.write(admin.purge, queue):
            total += count
        return total

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead letters, including parked ones, newest first."""
        self._check_open()
        return self._store.main.read(admin.dead, queue, limit)

    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Requeue dead letters, clearing their crash counts and failure results. Return their number."""
        self._check_open()
        if not ids and not self._store.main.read(admin.has_parked):
            return 0
        queues = self._store.main.write(admin.revive, ids, parked_tasks, until_at)
        for queue in set(queues):
            self.wake_listener(queue)
        return len(queues)

    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Delete dead letters permanently and return their number."""
        self._check_open()
        count, freed = self._store.main.write(admin.drop, ids, until_at)
        for queue in freed:
            self.wake_listener(queue)
        return count

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue."""
        self._check_open()
        self._store.main.write(admin.pause, queue, paused)
        self.wake_listener(queue)

    def cancel(self, ids: Sequence[str], keep_s: float = _DAY_S) -> None:
        """Flag tasks as cancelled and requeue their parked messages."""
        self._check_open()
        queues = self._store.main.write(admin.cancel, ids, keep_s)
        for queue in set(queues):
            self.wake_listener(queue)

    # ---------------------------------------------------------------- SupportsLanes

    def skip_lanes(self, names: frozenset[str]) -> None:
        """Leave these lanes out of this broker's later claims."""
        self._owner.turns.skip(names)

    def largest_lanes(self, queue: str, limit: int) -> Sequence[Lane]:
        """Return up to `limit` named lanes, the longest first."""
        return self._connection().read(lane_views.largest_lanes, queue, limit)

    def lane(self, queue: str, name: str) -> Lane | None:
        """Return one lane, or None if it is empty."""
        return self._connection().read(lane_views.lane, queue, name)

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int:
        """Send `data` to the current subscribers of `topic` and return their number."""
        self._check_open()
        return publish_topic(self._store, topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Return a subscription to the messages published to `topics` from now on."""
        self._check_open()
        return SqliteSubscription(self._store, topics)

    # ---------------------------------------------------------------- SupportsWakeup

    def listen(self, queues: Sequence[str]) -> int | None:
        """Return a descriptor that becomes readable on a wakeup for one of `queues`. With no queues, stop listening."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        if queues:
            self._listener = self._store.wakeups.listen([queue_fifo_name(name) for name in queues])
        return None if self._listener is None else self._listener.fileno()

    def drain_wakeups(self) -> bool:
        """Consume pending wakeups; call this before `take`. Return False if another listener consumed them first."""
        self._notified = self._listener is not None and self._listener.drain()
        return self._notified

    def has_changed(self) -> bool:
        """Return whether anything was committed since the last call."""
        version = self._store.data_version()
        changed = version != self._seen_version
        self._seen_version = version
        return changed

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the wall-clock time at which the next delayed message is due, or None."""
        return self._store.main.read(claims.next_due_at, queues)

    def wake_listener(self, queue: str) -> None:
        """Wake another listener of this queue."""
        self._store.wakeups.notify(queue_fifo_name(queue))

    # ---------------------------------------------------------------- SupportsLiveness

    @property
    def slot_table_offset(self) -> int:
        """Offset of the slot table in the file returned by `register_owner`, a multiple of the page size."""
        return max(self._owner.region, 0) * UNIT_BYTES

    def register_owner(self, slot_table_bytes: int) -> SlotTableFile | None:
        """Register as a lease owner whose death other processes detect immediately.

        Returns:
            A descriptor of the file that holds the slot table at `slot_table_offset`. The broker owns the descriptor: map
                it, but do not close it.
        """
        self._check_open()
        fd = self._store.main.write(self._owner.register_owner, slot_table_bytes)
        return None if fd is None else SlotTableFile(fd, self.slot_table_offset)

    def is_registered(self) -> bool:
        """Return False if the nodes file was replaced, so that other processes no longer see this owner as alive."""
        return self._owner.is_registered()

    def sweep(self) -> int:
        """Requeue the claims of dead owners and remove expired rows. Return the number of messages requeued."""
        self._check_open()
        return self._sweeper.sweep()
