"""Dispatch of incoming deliveries: each is recorded, classified and routed to the ready queue or elsewhere.

Three cases need special handling: the message was already settled but the acknowledgement was lost with a connection;
it is not due yet; or a process may have died while holding it. A death shows in one of two ways. A message that was
relayed to a hold queue comes back with marks that record whether it was running, which counts as a crash. Any other
message comes back `redelivered` with no record of whether it ran. Such a message is a *suspect*: its start is
recorded (by a copy in the hold queue, marked as running) before its task runs, so that another death is counted.

The decisions are pure functions. `DeliveryDispatcher` applies them under the table's lock and never blocks. Work that needs
the server, such as publishing a copy or checking an owner, is left in `pending_work` for a thread that may block.
"""

from __future__ import annotations

import re
import secrets
import time
from collections import deque
from collections.abc import Container, Sequence
from contextlib import suppress
from enum import Enum
from hashlib import sha256
from heapq import heappop, heappush
from itertools import takewhile
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.adapters.amqp.client.channel import ChannelEnded
from celeriac.adapters.amqp.client.errors import AmqpError
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.frames import Deliver, GetOk, Method
from celeriac.adapters.amqp.codec.replies import (
    BASIC_CANCEL,
    BASIC_CONSUME_OK,
    CancelledByServer,
    ConsumeOk,
    read_method,
)
from celeriac.adapters.amqp.consumer.unacked import (
    AmqpConsumer,
    InboundChannel,
    QueueFeed,
    UnackedDelivery,
    UnackedTable,
)
from celeriac.adapters.amqp.dedupe import is_original_copy
from celeriac.adapters.amqp.delays import PREFIX, key_before_delay
from celeriac.adapters.amqp.messages.marks import NO_MARKS, DeliveryMarks
from celeriac.adapters.amqp.messages.tasks import DecodedDelivery, decode_message
from celeriac.model.attempts import CAUSES, Cause, after
from celeriac.model.entities import NAME_BYTES_MAX
from celeriac.model.message import Message, Routing

HOLD_PREFIX = "celeriac.hold."
FRONT_PREFIX = "celeriac.front."
_OWNER_PATTERN = re.compile(re.escape(HOLD_PREFIX) + r"(?P<owner>[0-9a-f]{12})\.")
"""Matches only hold queue names that contain a well-formed owner id."""
DELIVERY_COUNT_LIMIT = 8
"""The delivery count at which a message is republished, which resets the count. Quorum queues on newer servers drop a
message after 20 deliveries.
"""
EARLY_S = 1.0
"""The shortest delay that is left to the server, which counts whole seconds. Shorter ones wait in the process."""
_EARLY_AGAIN_S = 2.0
"""Replaces `EARLY_S` for a message that the server has already delayed, to allow for clock skew."""


class Disposition(Enum):
    """The action to take for a delivery."""

    DELIVER = 1
    """Hand it to the next `take`."""
    DROP = 2
    """Acknowledge it, because it was already settled."""
    KEEP = 3
    """Keep it in the process, because it is due very soon."""
    DELAY = 4
    """Republish it with its remaining delay and acknowledge the original."""
    RECORD_START = 5
    """Hand it out as a suspect, whose start must be recorded before it runs."""
    ISOLATE = 6
    """Like `RECORD_START`, but one such delivery at a time, because it was running during a crash."""


class _KeptDelivery(NamedTuple):
    """A delivery that waits in the process until it is due."""

    due_at: float
    key: int


def hold_queue_name(instance: str, queue: str) -> str:
    """Return the name of a node's hold queue for `queue`. `instance` must not contain a dot."""
    return _prefixed_name(f"{HOLD_PREFIX}{instance}.", queue)


def front_queue_name(queue: str) -> str:
    """Return the name of the queue that offers interrupted tasks to all nodes before they go to the end of `queue`."""
    return _prefixed_name(FRONT_PREFIX, queue)


def _prefixed_name(prefix: str, queue: str) -> str:
    name = prefix + queue
    return name if len(name.encode()) <= NAME_BYTES_MAX else prefix + sha256(queue.encode()).hexdigest()


