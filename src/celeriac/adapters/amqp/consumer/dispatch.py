"""Dispatch of incoming deliveries: each is recorded, classified and routed to the ready queue or elsewhere.

RabbitMQ cannot change a delivered message, so what arrives may be a copy, whose delivery marks tell its past. If the
owner of a hold queue dies, the server forwards the copies there to the task queue (`relay.py`). On its way, a copy may
pass a front queue, from which busy nodes fetch it (`front_queues.py`).

The states of a delivery in a worker node are in capitals. The arrows to the right margin remove it from the table::

    arrival
       |
       +-- already settled here --------------------------------------> acknowledged
       |
       +-- due very soon ------------> KEPT
       |<------------- due -------------+
       |
       +-- due later, or needs a ----> PENDING --+-- a duplicate -----> acknowledged
       |   dedup or an owner check      |        +-- due later -------> moved to a delay queue
       |<----------- checked -----------+
       |
       v
     READY ----------------------------------------- not taken -------> returned to the server
       |  ^
  take |  | requeued without a delay or a crash
       v  |
    HANDED OUT ------------------------------------- other verdicts --> settled

KEPT and PENDING are the dispatcher's `_kept_deliveries` and `pending_work`. READY is
`QueueFeed.ready`. The diagram omits these transitions:

- If the server refuses the copy that would delay a delivery or record its requeue, the delivery becomes KEPT.
- A relay replaces a delivery with its copy from the hold queue, in the same state.
- A closed channel removes its deliveries in every state, and the server requeues them.

Three cases need special handling: the message was already settled but the acknowledgement was lost with a connection;
it is not due yet; or a process may have died while holding it. A death shows in one of two ways. A message that was
relayed to a hold queue comes back with marks that record whether it was running, which counts as a crash. Any other
message comes back `redelivered` with no record of whether it ran. Such a message is maybe started: its start is
recorded (by a copy in the hold queue, marked as running) before its task runs, so that another death is counted.

Every discarded message is logged. Besides a superseded copy (`celeriac.adapters.amqp.dedupe`) and a message that was
already settled, that may be an orphan (`is_orphan_needless`).

The decisions are pure functions. `DeliveryDispatcher` applies them under the table's lock and never blocks. Work that needs
the server, such as publishing a copy or checking an owner, is left in `pending_work` for a thread that may block.
"""

from __future__ import annotations

import logging
import re
import secrets
import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from enum import Enum
from heapq import heappop, heappush
from itertools import count, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from celeriac._core.model.marks.attempts import CAUSES, Cause, after
from celeriac._core.model.message import Message, Routing
from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.celery_delays import PREFIX, key_before_delay
from celeriac.adapters.amqp.client.channel import ChannelEnded
from celeriac.adapters.amqp.client.errors import AmqpError
from celeriac.adapters.amqp.codec import spec
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.frames import Deliver, GetOk, Method
from celeriac.adapters.amqp.codec.replies import as_text, kind_of, read_method
from celeriac.adapters.amqp.consumer.unacked import (
    AmqpConsumer,
    InboundChannel,
    QueueFeed,
    UnackedDelivery,
    UnackedTable,
)
from celeriac.adapters.amqp.declare import prefixed_name
from celeriac.adapters.amqp.dedupe import CopyId, DedupResult, is_original_copy, is_superseded, needs_dedup
from celeriac.adapters.amqp.messages.fast_decode import FastDecoder
from celeriac.adapters.amqp.messages.marks import NO_MARKS, DeliveryMarks
from celeriac.adapters.amqp.messages.tasks import decode_message

log = logging.getLogger("celeriac.amqp")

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
_DISCARDED = "A duplicate message of task %.255r with id %.255r is discarded: it is copy %s, and copy %s %s"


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


class _KeptDelivery(NamedTuple):
    """A delivery that waits in the process until it is due."""

    due_at: float
    key: int


def hold_queue_name(instance: str, queue: str) -> str:
    """Return the name of a node's hold queue for `queue`, such as ``celeriac.hold.3f9c0a1b5d7e.mail``.

    `instance` must not contain a dot.
    """
    return prefixed_name(f"{HOLD_PREFIX}{instance}.", queue)


def front_queue_name(queue: str) -> str:
    """Return the name of the queue that offers interrupted tasks to all nodes before they go to the end of `queue`.

    That of the queue ``mail`` is ``celeriac.front.mail``.
    """
    return prefixed_name(FRONT_PREFIX, queue)


