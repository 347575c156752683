"""The in-process store: queues, claims and dead letters in plain Python objects under one lock.

Nothing is durable. Leases, attempts, fencing, delays and dead letters follow the same rules as in the durable stores,
so a program can be developed and tested on this store and then moved to another.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Sequence

from celeriac.adapters.base.lanes import is_retry_in_lane
from celeriac.adapters.base.priorities import NORMAL, rotated, validate_message
from celeriac.adapters.memory.bus import MemoryTopics
from celeriac.adapters.memory.chords import MemoryChordStore
from celeriac.adapters.memory.failures import MemoryFailures
from celeriac.adapters.memory.kv import MemoryKv
from celeriac.adapters.memory.results import MemoryResults
from celeriac.model.clock import SystemClock
from celeriac.model.errors import BrokerUnavailable
from celeriac.model.history import Cause, after
from celeriac.model.message import (
    Ack,
    Bury,
    Claim,
    DeadLetter,
    Delivery,
    Message,
    Receipt,
    Release,
    Settlement,
    SettleResult,
)
from celeriac.model.ports import Clock
from celeriac.system.fork import after_fork
from celeriac.system.sockets import Wakeup

# A blocked consumer checks again after this long without a wakeup, because tests may move the clock.
_POLL_INTERVAL_S = 0.25


class StoredMessage:
    """A message in the store, with its mutable delivery state."""

    __slots__ = ("attempt", "crashes", "due_at", "history", "key", "level", "message", "published_at", "receipt_key")

    def __init__(self, key: int, level: int, message: Message, published_at: float) -> None:
        self.key = key
        """Its position, which a retry in an ordered lane inherits."""
        self.receipt_key = key
        self.level = level
        self.message = message
        self.published_at = published_at
        self.attempt = 0
        self.crashes = 0
        self.history = 0
        self.due_at: float | None = None


class MemoryQueue:
    """The waiting messages of a queue, and the order in which they are claimed."""

    __slots__ = ("_turns", "delayed", "ordered", "paused", "ready")

    def __init__(self) -> None:
        self.ready: dict[int, StoredMessage] = {}
        """By key. Includes those that wait for an earlier message of their lane."""
        self.delayed: list[tuple[float, int]] = []
        """Heap of (due, key)."""
        self.ordered: dict[str, deque[StoredMessage]] = {}
        """The messages of each ordered lane, also if they are claimed or parked."""
        self.paused = False
        self._turns: dict[int, OrderedDict[str, list[int]]] = {}
        """By level and lane, a heap of the keys that can be claimed. The lane whose turn it is comes first."""

    def make_ready(self, held: StoredMessage) -> None:
        """Add a message to the ready ones."""
        self.ready[held.key] = held
        lane = held.message.lane
        if lane not in self.ordered or self.ordered[lane][0] is held:
            if held.level not in self._turns:
                self._turns[held.level] = OrderedDict()
            heapq.heappush(self._turns[held.level].setdefault(lane, []), held.key)

    def pop_next(self, skipped: Collection[str]) -> int | None:
        """Remove the ready message whose turn it is and return its key."""
        for level in sorted(self._turns, reverse=True):
            lanes = self._turns[level]
            for lane, keys in lanes.items():
                if lane not in skipped or not lane:
                    key = heapq.heappop(keys)
                    if keys:
                        lanes.move_to_end(lane)
                    else:
                        del lanes[lane]
                    del self.ready[key]
                    return key
        return None

    def join_lane(self, held: StoredMessage) -> None:
        """Put a message last in its ordered lane."""
        if held.message.lane:
            self.ordered.setdefault(held.message.lane, deque()).append(held)

    def leave_lane(self, held: StoredMessage) -> bool:
        """Remove a message that does not wait from its ordered lane. Return whether that has freed another one."""
        members = self.ordered.get(held.message.lane)
        if members is None or held not in members:
            return False
        was_first = members[0] is held
        members.remove(held)
        if not members:
            del self.ordered[held.message.lane]
        elif was_first and members[0].key in self.ready:
            self.make_ready(members[0])
            return True
        return False

    def remove(self, removed: Collection[StoredMessage], staying: Collection[int] = ()) -> None:
        """Remove waiting messages. Those with a key in `staying` keep their place in an ordered lane."""
        keys = {held.key for held in removed}
        self.delayed = sorted(each for each in self.delayed if each[1] not in keys)
        for key in keys:
            self.ready.pop(key, None)
        for level, lane in {(held.level, held.message.lane) for held in removed}:
            lanes = self._turns.get(level, OrderedDict())
            lanes[lane] = sorted(key for key in lanes.get(lane, ()) if key not in keys)
            if not lanes[lane]:
                del lanes[lane]
        for held in removed:
            if held.key not in staying:
                self.leave_lane(held)

    def ready_positions(self) -> list[tuple[int, int]]:
        """Return (minus level, key) of each ready message, in no order."""
        return [(-held.level, key) for key, held in self.ready.items()]


class CancelFlag:
    """A cancellation, which covers every message of the task that is published before `until_at`."""

    __slots__ = ("keep_s", "until_at", "upto")

    def __init__(self, until_at: float, keep_s: float, upto: int) -> None:
        self.until_at = until_at
        self.keep_s = keep_s
        self.upto = upto
        """The largest key at the time of cancelling. All keys up to it are covered, even if the clock was changed."""


class MemoryStore:
    """Queues, results and topics under one lock. `get_memory_store` creates one per name and process."""

    def __init__(self, name: str, clock: Clock) -> None:
        self.name = name
        self.clock = clock
        self._reset()

    def _reset(self) -> None:
        self.lock = threading.RLock()
        self.woken = threading.Condition(self.lock)
        self.queues_by_name: dict[str, MemoryQueue] = {}
        self.waiting: dict[int, StoredMessage] = {}
        self.claimed: dict[int, tuple[StoredMessage, int]] = {}
        """By the key of its receipt, each claimed message and its owner."""
        self.buried: dict[int, StoredMessage] = {}
        self.flags: dict[str, CancelFlag] = {}
        self.letters = MemoryFailures(self.lock, self.clock, self.delete_buried, self.flags)
        self.results = MemoryResults(self.lock, self.clock)
        self.topics = MemoryTopics(self.lock)
        self.kv = MemoryKv(self.lock, self.clock)
        self.chord_store = MemoryChordStore(self.lock, self.clock)
        self.version = 0
        """Incremented by every change that could make a message available."""
        self.on_messages: Callable[[Sequence[Message]], object] | None = None
        """Optional hook that is called, under the lock, with every batch of incoming messages."""
        for wakeup in getattr(self, "wakeups", ()):
            wakeup.close()
        self.wakeups: dict[Wakeup, frozenset[str]] = {}
        """The pipe of each listener, and the queues that it listens to."""
        self._leases: dict[int, float] = {}
        self.last_key = 0
        self._rotation = 0

    def wake(self) -> None:
        """Wake all consumers. The caller must hold the lock."""
        self.version += 1
        self.woken.notify_all()
        for wakeup in self.wakeups:
            wakeup.notify()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages`, or raise BrokerRejected and store none."""
        # A message with a queue and the default priority needs no validation.
        levels = [NORMAL if one.priority is None and one.queue else validate_message(one) for one in messages]
        with self.lock:
            self._insert(messages, levels)
            self.wake()

    def _insert(self, messages: Sequence[Message], levels: Iterable[int], acked: StoredMessage | None = None) -> None:
        now = self.clock.wall()
        if self.on_messages is not None:
            self.on_messages(messages)
        for message, level in zip(messages, levels):  # noqa: B905 - same length by construction
            self.last_key += 1
            held = StoredMessage(self.last_key, level, message, now)
            queue_state = self.queue_state(message.queue)
            if acked is not None and is_retry_in_lane(acked.message, message):
                held.key, acked = acked.key, None
                queue_state.ordered[message.lane][0] = held
            elif message.ordered:
                queue_state.join_lane(held)
            self.enqueue(held, message.eta_at if message.eta_at is not None and message.eta_at > now else None)
        if acked is not None:
            self._leave_lane(acked)

    def _leave_lane(self, held: StoredMessage) -> None:
        if held.message.ordered and self.queue_state(held.message.queue).leave_lane(held):
            self.wake()

    def enqueue_as_new(self, held: StoredMessage, due_at: float | None) -> None:
        """Put a message that was revived or moved into its queue. It goes last if its lane is ordered."""
        if held.message.ordered:
            self.last_key += 1
            held.key = self.last_key
            self.queue_state(held.message.queue).join_lane(held)
        self.enqueue(held, due_at)

    def enqueue(self, held: StoredMessage, due_at: float | None) -> None:
        """Put `held` into its queue. Its key preserves its original position."""
        queue_state = self.queue_state(held.message.queue)
        held.due_at = due_at
        self.waiting[held.key] = held
        if due_at is None:
            queue_state.make_ready(held)
        else:
            heapq.heappush(queue_state.delayed, (due_at, held.key))

    def queue_state(self, queue: str) -> MemoryQueue:
        """Return the queue with this name, creating it if needed."""
        queue_state = self.queues_by_name.get(queue)
        if queue_state is None:
            queue_state = self.queues_by_name[queue] = MemoryQueue()
        return queue_state

    def take(self, owner: MemoryLeaseOwner, claim: Claim, wait_s: float) -> list[Delivery]:
        """Claim messages for `owner`, waiting up to `wait_s` for the first one."""
        deadline = time.monotonic() + wait_s
        with self.woken:
            while True:
                owner.check_open()
                deliveries = self._claim(owner, claim)
                left_s = deadline - time.monotonic()
                if deliveries or left_s <= 0:
                    return deliveries
                self.woken.wait(min(left_s, self._idle_s(claim.queues)))
                if not owner.is_open:
                    return []

    def _idle_s(self, queues: Sequence[str]) -> float:
        """Return how long to wait: until the next due time or lease expiry, neither of which causes a wakeup."""
        idle_s = _POLL_INTERVAL_S
        for name in queues:
            queue_state = self.queues_by_name.get(name)
            if queue_state is not None and queue_state.delayed:
                idle_s = min(idle_s, queue_state.delayed[0][0] - self.clock.wall())
        if self._leases:
            idle_s = min(idle_s, min(self._leases.values()) - self.clock.monotonic())
        return max(idle_s, 0.001)

    def _claim(self, owner: MemoryLeaseOwner, claim: Claim) -> list[Delivery]:
        self.return_expired()
        deliveries: list[Delivery] = []
        queues = claim.queues
        if not queues or claim.limit <= 0:
            return deliveries
        self._rotation += 1
        for name in rotated(queues, self._rotation):
            queue_state = self.queues_by_name.get(name)
            if queue_state is None or queue_state.paused:
                continue
            self.promote(queue_state)
            while len(deliveries) < claim.limit and (key := queue_state.pop_next(owner.skipped_lanes)) is not None:
                deliveries.append(self._deliver(owner, key))
        if deliveries:
            self._leases[owner.id] = self.clock.monotonic() + owner.lease_s
        return deliveries

    def promote(self, queue_state: MemoryQueue) -> None:
        """Move the delayed messages that are due to the ready ones."""
        now = self.clock.wall()
        while queue_state.delayed and queue_state.delayed[0][0] <= now:
            held = self.waiting[heapq.heappop(queue_state.delayed)[1]]
            held.due_at = None
            queue_state.make_ready(held)

    def _deliver(self, owner: MemoryLeaseOwner, key: int) -> Delivery:
        held = self.waiting.pop(key)
        held.attempt += 1
        self.claimed[held.receipt_key] = (held, owner.id)
        flag = self.flags.get(held.message.id) if self.flags else None
        cancelled = flag is not None and self.in_force(flag, held)
        receipt = Receipt(held.receipt_key, held.attempt)
        return Delivery(held.message, receipt, held.crashes, held.attempt > 1, cancelled, False, held.history)

    def in_force(self, flag: CancelFlag, held: StoredMessage) -> bool:
        """Return whether a cancellation covers this message, that is, had not expired when it was published."""
        return held.key <= flag.upto or held.published_at < flag.until_at

    def settle(
        self, owner: MemoryLeaseOwner, settlements: Sequence[Settlement], then_take: Claim | None
    ) -> SettleResult:
        """Apply all settlements that are not stale, then claim, atomically.

        Raises:
            BrokerRejected: A follow-up is invalid. Nothing was changed.
        """
        levels = [[validate_message(message) for message in each.follow_ups] for each in settlements]
        stale: list[Receipt] = []
        with self.lock:
            owner.check_open()
            for settlement, its_levels in zip(settlements, levels):  # noqa: B905 - same length
                verdict, held = settlement.verdict, None
                if settlement.receipt is not None:
                    held = self._apply_verdict(owner, settlement.receipt, settlement)
                    if held is None:
                        stale.append(settlement.receipt)
                        continue
                elif isinstance(verdict, Bury) and (message := verdict.message):
                    self.last_key += 1
                    self._bury(
                        StoredMessage(self.last_key, validate_message(message), message, self.clock.wall()), verdict
                    )
                self.results.write(settlement.records)
                self._insert(settlement.follow_ups, its_levels, held if isinstance(verdict, Ack) else None)
            deliveries = self._claim(owner, then_take) if then_take is not None else []
            # A node also receives its own wakeups, so send none for acks, which make no message available.
            if any(one.follow_ups or isinstance(one.verdict, Release) for one in settlements):
                self.wake()
        return SettleResult(tuple(stale), tuple(deliveries))

    def _apply_verdict(self, owner: MemoryLeaseOwner, receipt: Receipt, settlement: Settlement) -> StoredMessage | None:
        """Apply a verdict and return the message, or None if the receipt is no longer held."""
        if not self.holds(owner, receipt):
            return None
        held, _ = self.claimed.pop(int(receipt.key))
        verdict = settlement.verdict
        now = self.clock.wall()
        if isinstance(verdict, Ack):
            self.start_cancellation_expiry(held)
        elif isinstance(verdict, Bury):
            self._bury(held, verdict)
        else:
            held.crashes += verdict.crashed
            held.history = after(held.history, verdict.interruption)
            self.enqueue(held, now + verdict.after_s if verdict.after_s > 0 else None)
        return held

    def _bury(self, held: StoredMessage, verdict: Bury) -> None:
        held.crashes += verdict.crashed
        if not verdict.parked:
            held.history = 0
            self._leave_lane(held)
        self.buried[held.key] = held
        letter = DeadLetter(held.message, verdict.reason, self.clock.wall(), held.crashes, verdict.parked)
        self.letters.add(held.key, letter, verdict)

    def pop_buried(self, key: int) -> StoredMessage:
        """Remove a message from the dead letters and return it."""
        self.letters.remove(key)
        return self.buried.pop(key)

    def delete_buried(self, key: int) -> None:
        """Delete a dead letter permanently."""
        if key in self.letters.dead and self.letters.dead[key].parked:
            self._leave_lane(self.buried[key])
        self.start_cancellation_expiry(self.pop_buried(key))

    def start_cancellation_expiry(self, held: StoredMessage) -> None:
        """Start the expiry period of any cancellation that covers this message, which is being deleted."""
        flag = self.flags.get(held.message.id) if self.flags else None
        if flag is not None and self.in_force(flag, held):
            flag.until_at = self.clock.wall() + flag.keep_s

    def holds(self, owner: MemoryLeaseOwner, receipt: Receipt) -> bool:
        """Return whether `owner` still holds exactly this delivery."""
        claim = self.claimed.get(receipt.key) if isinstance(receipt.key, int) else None
        return claim is not None and claim[1] == owner.id and claim[0].attempt == receipt.attempt

    def extend(self, owner: MemoryLeaseOwner, receipts: Sequence[Receipt], lease_s: float) -> list[Receipt]:
        """Renew the owner's lease and return the receipts it no longer holds."""
        with self.lock:
            owner.check_open()
            self.return_expired()
            if owner.id in self._leases:
                self._leases[owner.id] = self.clock.monotonic() + lease_s
            return [receipt for receipt in receipts if not self.holds(owner, receipt)]

    def end_lease(self, owner: MemoryLeaseOwner) -> None:
        """Expire the lease of an owner that is known to be dead, requeuing its claims immediately."""
        with self.lock:
            if owner.id in self._leases:
                self._leases[owner.id] = self.clock.monotonic()
                self.return_expired()

    def return_expired(self) -> int:
        """Requeue the claims of expired leases without counting a crash, and return their number."""
        now = self.clock.monotonic()
        over = {owner for owner, until in self._leases.items() if until <= now}
        if not over:
            return 0
        for owner in over:
            del self._leases[owner]
        back = [held for held, owner in self.claimed.values() if owner in over]
        for held in back:
            del self.claimed[held.receipt_key]
            held.history = after(held.history, Cause.HELD_BY_LOST_WORKER)
            self.enqueue(held, None)
        if back:
            self.wake()
        return len(back)

    def expire_flags(self) -> None:
        """Remove cancellations that have expired and cover no remaining message."""
        now = self.clock.wall()
        over = {task_id for task_id, flag in self.flags.items() if flag.until_at <= now}
        if over:
            living = itertools.chain(self.waiting.values(), (held for held, _ in self.claimed.values()))
            over.difference_update(held.message.id for held in living)
            for task_id in over:
                del self.flags[task_id]


