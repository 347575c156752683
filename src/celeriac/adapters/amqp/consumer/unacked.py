"""Bookkeeping of unacknowledged deliveries, the channels they arrived on, and their receipts.

A receipt is valid while its delivery is in the table. A delivery is removed when it is settled, or when its channel
closes and the server requeues it. Each channel's delivery tags are tracked, so that deliveries are acknowledged in as
few frames as possible.

The fields of these classes also record the state of mechanisms that other modules implement: relays (`relay.py`), front
queues (`front_queues.py`) and deduplication (`celeriac.adapters.amqp.dedupe`). When a relayed copy arrives, it replaces
the original in the same `UnackedDelivery`.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import count, islice
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.message import Head, Message, Receipt
from celeriac._core.runtime.recent import RecentDict
from celeriac.adapters.amqp.client.channel import AmqpChannel, ChannelEvent, PendingReply
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.consumer.prefetch import QueueLoad
from celeriac.adapters.amqp.declare import DeadLetterExchange, KnownQueue
from celeriac.adapters.amqp.dedupe import CopyId, DedupRequest, identify, is_original_copy
from celeriac.adapters.amqp.messages.marks import DeliveryMarks
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable

if TYPE_CHECKING:
    from celeriac.adapters.amqp.client.shared import SharedAmqpConnection


class DeliveryTags:
    """The settled delivery tags of one channel, which the server numbers from 1. Not thread-safe."""

    __slots__ = ("_done", "_low")

    def __init__(self) -> None:
        self._low = 1
        """The lowest unsettled tag."""
        self._done: set[int] = set()
        """The settled tags above `_low`."""

    def done(self, tags: list[int]) -> tuple[int, list[int]]:
        """Mark tags as settled, for acknowledging or requeueing. Sorts `tags` in place.

        A frame with ``multiple`` settles every open tag up to its own, so it may be used only up to the first tag that
        stays open. If 1 to 5 are open, settling 1, 2 and 4 returns ``(2, [4])``.

        Returns:
            The tag to send with ``multiple`` set (0 for none), and the tags to send individually. Tags returned by an
                earlier call are not repeated.
        """
        tags.sort()
        low = self._low
        done = self._done
        continues_without_gap = tags and not done and tags == [*range(low, low + len(tags))]
        if continues_without_gap:
            self._low += len(tags)
            return tags[-1], []

        top = 0
        alone: list[int] = []
        for tag in tags:
            if tag == low:
                top = tag
                low += 1
                while low in done:
                    done.remove(low)
                    low += 1
            else:
                done.add(tag)
                alone.append(tag)

        self._low = low
        return top, alone


_DONE_MAX = 10_000
"""How many settlements are remembered in case their acknowledgements are lost with the connection."""
_ACK_TRANSIT_S = 60.0
"""An acknowledgement sent this long before a connection loss has arrived: a silent connection fails much sooner."""
_REDELIVERY_S = 300.0
"""How long a redelivery is expected. The server requeues at once."""
_RETURNED_MAX = 10_000
_KEY_BITS = 62
"""Keys start at a random value, so that processes differ, and must fit an unsigned 64-bit integer."""


Fingerprint = tuple[str, str, str]
"""The identity of a message: queue, task id and copy id. One without a copy id cannot be told from an identical call."""


class QueueFeed:
    """The state of this process's consumption from one queue: a task queue, or its hold queue or front queue."""

    __slots__ = (
        "arguments",
        "consumers",
        "dead_letter_exchange",
        "epoch",
        "exchange",
        "has_priorities",
        "inbound",
        "is_changing",
        "is_hold",
        "is_single_active",
        "kind",
        "load",
        "may_be_quorum",
        "needs_consumer",
        "queue",
        "ready",
        "refusal",
        "retry_at",
        "source",
        "task_queue",
        "unacked",
        "was_cancelled",
        "widenings",
    )

    def __init__(self, queue: str, ready: deque[UnackedDelivery]) -> None:
        self.queue = queue
        """The task queue's name in the app, which may be an alias."""
        self.task_queue = queue
        """The task queue's name on the server."""
        self.source = queue
        """The queue that is actually consumed."""
        self.is_hold = False

        self.is_changing = False
        """Whether a thread is starting or cancelling consumers."""
        self.widenings = 0
        """How many consumers have been started since it last had none, including those that were replaced."""
        self.needs_consumer = False
        """Whether the server deletes the queue and its messages when it has no consumer."""
        self.arguments: Mapping[str, Any] = {}
        """The arguments for basic.consume."""
        self.epoch = -1
        """The connection's epoch, which grows with each reconnect, when the queue was last known to exist, or -1."""

        self.kind = "classic"
        self.may_be_quorum = False
        """Also true if `kind` is only assumed, because this user may not declare the queue."""
        self.load = QueueLoad()
        """What the server last reported about the queue's messages and consumers."""
        self.has_priorities = False
        self.exchange = ""
        """The exchange that the app binds the task queue to."""
        self.dead_letter_exchange: DeadLetterExchange | None = None
        self.is_single_active = False
        """Whether the queue delivers to one consumer only. Cancelling it hands the queue to another, a standby."""

        self.ready = ready
        """Deliveries that have not been taken yet. Shared by all feeds of a task queue."""
        self.unacked = 0
        """The number of unsettled deliveries."""
        self.consumers: tuple[AmqpConsumer, ...] = ()
        """The active consumers, oldest first."""
        self.inbound: InboundChannel | None = None
        """The consumer's channel, if the feed has a dedicated one."""

        self.refusal = ""
        """The server's last error for consuming this queue."""
        self.retry_at = 0.0
        """The monotonic time at which to retry after a refusal."""
        self.was_cancelled = False
        """Whether the queue has to be declared again before it gets a consumer.

        The server has cancelled a consumer, because the queue was deleted or its node is down. Or it has refused a
        consumer, or closed the channel.
        """

    def describe(self, known: KnownQueue, exchange: str) -> None:
        """Take over the properties of the task queue, which the app binds to `exchange`."""
        self.task_queue = known.name
        self.source = known.name
        self.kind = known.kind
        self.may_be_quorum = known.kind == "quorum" or known.is_kind_assumed
        self.has_priorities = known.max_priority > 0
        self.arguments = known.consumer_arguments
        self.needs_consumer = known.needs_consumer
        self.is_single_active = known.is_single_active
        self.dead_letter_exchange = known.dead_letter_exchange
        self.exchange = exchange

    @property
    def can_narrow(self) -> bool:
        """Whether cancelling the consumers neither deletes the queue nor hands it to a standby."""
        return not (self.needs_consumer or self.is_single_active)

    def remove_consumer(self, consumer: AmqpConsumer) -> None:
        """Note that a consumer is not active. The caller holds the table's lock."""
        self.consumers = tuple(other for other in self.consumers if other is not consumer)