def hold_queue_owner(death_queues: Sequence[str]) -> str | None:
    """Return the owner of the hold queue among the queues that a message was dead-lettered from, or None."""
    for queue in death_queues:
        match = _OWNER_PATTERN.match(queue)
        if match is not None:
            return match["owner"]
    return None


def count_crashes(crashes: int, was_running: bool, owner: str | None, instance: str) -> int:
    """Return how many runs of a message ended with the death of their process.

    A node that receives a message from its own hold queue only lost its connection, so that does not count.
    """
    ran_in_another_node = was_running and owner is not None and owner != instance
    return crashes + 1 if ran_in_another_node else crashes


def history_after(marks: DeliveryMarks, was_in_hold_queue: bool, returns: int) -> int:
    """Return the run history of a message that has just arrived.

    Args:
        marks: The marks of the copy that arrived.
        was_in_hold_queue: It comes back from a hold queue, so its worker was lost.
        returns: How often the server has requeued this copy. The caller passes 0 if this process requeued it itself.
    """
    history = marks.history
    if was_in_hold_queue:
        cause = Cause.WORKER_LOST if marks.running else Cause.REDELIVERED
        history = after(history, cause)
    elif returns:
        # Each return counts as a start. A history is ``starts * CAUSES + cause``, and `after` adds the last start.
        history = after(history + (returns - 1) * CAUSES, Cause.REDELIVERED)
    return history


def choose_disposition(*, is_done: bool, left_s: float, was_delayed: bool) -> Disposition:
    """Return the action to take for a delivery.

    Args:
        is_done: It was settled here before the connection was lost.
        left_s: Seconds until it is due.
        was_delayed: It came through a delay queue.
    """
    if is_done:
        return Disposition.DROP
    if left_s > 0:
        shortest_delay_s = _EARLY_AGAIN_S if was_delayed else EARLY_S
        return Disposition.DELAY if left_s >= shortest_delay_s else Disposition.KEEP
    return Disposition.DELIVER


def is_orphan_needless(*, has_ended: bool, is_from_hold_queue: bool) -> bool:
    """Return whether an orphan is discarded when it arrives.

    An orphan is a relayed copy for which no delivery waits, because the original was settled first, or stayed in its
    place after the relay seemed to have failed. It is needless if the task has ended, or if it comes straight from this
    node's hold queue. But an orphan that has left the hold queue may have been taken by another node meanwhile. It
    then supersedes the original, and may be the only copy that can still run.
    """
    return has_ended or is_from_hold_queue