def hold_queue_owner(deaths: Sequence[tuple[str, str, int]]) -> str | None:
    """Return the owner of the hold queue that a message expired from, or None.

    Args:
        deaths: The message's ``x-death`` entries as (queue, reason, count).
    """
    for queue, _, _ in deaths:
        found = _OWNER_PATTERN.match(queue)
        if found is not None:
            return found["owner"]
    return None


def count_crashes(counted: int, was_running: bool, owner: str | None, instance: str) -> int:
    """Return how many runs of a message ended with the death of their process.

    A node that receives a message from its own hold queue only lost its connection, so that does not count.
    """
    return counted + (was_running and owner is not None and owner != instance)


def history_after(marks: DeliveryMarks, was_held: bool, returns: int) -> int:
    """Return the run history of a message that has just arrived.

    Args:
        marks: What its last copy recorded.
        was_held: It comes back from a hold queue, so its worker was lost.
        returns: How often the server has taken it back from others since that copy was made.
    """
    history = marks.history
    if was_held:
        history = after(history, Cause.WORKER_LOST if marks.running else Cause.REDELIVERED)
    elif returns:
        history = after(history + (returns - 1) * CAUSES, Cause.REDELIVERED)
    return history


def choose_disposition(
    *, is_done: bool, left_s: float, was_delayed: bool, crashes: int, is_suspect: bool
) -> Disposition:
    """Return the action to take for a delivery.

    Args:
        is_done: It was settled here before the connection was lost.
        left_s: Seconds until it is due.
        was_delayed: It came through a delay queue.
        crashes: Its crash count.
        is_suspect: It was delivered before and may have been running.
    """
    if is_done:
        return Disposition.DROP
    if left_s > 0:
        shortest_delay_s = _EARLY_AGAIN_S if was_delayed else EARLY_S
        return Disposition.DELAY if left_s >= shortest_delay_s else Disposition.KEEP
    if crashes:
        return Disposition.ISOLATE
    return Disposition.RECORD_START if is_suspect else Disposition.DELIVER