class AmqpConsumer:
    """One consumer of a feed. Its prefetch window counts only its own deliveries."""

    __slots__ = ("feed", "is_cancelled", "started", "tag", "unacked", "window")

    def __init__(self, feed: QueueFeed, tag: str, window: int) -> None:
        self.feed = feed
        self.tag = tag
        self.window = window
        self.unacked = 0
        self.started = PendingReply(spec.Basic.ConsumeOk)
        self.is_cancelled = False


class InboundChannel:
    """A channel that receives deliveries."""

    __slots__ = ("_unsent", "channel", "consumers", "incoming", "is_closed", "lock", "tags")

    def __init__(self, connection: SharedAmqpConnection) -> None:
        """Open the channel. Raises StoreUnavailable, StoreMisconfigured."""
        self.incoming: deque[ChannelEvent] = deque()
        """Received events, to be processed under the table's lock."""
        self.consumers: dict[str, AmqpConsumer] = {}
        """Consumers by tag, including cancelled ones whose deliveries may still be in flight."""
        self.tags = DeliveryTags()
        self.lock = threading.Lock()
        """Keeps acknowledgements in the order they were computed. Held briefly; no other lock is taken inside it."""
        self.is_closed = False
        self._unsent: list[bytes] = []
        """The acknowledgement frames that have not been written yet."""
        self.channel: AmqpChannel = connection.open_channel(self.incoming.append)

    @property
    def is_open(self) -> bool:
        """Whether the channel can still be used. It closes before its last event is processed (`is_closed`)."""
        return not self.is_closed and self.channel.is_open

    def consume(self, feed: QueueFeed, tag: str, window: int, table_lock: threading.Lock) -> AmqpConsumer:
        """Add a consumer to a feed, without waiting for the server. Raises a store error."""
        consumer = AmqpConsumer(feed, tag, window)
        with table_lock:
            self.consumers[tag] = consumer
            feed.consumers += (consumer,)

        qos = methods.basic_qos(self.channel.number, window)
        consume = methods.basic_consume(self.channel.number, feed.source, tag, arguments=feed.arguments)
        try:
            # One write, because another thread's `sync` between the two would lift the window.
            self.channel.send(qos + consume, answers=(PendingReply(spec.Basic.QosOk), consumer.started))
        except BaseException:
            with table_lock:
                feed.remove_consumer(consumer)
            raise
        return consumer

    def forget_cancelled(self) -> None:
        """Forget the cancelled consumers that hold nothing. The caller holds the table's lock."""
        for consumer in list(self.consumers.values()):
            if consumer.is_cancelled and not consumer.unacked:
                del self.consumers[consumer.tag]

    def acknowledge(self, tags: list[int]) -> None:
        """Acknowledge delivery tags, or raise the error that closed the channel.

        While the channel is open, frames that cannot be sent now go out with the next ones.
        """
        with self.lock:
            top, alone = self.tags.done(tags)
            number = self.channel.number
            frames = self._unsent
            frames += [methods.basic_ack(number, tag) for tag in alone]
            if top:
                frames.append(methods.basic_ack(number, top, multiple=True))
            self._send()

    @property
    def has_unsent(self) -> bool:
        """Whether frames are left over from a failed write."""
        return bool(self._unsent)

    def flush(self) -> None:
        """Send the frames left over from a failed write. Raises as `acknowledge`."""
        if self._unsent:
            with self.lock:
                self._send()

    def _send(self) -> None:
        try:
            if self._unsent:
                self.channel.send(b"".join(self._unsent))
        except StoreUnavailable:
            if self.channel.is_open:
                return
            raise
        self._unsent.clear()

    def sync(self, timeout_s: float | None = None) -> None:
        """Block until the server has processed this channel's acknowledgements. Raises as `acknowledge`."""
        self.flush()
        self.channel.sync(timeout_s)

    def requeue(self, tags: Sequence[int]) -> None:
        """Return deliveries to their original position in the queue. Raises as `acknowledge`."""
        self._nack(tags, requeue=True)

    def reject(self, tags: Sequence[int]) -> None:
        """Remove deliveries, for the queue's dead-letter exchange if it has one. Raises as `acknowledge`."""
        self._nack(tags, requeue=False)

    def _nack(self, tags: Sequence[int], *, requeue: bool) -> None:
        with self.lock:
            top, alone = self.tags.done(list(tags))
            number = self.channel.number
            if top:
                self._unsent.append(methods.basic_nack(number, top, multiple=True, requeue=requeue))
            self._unsent += [methods.basic_nack(number, tag, requeue=requeue) for tag in alone]
            self._send()