class MemoryLeaseOwner:
    """A broker instance as the owner of claims."""

    _ids = itertools.count(1)

    def __init__(self, lease_s: float) -> None:
        self.id = next(self._ids)
        self.lease_s = lease_s
        self.is_open = False
        self.skipped_lanes = frozenset[str]()

    def check_open(self) -> None:
        """Raise BrokerUnavailable unless the broker is open."""
        if not self.is_open:
            raise BrokerUnavailable("the memory broker is closed; call open() first")


_stores: dict[str, MemoryStore] = {}
_stores_lock = threading.Lock()


def get_memory_store(name: str, clock: Clock | None = None) -> MemoryStore:
    """Return this process's store with this name. `clock` is used only if the store has to be created."""
    with _stores_lock:
        store = _stores.get(name)
        if store is None:
            store = _stores[name] = MemoryStore(name, clock or SystemClock())
        return store


def discard_memory_store(name: str) -> None:
    """Discard the store with this name, so that the next one starts empty."""
    with _stores_lock:
        _stores.pop(name, None)


def _empty_in_child() -> None:
    """Reset all stores and locks in a forked child. Queued messages stay with the parent."""
    global _stores_lock
    _stores_lock = threading.Lock()
    for store in _stores.values():
        store._reset()  # noqa: SLF001 - our own object


after_fork(_empty_in_child)