class DeliveryDispatcher:
    """The processor of channel events. Callers hold the table's lock.

    Args:
        table: The unacknowledged deliveries.
        instance: This process's owner id in hold queue names. Must not contain dots.
    """

    def __init__(self, table: UnackedTable, instance: str) -> None:
        self.table = table
        self.instance = instance
        self._former: set[str] = set()
        """This process's earlier owner ids."""
        self.is_node = False
        """Whether this process is a worker node. Only nodes run tasks, so only they record the start of suspects."""
        self.must_claim = False
        """Whether a state store exists in which possible duplicates must be claimed."""
        self.pending_work: deque[tuple[Disposition, UnackedDelivery]] = deque()
        """Deliveries that need a server operation before, or instead of, being handed out."""
        self.done: list[tuple[InboundChannel, int]] = []
        """The (channel, delivery tag) pairs to acknowledge."""
        self.urgent: list[tuple[UnackedDelivery, InboundChannel]] = []
        """Deliveries to relay at once, each with its channel. If this node died holding them, those from a front queue
        would lose their precedence, and those near the delivery limit might be dropped by the server.
        """
        self.isolated: deque[UnackedDelivery] = deque()
        """Deliveries with a crash that wait to run one at a time."""
        self.error: AmqpError | None = None
        """The error that last closed a channel."""
        self._active_isolated: UnackedDelivery | None = None
        self._early: list[_KeptDelivery] = []
        """A heap of the deliveries that wait in the process."""

    def rename(self) -> str:
        """Switch to a new owner id and return it. Messages from earlier ids are still recognized as this process's."""
        self._former.add(self.instance)
        self.instance = secrets.token_hex(6)
        return self.instance

    def process_incoming(self, inbound: InboundChannel) -> None:
        """Process all events that a channel has received."""
        incoming = inbound.incoming
        now = time.monotonic()
        while incoming:
            event = incoming.popleft()
            if type(event) is not Deliver:
                self._handle_event(inbound, event)
                continue
            consumer = inbound.consumers.get(event.consumer_tag)
            if consumer is None:
                # The consumer is unknown. The delivery is requeued when the channel closes.
                continue
            feed = consumer.feed
            arrival = decode_message(event.header, event.body, feed.queue)
            # A copy that expired in the hold queue, because this node was slow, arrives through the task queue.
            may_be_relayed = feed.is_hold or arrival.marks.copy
            if may_be_relayed and self._adopt_relayed_copy(arrival.marks, inbound, consumer, event):
                continue
            held = self._add(arrival, inbound, consumer, event, now)
            if (
                (arrival.marks is NO_MARKS or is_original_copy(arrival.marks.copy))
                and not event.redelivered
                and arrival.message.eta_at is None
                and not arrival.deaths
                and not arrival.delivery_count
            ):
                feed.ready.append(held)
            else:
                self._classify(held, arrival, event.exchange)

    def admit(self, inbound: InboundChannel, consumer: AmqpConsumer, got: GetOk, is_fetched: bool = False) -> None:
        """Process a message fetched with basic.get."""
        arrival = decode_message(got.header, got.body, consumer.feed.queue)
        if self._adopt_relayed_copy(arrival.marks, inbound, consumer, got):
            return
        held = self._add(arrival, inbound, consumer, got, time.monotonic())
        held.is_fetched = is_fetched
        self._classify(held, arrival, got.exchange)

    def _add(
        self,
        arrival: DecodedDelivery,
        inbound: InboundChannel,
        consumer: AmqpConsumer,
        delivery: Deliver | GetOk,
        now: float,
    ) -> UnackedDelivery:
        """Add a delivery to the table, as a first attempt."""
        consumer.unacked += 1
        consumer.feed.unacked += 1
        held = UnackedDelivery(
            key=self.table.new_key(),
            attempt=1,
            message=_with_routing(arrival.message, delivery, consumer.feed) if delivery.exchange else arrival.message,
            marks=arrival.marks,
            header=delivery.header,
            inbound=inbound,
            tag=delivery.delivery_tag,
            consumer=consumer,
            redelivered=delivery.redelivered,
            crashes=0,
            received_at=now,
        )
        self.table.held[held.key] = held
        return held

    def _classify(self, held: UnackedDelivery, arrival: DecodedDelivery, exchange: str) -> None:
        """Classify a delivery that needs more than the fast path: a copy, a redelivery, or one with an ETA."""
        # A classic queue only sets the flag; a quorum queue also counts.
        requeues = max(int(held.redelivered), arrival.delivery_count)
        was_dead_lettered = bool(arrival.deaths)
        owner = self._previous_owner(held, arrival)
        is_suspect = self._count_earlier_deliveries(held, requeues, owner)
        came_back = requeues > 0 or was_dead_lettered
        eta_at = held.message.eta_at
        disposition = choose_disposition(
            is_done=came_back and self.table.was_done(held.fingerprint),
            left_s=0.0 if eta_at is None else eta_at - time.time(),
            was_delayed=was_dead_lettered or exchange.startswith(PREFIX),
            crashes=held.crashes,
            is_suspect=is_suspect,
        )
        held.needs_claim = self.must_claim and _needs_claim(held, disposition, owner)
        if self.is_node:
            held.is_suspect = is_suspect or held.crashes > 0
            if owner is not None and held.crashes > held.marks.crashes:
                held.owner = owner
            is_urgent = held.is_fetched or arrival.delivery_count >= DELIVERY_COUNT_LIMIT
            if is_urgent and not held.consumer.feed.is_hold:
                self.urgent.append((held, held.inbound))
        self._dispatch(disposition, held)

    def _previous_owner(self, held: UnackedDelivery, arrival: DecodedDelivery) -> str | None:
        """Return the owner of the hold queue that a delivery was in, or None. This process has its current id."""
        if held.consumer.feed.is_hold:
            return self.instance
        owner = hold_queue_owner(arrival.deaths)
        return self.instance if owner in self._former else owner

    def _count_earlier_deliveries(self, held: UnackedDelivery, requeues: int, owner: str | None) -> bool:
        """Set the attempt, the crash count and the run history of a delivery, and return whether it may have run.

        Args:
            held: A delivery that has just arrived.
            requeues: How often the server has requeued this copy of the message.
            owner: The result of `_previous_owner`.
        """
        marks = held.marks
        # If this process requeued the message itself, it is known not to have run.
        returned_in_attempt = self.table.returned(held.message, marks) if requeues else 0
        unexplained_requeues = 0 if returned_in_attempt else requeues
        is_from_unknown_consumer = held.redelivered and not returned_in_attempt and owner is None
        delivered = max(marks.attempts + requeues, returned_in_attempt)
        held.attempt = delivered + 1
        held.redelivered = delivered > 0
        held.crashes = count_crashes(marks.crashes, marks.running, owner, self.instance)
        held.history = history_after(marks, was_held=owner is not None, returns=unexplained_requeues)
        # Only a copy in the hold queue shows the next owner that the task was running.
        held.is_running = marks.running and held.consumer.feed.is_hold
        return marks.suspect or marks.running or is_from_unknown_consumer

    def _dispatch(self, disposition: Disposition, held: UnackedDelivery) -> None:
        if disposition is Disposition.DROP:
            self.drop(held)
        elif disposition is Disposition.KEEP:
            self.keep(held)
        elif disposition is Disposition.DELAY or held.needs_claim or held.owner:
            self.pending_work.append((disposition, held))
        elif disposition is Disposition.ISOLATE and self.is_node:
            self.isolated.append(held)
            self.release_next_isolated()
        else:
            _insert_ready(held)

    def resolve_claim(self, disposition: Disposition, held: UnackedDelivery, yes: bool) -> None:
        """Apply the result of a claim: dispatch the delivery if `yes`, otherwise drop it as a duplicate."""
        if self.table.held.get(held.key) is not held:
            return
        held.needs_claim = False
        if yes:
            self._dispatch(disposition, held)
        else:
            self.drop(held)

    def resolve_owner(self, held: UnackedDelivery, yes: bool) -> None:
        """Apply the result of an owner check: count the crash if `yes` (the owner died), then dispatch the delivery."""
        if self.table.held.get(held.key) is not held:
            return
        held.owner = ""
        if not yes:
            held.crashes = held.marks.crashes
        self._dispatch(Disposition.ISOLATE if held.crashes else Disposition.DELIVER, held)

    def drop(self, held: UnackedDelivery) -> None:
        """Remove a delivery and queue its acknowledgement, without running it."""
        self.table.remove(held)
        self.done.append((held.inbound, held.tag))

    def release_next_isolated(self) -> None:
        """Make the next delivery with a crash ready, unless another one is still held."""
        held_now = self.table.held
        if self._active_isolated is not None and held_now.get(self._active_isolated.key) is self._active_isolated:
            return
        self._active_isolated = None
        while self.isolated and self._active_isolated is None:
            held = self.isolated.popleft()
            if held_now.get(held.key) is held:
                self._active_isolated = held
                held.consumer.feed.ready.appendleft(held)

    def keep(self, held: UnackedDelivery) -> None:
        """Keep a delivery in the process until it is due."""
        assert held.message.eta_at is not None
        heappush(self._early, _KeptDelivery(held.message.eta_at, held.key))

    def take_ready(
        self, queues: Sequence[str], limit: int, first: int, paused: Container[str] = ()
    ) -> list[UnackedDelivery]:
        """Hand out up to `limit` ready deliveries.

        Args:
            queues: The queues to take from, in turn.
            limit: The most deliveries to return.
            first: The position in `queues` to start at, modulo their number. Vary it, so that no queue starves.
            paused: The queues to skip.
        """
        if self._early:
            self._dispatch_due(time.time())
        if self.isolated:
            self.release_next_isolated()
        taken: list[UnackedDelivery] = []
        for offset in range(len(queues)):
            queue = queues[(first + offset) % len(queues)]
            ready = self.table.ready.get(queue)
            if not ready or queue in paused:
                continue
            available = self._count_in_turn(ready) if ready[0].consumer.feed.is_single_active else len(ready)
            for _ in range(min(limit - len(taken), available)):
                held = ready.popleft()
                held.is_handed_out = True
                taken.append(held)
        return taken

    def _count_in_turn(self, ready: deque[UnackedDelivery]) -> int:
        """Return how many ready deliveries of a queue have arrived before the first that still waits for its claim."""
        queue = ready[0].message.queue
        unclaimed = [held.key for held in self.table.held.values() if held.needs_claim and held.message.queue == queue]
        if not unclaimed:
            return len(ready)
        first = min(unclaimed)
        return sum(1 for _ in takewhile(lambda held: held.key < first, ready))

    def _dispatch_due(self, wall: float) -> None:
        """Dispatch the kept deliveries that are due at the Unix time `wall`."""
        early = self._early
        while early and early[0].due_at <= wall:
            held = self.table.held.get(heappop(early).key)
            if held is not None:
                self._dispatch(Disposition.ISOLATE if held.crashes else Disposition.DELIVER, held)

    @property
    def next_due_at(self) -> float | None:
        """The Unix time at which the next kept delivery is due, or None."""
        while self._early and self._early[0].key not in self.table.held:
            heappop(self._early)
        return self._early[0].due_at if self._early else None

    # ---------------------------------------------------------------- relayed copies and channel events

    def _adopt_relayed_copy(
        self,
        marks: DeliveryMarks,
        inbound: InboundChannel,
        consumer: AmqpConsumer,
        delivery: Deliver | GetOk,
    ) -> bool:
        """Return whether the message is a copy that this node relayed, and if so hold it in place of its original.

        The copy is dropped if the original was settled meanwhile.
        """
        table = self.table
        if marks.copy in table.orphans:
            table.orphans.discard(marks.copy)
            self.done.append((inbound, delivery.delivery_tag))
            return True
        key = table.copies.pop(marks.copy, None)
        if key is None:
            return False
        held = table.held.pop(key)
        if marks.copy not in table.unconfirmed:
            self.done.append((held.inbound, held.tag))
        else:
            table.unconfirmed[marks.copy] = (held.inbound, held.tag)
        held.consumer.unacked -= 1
        held.consumer.feed.unacked -= 1
        consumer.unacked += 1
        consumer.feed.unacked += 1
        held.inbound = inbound
        held.tag = delivery.delivery_tag
        held.consumer = consumer
        held.marks = marks
        held.header = delivery.header
        held.copy = ""
        held.received_at = time.monotonic()
        held.is_running = marks.running and consumer.feed.is_hold
        table.held[key] = held
        return True

    def _handle_event(self, inbound: InboundChannel, event: object) -> None:
        if isinstance(event, ChannelEnded):
            self.error = event.error
            self.table.end(inbound)
        elif isinstance(event, Method) and (event.class_id, event.method_id) in (BASIC_CANCEL, BASIC_CONSUME_OK):
            # A malformed method identifies no consumer.
            with suppress(ProtocolError):
                _update_consumer(inbound, read_method(event))
        # Other replies need no handling.