def tags_by_channel(pairs: Iterable[tuple[InboundChannel, int]]) -> dict[InboundChannel, list[int]]:
    """Group (channel, delivery tag) pairs by their channel."""
    tags: dict[InboundChannel, list[int]] = defaultdict(list)
    for inbound, tag in pairs:
        tags[inbound].append(tag)
    return tags


def acknowledge(done: Iterable[tuple[InboundChannel, int]]) -> None:
    """Acknowledge (channel, delivery tag) pairs.

    The error of a closed channel is raised only after the other channels are served, because skipped tags are never
    retried.
    """
    error: Exception | None = None
    for inbound, tags in tags_by_channel(done).items():
        if not inbound.is_closed:
            try:
                inbound.acknowledge(tags)
            except STORE_ERRORS as exc:
                error = exc
    if error is not None:
        raise error


class UnackedDelivery(Struct, gc=False, eq=False):
    """One delivery that has not been settled."""

    key: int
    """Its key in the table and in its receipt. Keys grow in the order of arrival, and a relay does not change them."""
    message: Message
    head: Head | None
    """The headers that the node needs, if the fast decoder has already read them."""
    marks: DeliveryMarks
    header: bytes
    """The raw content header."""
    inbound: InboundChannel
    tag: int
    """The server's delivery tag on the channel `inbound`."""
    consumer: AmqpConsumer
    redelivered: bool
    received_at: float
    """The monotonic arrival time of the copy that is currently held."""
    attempt: int = 1
    crashes: int = 0
    is_handed_out: bool = False
    """Whether `take` has returned it, so that a caller has its receipt."""
    is_running: bool = False
    """Whether the currently held copy is marked as running."""
    copy: str = ""
    """The id of the copy in flight to the hold queue, or an empty string. The copy that is held now is `copy_id`."""
    is_start_recorded: bool = False
    """Whether it is maybe started, and was marked as running before it started here."""
    owner: str = ""
    """The id of the node that ran it before, until it is known whether that node died or only lost its connection.

    Otherwise it is empty.
    """
    is_stuck: bool = False
    """Whether the server refuses copies of it."""
    needs_dedup: bool = False
    """Whether it may be a duplicate and has not been deduplicated yet."""
    was_requeued_here: bool = False
    """Whether this process requeued it without running it, before this delivery."""
    may_be_copied: bool = False
    """Whether the server may have stored a copy of it, although the publish has failed."""
    maybe_started: bool = False
    """Whether it may have been interrupted. Its start is recorded before it runs, and its copies bypass a backlog."""
    is_fetched: bool = False
    """Whether the delivery came from a front queue."""
    history: int = 0
    """Earlier starts of its task (see `celeriac._core.model.marks.attempts`)."""
    needs_copy: bool = False
    """Whether it has state that its message lacks, such as a start in this node without an outcome.

    Requeueing it would lose that state, so it can go back to the server only as a copy.
    """
    is_forwarded: bool = False
    """Whether a copy has reached the dead-letter exchange of its queue."""
    lineage: str | None = None
    """What the copy ids of its follow-ups derive from; None if their duplicates cannot be recognized."""
    has_tried_follow_ups: bool = False
    """Whether a publish of its follow-ups has begun. The first one sets `lineage`."""
    may_have_sent_follow_ups: bool = False
    """Whether an earlier publish may have stored follow-ups that the next one sends again."""

    @property
    def copy_id(self) -> CopyId:
        """The identity of the copy that is currently held."""
        return identify(self.marks.copy, self.key)

    @property
    def message_in_task_queue(self) -> Message:
        """The message, with the server's name of its queue."""
        return replace(self.message, queue=self.consumer.feed.task_queue)

    @property
    def dedup_request(self) -> DedupRequest:
        """The request by which it is deduplicated."""
        return DedupRequest(self.message_in_task_queue, self.copy_id, self.maybe_started, self.was_requeued_here)

    @property
    def is_in_task_queue(self) -> bool:
        """Whether the currently held copy has come from the task queue, and not from a hold or front queue."""
        feed = self.consumer.feed
        return feed.source == feed.task_queue

    @property
    def proven_crashes(self) -> int:
        """The crash count, excluding the crash of an owner that may still be alive."""
        return self.marks.crashes if self.owner else self.crashes

    @property
    def sort_key(self) -> tuple[bool, bool, bool, int]:
        """The order of delivery: crashed, from a front queue, maybe started, and the rest; each in arrival order."""
        return not self.crashes, not self.is_fetched, not self.maybe_started, self.key

    @property
    def fingerprint(self) -> Fingerprint:
        """The value by which a redelivery of this message is recognized."""
        return self.consumer.feed.task_queue, self.message.id, self.marks.copy