class DeliveryDispatcher:
    """The processor of channel events. Callers hold the table's lock.

    Args:
        table: The unacknowledged deliveries.
        instance: This process's owner id in hold queue names. Must not contain dots.
    """

    def __init__(self, table: UnackedTable, instance: str) -> None:
        self.table = table
        self.instance = instance
        self._former_ids: set[str] = set()
        """This process's earlier owner ids."""

        self.is_node = False
        """Whether this process is a worker node. Only nodes run tasks, so only they record the start of a task."""
        self.must_dedup = False
        """Whether a state store exists in which possible duplicates must be recorded."""

        self.on_delayed_arrival: Callable[[Message], None] = lambda _message: None
        """Called for each delivery with a due time. It must not block."""
        self.wake_listener: Callable[[], None] = lambda: None
        """Called when a delivery becomes ready or is kept, which may be long after its arrival. It must not block."""

        self.pending_work: deque[tuple[Disposition, UnackedDelivery]] = deque()
        """Deliveries that need a server operation before, or instead of, being handed out."""
        self.done: list[tuple[InboundChannel, int]] = []
        """The (channel, delivery tag) pairs to acknowledge."""
        self.urgent: list[tuple[UnackedDelivery, InboundChannel]] = []
        """Deliveries to relay at once, each with the channel on which it arrived.

        If this node died holding these deliveries, those from a front queue would lose their precedence, and the server
        might drop those near its delivery limit.

        A relay changes `delivery.inbound` to the channel on which the copy arrives. `HoldRelay.relay_urgent` therefore
        skips an entry whose channel is no longer `delivery.inbound`: that delivery has already been relayed.
        """

        self.error: AmqpError | None = None
        """The error that last closed a channel."""
        self._decoder = FastDecoder()
        self._turns = count(1)
        self._last_turns: defaultdict[str, int] = defaultdict(int)
        """By queue, the turn in which it was last taken from."""
        self._kept_deliveries: list[_KeptDelivery] = []
        """A heap of the deliveries that wait in the process."""

    def rename(self) -> str:
        """Switch to a new owner id and return it. Messages from earlier ids are still recognized as this process's."""
        self._former_ids.add(self.instance)
        self.instance = secrets.token_hex(6)
        return self.instance

    def process_incoming(self, inbound: InboundChannel) -> None:
        """Process all events that a channel has received."""
        events = inbound.incoming
        now = time.monotonic()
        while events:
            event = events.popleft()
            if type(event) is not Deliver:
                self._handle_event(inbound, event)
                continue

            consumer = inbound.consumers.get(event.consumer_tag)
            if consumer is None:
                text = "a message arrived for the unknown consumer %r; it returns to its queue when this worker stops"
                log.warning(text, event.consumer_tag, extra={"action": "amqp_unexpected_frame"})
            else:
                self.admit(inbound, consumer, event, now)

    def admit(
        self,
        inbound: InboundChannel,
        consumer: AmqpConsumer,
        frame: Deliver | GetOk,
        now: float,
        is_fetched: bool = False,
    ) -> None:
        """Decode a message that has arrived at the monotonic time `now`, and add it to the table.

        A copy that this node has relayed is not a new delivery, and takes the place of its original instead.
        `is_fetched` says that the message comes from a front queue.
        """
        feed = consumer.feed
        death_queues: Sequence[str] = ()
        head = None
        if decoded := self._decoder.decode(frame.header, frame.body, feed.queue):
            message, marks, delivery_count, head = decoded
        else:
            message, marks, death_queues, delivery_count = decode_message(frame.header, frame.body, feed.queue)

        # This applies to every queue, and not only to hold queues. If this node was slow, its relayed copy has expired
        # in the hold queue, and arrives through the task queue.
        if marks.copy and self._adopt_relayed_copy(message, marks, inbound, consumer, frame):
            return

        if frame.exchange:
            message = _with_routing(message, frame, feed)
        key = next(self.table.keys)
        # In the order of the fields, because keywords take several times as long.
        delivery = UnackedDelivery(
            key, message, head, marks, frame.header, inbound, frame.delivery_tag, consumer, frame.redelivered, now
        )

        self.table.deliveries[key] = delivery
        consumer.unacked += 1
        feed.unacked += 1

        needs_no_check = (
            type(frame) is Deliver
            and (marks is NO_MARKS or is_original_copy(marks.copy))
            and not frame.redelivered
            and message.eta_at is None
            and not death_queues
            and not delivery_count
        )
        if needs_no_check:
            feed.ready.append(delivery)
        else:
            delivery.is_fetched = is_fetched
            self._classify(delivery, death_queues, delivery_count, frame.exchange)

    def _classify(
        self, delivery: UnackedDelivery, death_queues: Sequence[str], delivery_count: int, exchange: str
    ) -> None:
        """Classify a delivery that needs more than the fast path: a copy, a redelivery, or one with an ETA.

        This finds out in turn what its earlier deliveries add to its counts, whether it is settled, early or due,
        whether it may be a duplicate, and what a node has to check or relay before it runs the task.
        """
        # A classic queue only sets the flag; a quorum queue also counts.
        requeues = max(int(delivery.redelivered), delivery_count)
        was_dead_lettered = bool(death_queues)
        owner = self._previous_owner(delivery, death_queues)
        maybe_started = self._count_earlier_deliveries(delivery, requeues, owner)
        came_back = requeues > 0 or was_dead_lettered

        eta_at = delivery.message.eta_at
        if eta_at is not None:
            self.on_delayed_arrival(delivery.message)
        is_done = came_back and self.table.was_done(delivery.fingerprint)
        left_s = 0.0 if eta_at is None else eta_at - time.time()
        # `PREFIX` is Celery's ``celery_delayed_``. The names of Celeriac's own delay exchanges begin with it too.
        was_delayed = was_dead_lettered or exchange.startswith(PREFIX)
        disposition = choose_disposition(is_done=is_done, left_s=left_s, was_delayed=was_delayed)

        was_delivered = requeues > 0 or owner is not None
        may_be_duplicate = needs_dedup(
            delivery.marks.copy, was_delivered=was_delivered, was_forwarded=was_dead_lettered
        )
        delivery.needs_dedup = self.must_dedup and may_be_duplicate

        if self.is_node:
            delivery.maybe_started = maybe_started or delivery.crashes > 0
            # A crash that was counted just now is provisional, because the owner may only have lost its connection.
            # Setting `owner` requests the check that ends in `resolve_owner`.
            if owner is not None and delivery.crashes > delivery.marks.crashes:
                delivery.owner = owner
            is_urgent = delivery.is_fetched or delivery_count >= DELIVERY_COUNT_LIMIT
            if is_urgent and not delivery.consumer.feed.is_hold:
                self.urgent.append((delivery, delivery.inbound))

        self.dispatch(disposition, delivery)

    def _previous_owner(self, delivery: UnackedDelivery, death_queues: Sequence[str]) -> str | None:
        """Return the owner of the hold queue that a delivery was in, or None. Former ids map to `instance`."""
        if delivery.consumer.feed.is_hold:
            return self.instance
        owner = hold_queue_owner(death_queues)
        return self.instance if owner in self._former_ids else owner

    def _count_earlier_deliveries(self, delivery: UnackedDelivery, requeues: int, owner: str | None) -> bool:
        """Set the attempt, the crash count and the run history of a delivery, and return whether it may have run.

        Args:
            delivery: A delivery that has just arrived.
            requeues: How often the server has requeued this copy of the message.
            owner: The result of `_previous_owner`.
        """
        marks = delivery.marks
        # If this process requeued the message itself, it is known not to have run. `returned_in_attempt` is then the
        # number that `delivery.attempt` had at that time, and otherwise 0. If it is 3, this is at least attempt 4, even
        # on a classic queue, where `requeues` is never more than 1.
        returned_in_attempt = self.table.returned(delivery.message, marks) if requeues else 0
        unexplained_requeues = 0 if returned_in_attempt else requeues
        delivery.was_requeued_here = returned_in_attempt > 0

        earlier_attempts = max(marks.attempts + requeues, returned_in_attempt)
        delivery.attempt = earlier_attempts + 1
        delivery.redelivered = earlier_attempts > 0

        delivery.crashes = count_crashes(marks.crashes, marks.running, owner, self.instance)
        delivery.history = history_after(marks, was_in_hold_queue=owner is not None, returns=unexplained_requeues)
        # The mark says that the task runs here only if the copy is in this node's hold queue. On a copy from any other
        # queue, it refers to an earlier owner.
        delivery.is_running = marks.running and delivery.consumer.feed.is_hold
        return marks.maybe_started or marks.running or owner is not None or unexplained_requeues > 0

    def dispatch(self, disposition: Disposition, delivery: UnackedDelivery) -> None:
        """Pass a delivery to its next state."""
        if disposition is Disposition.DROP:
            _log_discard(delivery.message, delivery.marks.copy, delivery.marks.copy, "was settled in this worker")
            self.drop(delivery)
        elif disposition is Disposition.KEEP:
            self.keep(delivery)
        elif disposition is Disposition.DELAY or delivery.needs_dedup or delivery.owner:
            self.pending_work.append((disposition, delivery))
        else:
            _insert_ready(delivery)
            self.wake_listener()

    def offer(self, delivery: UnackedDelivery) -> None:
        """Dispatch a delivery that is due.

        If a failed publish may have left a copy of it on the server (`may_be_copied`), another node may run that copy.
        The delivery is then treated as a redelivery: it is deduplicated first, and marked as a possible repeat.
        """
        if delivery.may_be_copied:
            delivery.may_be_copied = False
            delivery.maybe_started = self.is_node
            delivery.needs_dedup = self.must_dedup
            _mark_as_repeat(delivery)
        self.dispatch(Disposition.DELIVER, delivery)

    def resolve_dedup(self, disposition: Disposition, delivery: UnackedDelivery, result: DedupResult) -> None:
        """Apply the result of a deduplication: discard the delivery, or dispatch it."""
        self.discard_if_superseded(delivery, result.record.copy)
        if self.table.deliveries.get(delivery.key) is not delivery:
            return
        delivery.needs_dedup = False
        if result.is_repeat:
            _mark_as_repeat(delivery)
            # A message that this node requeued unstarted normally does not count as maybe started. But the store shows
            # that another node has had it since, and may have started its task.
            delivery.maybe_started |= delivery.was_requeued_here
        self.dispatch(disposition, delivery)

    def discard_if_superseded(self, delivery: UnackedDelivery, taken: CopyId) -> None:
        """Discard a delivery if the copy that the store names supersedes the one that is held now."""
        if self.table.deliveries.get(delivery.key) is delivery and is_superseded(delivery.copy_id, taken):
            _log_discard(delivery.message, delivery.copy_id.text(), taken.text(), "was taken")
            self.drop(delivery)

    def resolve_owner(self, delivery: UnackedDelivery, *, owner_died: bool) -> None:
        """Apply the result of an owner check: count the crash if the owner died, then dispatch the delivery."""
        if self.table.deliveries.get(delivery.key) is not delivery:
            return
        delivery.owner = ""
        if not owner_died:
            delivery.crashes = delivery.marks.crashes
        self.offer(delivery)

    def drop(self, delivery: UnackedDelivery) -> None:
        """Remove a delivery and queue its acknowledgement, without running it."""
        self.table.remove(delivery)
        self.done.append((delivery.inbound, delivery.tag))

    def keep(self, delivery: UnackedDelivery) -> None:
        """Keep a delivery in the process until it is due."""
        assert delivery.message.eta_at is not None
        heappush(self._kept_deliveries, _KeptDelivery(delivery.message.eta_at, delivery.key))
        self.wake_listener()

    def take_ready(
        self, queues: Sequence[str], limit: int, paused_queues: Container[str] = ()
    ) -> list[UnackedDelivery]:
        """Hand out up to `limit` ready deliveries.

        Args:
            queues: The queues to take from. The one that has waited longest for its turn comes first.
            limit: The most deliveries to return.
            paused_queues: The queues to skip.
        """
        if self._kept_deliveries:
            self.dispatch_due(time.time())

        deliveries: list[UnackedDelivery] = []
        if len(queues) > 1:
            queues = sorted(queues, key=self._last_turns.__getitem__)
        for queue in queues:
            ready_queue = self.table.ready.get(queue)
            if not ready_queue or queue in paused_queues or len(deliveries) == limit:
                continue

            self._last_turns[queue] = next(self._turns)
            is_single_active = ready_queue[0].consumer.feed.is_single_active
            available_count = self._count_in_order(ready_queue) if is_single_active else len(ready_queue)
            for _ in range(min(limit - len(deliveries), available_count)):
                delivery = ready_queue.popleft()
                delivery.is_handed_out = True
                deliveries.append(delivery)
        return deliveries

    def withdraw(self, feed: QueueFeed, deliveries: Container[UnackedDelivery]) -> None:
        """Keep some of a task queue's ready deliveries from being handed out. The caller must requeue them."""
        others = [delivery for delivery in feed.ready if delivery not in deliveries]
        feed.ready.clear()
        feed.ready.extend(others)

    def _count_in_order(self, ready_queue: deque[UnackedDelivery]) -> int:
        """Count the ready deliveries that arrived before the queue's oldest delivery that is not deduplicated yet.

        A queue with a single active consumer delivers to one consumer at a time, to keep its tasks in order. Only these
        deliveries are handed out from such a queue, so that none overtakes the delivery that waits for the state store.
        """
        queue = ready_queue[0].message.queue
        unclaimed_keys = [
            delivery.key
            for delivery in self.table.deliveries.values()
            if delivery.needs_dedup and delivery.message.queue == queue
        ]
        if not unclaimed_keys:
            return len(ready_queue)
        first_key = min(unclaimed_keys)
        return sum(1 for _ in takewhile(lambda delivery: delivery.key < first_key, ready_queue))

    def dispatch_due(self, now: float) -> None:
        """Dispatch the kept deliveries that are due at the Unix time `now`."""
        heap = self._kept_deliveries
        while heap and heap[0].due_at <= now:
            delivery = self.table.deliveries.get(heappop(heap).key)
            if delivery is not None:
                self.offer(delivery)

    @property
    def next_due_at(self) -> float | None:
        """The Unix time at which the next kept delivery is due, or None."""
        while self._kept_deliveries and self._kept_deliveries[0].key not in self.table.deliveries:
            heappop(self._kept_deliveries)
        return self._kept_deliveries[0].due_at if self._kept_deliveries else None

    # ---------------------------------------------------------------- relayed copies and channel events

    def _adopt_relayed_copy(
        self,
        message: Message,
        marks: DeliveryMarks,
        inbound: InboundChannel,
        consumer: AmqpConsumer,
        frame: Deliver | GetOk,
    ) -> bool:
        """Return whether the message is a copy that this node relayed, and if so hold it in place of its original.

        A needless orphan is discarded instead. Any other orphan counts as an ordinary message.

        `marks.copy` is the copy id of the message that has just arrived, as text. The relay has stored the same text in
        the original's `delivery.copy`, which is empty unless a copy is on its way. `delivery.copy_id` is different: it
        identifies the message that is held, which is the original until `delivery.marks` is replaced below.

        That text is also the key of `UnackedTable.copies`, `UnackedTable.orphans` and `UnackedTable.unconfirmed`.
        """
        table = self.table
        has_ended = table.orphans.pop(marks.copy, None)  # None if the copy is no orphan
        if has_ended is not None and is_orphan_needless(has_ended=has_ended, is_from_hold_queue=consumer.feed.is_hold):
            # The original's copy id is not kept, so words take its place in the log line: "... and copy that it was
            # made from was taken by this worker".
            _log_discard(message, marks.copy, "that it was made from", "was taken by this worker")
            self.done.append((inbound, frame.delivery_tag))
            return True

        key = table.copies.pop(marks.copy, None)
        if key is None:
            return False

        # It is removed here and added again below, because `table.deliveries` is in the order of `received_at`.
        delivery = table.deliveries.pop(key)
        if marks.copy not in table.unconfirmed:
            self.done.append((delivery.inbound, delivery.tag))
        else:
            # The original is acknowledged only once the server has confirmed its copy.
            table.unconfirmed[marks.copy] = (delivery.inbound, delivery.tag)

        delivery.consumer.unacked -= 1
        delivery.consumer.feed.unacked -= 1
        consumer.unacked += 1
        consumer.feed.unacked += 1

        delivery.inbound = inbound
        delivery.tag = frame.delivery_tag
        delivery.consumer = consumer
        delivery.marks = marks
        delivery.header = frame.header
        delivery.copy = ""
        delivery.received_at = time.monotonic()
        delivery.is_running = marks.running and consumer.feed.is_hold
        table.deliveries[key] = delivery
        return True

    def _handle_event(self, inbound: InboundChannel, event: object) -> None:
        if isinstance(event, ChannelEnded):
            self.error = event.error
            self.table.end(inbound)
        elif isinstance(event, Method) and kind_of(event) is spec.Basic.Cancel:
            # A malformed method identifies no consumer.
            with suppress(ProtocolError):
                _note_cancelled(inbound, read_method(event))