def _update_consumer(inbound: InboundChannel, reply: object) -> None:
    """Record that the server has confirmed or cancelled a consumer."""
    if not isinstance(reply, (CancelledByServer, ConsumeOk)):
        return
    consumer = inbound.consumers.get(reply.tag)
    if consumer is None:
        return
    if isinstance(reply, ConsumeOk):
        consumer.is_confirmed = True
    elif consumer.feed.consumer is consumer:
        consumer.feed.consumer = None
        consumer.feed.was_cancelled = True


def _with_routing(message: Message, delivery: Deliver | GetOk, feed: QueueFeed) -> Message:
    """Return a message that has come through an exchange, with the routing that its sender has used."""
    if not delivery.exchange.startswith(PREFIX):
        return replace(message, routing=Routing(delivery.exchange, delivery.routing_key))
    key = key_before_delay(delivery.routing_key, feed.task_queue)
    if key is None or message.routing is not None:
        return message
    return replace(message, routing=Routing(feed.exchange, key))


def _needs_claim(held: UnackedDelivery, disposition: Disposition, owner: str | None) -> bool:
    """Return whether a delivery may be a duplicate that has to be claimed in the state store now."""
    if disposition is Disposition.DROP:
        return False
    if held.marks.follows:
        return True
    if disposition in (Disposition.KEEP, Disposition.DELAY):
        return False
    is_copy = bool(held.marks.copy) and not is_original_copy(held.marks.copy)
    return held.redelivered or owner is not None or is_copy


def _insert_ready(held: UnackedDelivery) -> None:
    """Insert a delivery in order into the ready queue. Checks may have delayed it, and front queue messages go first."""
    ready = held.consumer.feed.ready
    if held.is_fetched:
        ready.insert(sum(1 for _ in takewhile(lambda other: other.sort_key < held.sort_key, ready)), held)
        return
    at = len(ready)
    while at and ready[at - 1].inbound is held.inbound and ready[at - 1].tag > held.tag:
        at -= 1
    ready.insert(at, held)