class UnackedTable:
    """All unacknowledged deliveries. Access requires `lock`, which must never be held while waiting for the server."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.deliveries: dict[int, UnackedDelivery] = {}
        """Deliveries by key, in the order of their arrival or last relay."""
        self.ready: dict[str, deque[UnackedDelivery]] = {}
        """Deliveries that have not been taken yet, by task queue."""

        self.copies: dict[str, int] = {}
        """Copies in flight to a hold queue: copy id to the key of the original."""
        self.orphans: dict[str, bool] = {}
        """Ids of in-flight copies that no delivery waits for any more, each with whether its task has ended."""
        self.unconfirmed: dict[str, tuple[InboundChannel, int] | None] = {}
        """Ids of relayed copies that the server has not confirmed yet.

        The value is None until the copy arrives. After that it is the channel and the delivery tag of the original,
        which is acknowledged when the confirm comes.
        """
        self.lost_records: deque[DedupRequest] = deque(maxlen=_DONE_MAX)
        """The dedup records of copies that were lost with their channel, and that the server may have lost too."""
        self.backlogs: frozenset[str] = frozenset()
        """Task queues that have a backlog and a front queue. `FrontQueues.poll_backlogs` sets this."""
        self.keys = count(secrets.randbits(_KEY_BITS))
        """The unused delivery keys."""

        self._done: deque[tuple[float, Sequence[Fingerprint]]] = deque()
        """Recent settlements with their monotonic times."""
        self._done_count = 0
        """The number of fingerprints in `_done`."""
        self._doubtful: dict[Fingerprint, float] = {}
        """Settled messages that may be redelivered, with the monotonic time until which that is expected."""
        self._returned = RecentDict[tuple[str, str], int](_RETURNED_MAX)
        """By task id and copy id, the attempt in which this process requeued a message without running it."""

    def find(self, receipt: Receipt) -> UnackedDelivery | None:
        """Return the delivery for a receipt, or None if the receipt is stale."""
        unacked = self.deliveries.get(receipt.key)  # type: ignore[arg-type]  # a string key is simply not found
        if unacked is None:
            return None
        is_current = unacked.attempt == receipt.attempt and unacked.is_handed_out
        return unacked if is_current else None

    def remove(self, unacked: UnackedDelivery, has_ended: bool = False) -> None:
        """Remove a delivery that is being settled or moved. `has_ended` says that its task needs no further run."""
        del self.deliveries[unacked.key]
        consumer = unacked.consumer
        consumer.unacked -= 1
        consumer.feed.unacked -= 1
        if unacked.copy:
            self.copies.pop(unacked.copy, None)
            self.orphans[unacked.copy] = has_ended

    def restore(self, unacked: UnackedDelivery) -> None:
        """Put back a delivery that could not be settled, unless its channel has closed."""
        if unacked.inbound.is_closed:
            self._note_lost(unacked)
            return
        self.deliveries[unacked.key] = unacked
        unacked.consumer.unacked += 1
        unacked.consumer.feed.unacked += 1
        if unacked.copy and unacked.copy in self.orphans:
            del self.orphans[unacked.copy]
            self.copies[unacked.copy] = unacked.key

    def end(self, inbound: InboundChannel) -> None:
        """Remove all deliveries of a closed channel."""
        inbound.is_closed = True
        gone = [one for one in self.deliveries.values() if one.inbound is inbound]
        for unacked in gone:
            del self.deliveries[unacked.key]
            self._note_lost(unacked)
            if unacked.copy:
                self.copies.pop(unacked.copy, None)
            unacked.consumer.feed.unacked -= 1

        for ready in self.ready.values():
            if ready:
                left = [one for one in ready if one.inbound is not inbound]
                ready.clear()
                ready.extend(left)

        for consumer in inbound.consumers.values():
            consumer.feed.remove_consumer(consumer)
        inbound.consumers.clear()
        inbound.incoming.clear()
        self._expect_redeliveries()

    def _note_lost(self, unacked: UnackedDelivery) -> None:
        """Note a delivery of a closed channel, if its dedup record has to be withdrawn.

        A classic queue may deliver a copy before it is on disk, and lose it in a crash. The record of that copy would
        still supersede the message that it replaced, which may be the only one left.
        """
        is_copy = bool(unacked.marks.copy) and not is_original_copy(unacked.marks.copy)
        may_be_lost_copy = is_copy and unacked.is_in_task_queue and unacked.consumer.feed.kind == "classic"
        if may_be_lost_copy:
            self.lost_records.append(unacked.dedup_request)

    def _expect_redeliveries(self) -> None:
        """Expect redeliveries of recently settled messages, whose acknowledgements may have been lost."""
        now = time.monotonic()
        for at, done in self._done:
            if now - at < _ACK_TRANSIT_S:
                self._doubtful.update(dict.fromkeys(done, now + _REDELIVERY_S))
        self._done.clear()
        self._done_count = 0
        for fingerprint in list(islice(self._doubtful, max(0, len(self._doubtful) - 2 * _DONE_MAX))):
            del self._doubtful[fingerprint]

    # ---------------------------------------------------------------- recently settled and requeued messages

    def note_done(self, deliveries: Sequence[UnackedDelivery]) -> None:
        """Remember settled messages, in case the connection is lost before the server processes them."""
        done = [one.fingerprint for one in deliveries if one.marks.copy]
        if not done:
            return
        self._done.append((time.monotonic(), done))
        self._done_count += len(done)
        while self._done_count > _DONE_MAX and len(self._done) > 1:
            _, oldest = self._done.popleft()
            self._done_count -= len(oldest)

    def was_done(self, fingerprint: Fingerprint) -> bool:
        """Return whether this message was settled here and its acknowledgement may have been lost."""
        return bool(self._doubtful) and time.monotonic() < self._doubtful.get(fingerprint, 0.0)

    def note_returned(self, unacked: UnackedDelivery) -> None:
        """Remember that this process requeued the delivery without running it."""
        self._returned[(unacked.message.id, unacked.marks.copy)] = unacked.attempt

    def returned(self, message: Message, marks: DeliveryMarks) -> int:
        """Return the attempt in which this process requeued the message, or 0.

        The entry is consumed, because it says nothing about a later redelivery.
        """
        return self._returned.pop((message.id, marks.copy), 0)