def _note_cancelled(inbound: InboundChannel, method: object) -> None:
    """Record that the server has cancelled a consumer."""
    assert isinstance(method, spec.Basic.Cancel), method
    consumer = inbound.consumers.get(as_text(method.consumer_tag))
    if consumer is not None and consumer in consumer.feed.consumers:
        consumer.feed.remove_consumer(consumer)
        consumer.feed.was_cancelled = True


def _with_routing(message: Message, frame: Deliver | GetOk, feed: QueueFeed) -> Message:
    """Return the message with the exchange and routing key that its sender used."""
    # Through Celeriac's delay queues, whose exchange and key are not the sender's.
    if frame.exchange.startswith(delays.PREFIX):
        return message

    # Not delayed. The bare `PREFIX` is Celery's. `delays.PREFIX` begins with it, and so had to be tested first.
    if not frame.exchange.startswith(PREFIX):
        return replace(message, routing=Routing(frame.exchange, frame.routing_key))

    # Through Celery's delay queues, where the sender's key follows the digits of the delay.
    key = key_before_delay(frame.routing_key, feed.task_queue)
    if key is None or message.routing is not None:
        return message
    return replace(message, routing=Routing(feed.exchange, key))


def _log_discard(message: Message, copy: str, winner: str, fate: str) -> None:
    log.warning(_DISCARDED, message.task, message.id, copy, winner, fate, extra={"action": "amqp_duplicate"})


def _mark_as_repeat(delivery: UnackedDelivery) -> None:
    """Record that the task may have been started from another message, unless its history already shows a start."""
    if not delivery.history:
        delivery.history = after(0, Cause.REDELIVERED)
        delivery.redelivered = True
        delivery.needs_copy = True


def _insert_ready(delivery: UnackedDelivery) -> None:
    """Insert a delivery in order into the ready queue. Checks may have delayed it, and interrupted tasks go first."""
    ready_queue = delivery.consumer.feed.ready
    # An interrupted task finds its position from the front, by `sort_key`.
    if delivery.is_fetched or delivery.crashes:
        position = sum(1 for _ in takewhile(lambda neighbor: neighbor.sort_key < delivery.sort_key, ready_queue))
        ready_queue.insert(position, delivery)
        return

    # Any other delivery goes to the end, but before those that arrived after it on the same channel.
    position = len(ready_queue)
    while position:
        neighbor = ready_queue[position - 1]
        arrived_later = neighbor.inbound is delivery.inbound and neighbor.tag > delivery.tag
        if not arrived_later:
            break
        position -= 1
    ready_queue.insert(position, delivery)
