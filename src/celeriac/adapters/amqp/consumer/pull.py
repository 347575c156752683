"""Pull consumption for callers that are not worker nodes.

`poll` fetches with basic.get. `wait` starts a temporary consumer for each queue on a separate channel and cancels them
before it returns with the first message. The caller releases any surplus that they received.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from celeriac.adapters.amqp.client.channel import MethodCall, MethodReply
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, replies
from celeriac.adapters.amqp.codec.frames import GetOk
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher
from celeriac.adapters.amqp.consumer.unacked import (
    AmqpConsumer,
    InboundChannel,
    QueueFeed,
    UnackedDelivery,
    UnackedTable,
)
from celeriac.adapters.amqp.topology import AmqpTopology

_WAIT_S = 1.0
"""The longest single wait before rechecking conditions that trigger no delivery, such as a closed broker."""
_ROUNDS_MAX = 20


class PullConsumer:
    """A consumer for programs that take messages occasionally. Thread-safe."""

    def __init__(
        self,
        connection: SharedAmqpConnection,
        table: UnackedTable,
        dispatcher: DeliveryDispatcher,
        topology: AmqpTopology,
    ) -> None:
        self._connection = connection
        self._table = table
        self._dispatcher = dispatcher
        self._topology = topology
        self._lock = threading.Lock()
        self._inbound: InboundChannel | None = None
        self._spare: list[InboundChannel] = []
        self._used: list[InboundChannel] = []
        self._feeds: dict[str, QueueFeed] = {}
        self._numbers = itertools.count(1)
        self._rotation = 0
        self.run_pending_work: Callable[[], object] = lambda: None
        """The callback that runs the server operations which deliveries need before they are handed out."""

    @property
    def inbound_channels(self) -> list[InboundChannel]:
        """All channels of this consumer."""
        return [*self._used, *([self._inbound] if self._inbound is not None else [])]

    def poll(self, queues: Sequence[str], limit: int) -> list[UnackedDelivery]:
        """Return up to `limit` available deliveries without waiting. Raises a store error."""
        with self._lock:
            inbound = self._inbound
            if inbound is None or not inbound.is_open:
                inbound = InboundChannel(self._connection)
                self._inbound = inbound
                self._used = [one for one in self._used if not one.is_closed]
        feeds = [self._feed(queue) for queue in queues]
        got = self._take_ready(queues, limit)
        asked = feeds
        for _ in range(_ROUNDS_MAX):
            demand = limit - len(got)
            if demand <= 0 or not asked:
                break
            asked = self._get_batch(inbound, asked, demand)
            if self._dispatcher.pending_work:
                self.run_pending_work()
            got += self._take_ready(queues, demand)
        return got

    def _feed(self, queue: str) -> QueueFeed:
        feed = self._feeds.get(queue)
        if feed is None:
            with self._table.lock:
                feed = self._feeds.setdefault(queue, QueueFeed(queue, self._table.ready.setdefault(queue, deque())))
        if feed.epoch != self._connection.epoch or self._connection.epoch == 0:
            known = self._topology.declare_for_consuming(queue)
            feed.describe(known, self._topology.entities.queue(queue).main_exchange.name)
            feed.epoch = self._connection.epoch
        return feed

    def _take_ready(self, queues: Sequence[str], limit: int) -> list[UnackedDelivery]:
        """Take up to `limit` deliveries that were already received, rotating between the queues."""
        with self._table.lock:
            self._rotation += 1
            return self._dispatcher.take_ready(queues, limit, self._rotation)

    def _get_batch(self, inbound: InboundChannel, feeds: Sequence[QueueFeed], demand: int) -> list[QueueFeed]:
        """Request `demand` messages in total from the feeds, and return the feeds that may have more."""
        if len(feeds) > demand:
            counts = inbound.channel.queue_counts([feed.source for feed in feeds])
            feeds = [feed for feed, count in zip(feeds, counts, strict=True) if count.messages]
            self._rotation += 1
            at = self._rotation % len(feeds) if feeds else 0
            feeds = [*feeds[at:], *feeds[:at]][:demand]
            if not feeds:
                return []
        share = -(-demand // len(feeds))
        order = [feed for _ in range(share) for feed in feeds][:demand]
        more: dict[str, QueueFeed] = {}
        answers = self._get(inbound, order)
        with self._table.lock:
            for feed, answer in zip(order, answers, strict=True):
                if isinstance(answer, GetOk):
                    self._dispatcher.admit(inbound, _consumer_for_gets(inbound, feed), answer, time.monotonic())
                    more[feed.queue] = feed
                else:
                    more.pop(feed.queue, None)
        return list(more.values())

    def _get(self, inbound: InboundChannel, order: Sequence[QueueFeed]) -> list[MethodReply]:
        number = inbound.channel.number
        try:
            requests = [(methods.basic_get(number, feed.source), replies.BASIC_GET_OK) for feed in order]
            return inbound.channel.calls(requests)
        except ChannelRefused:
            # A queue was deleted. The server requeues the messages fetched from the others.
            for feed in order:
                feed.epoch = -1
            self._topology.forget([feed.queue for feed in order])
            raise

    # ---------------------------------------------------------------- waiting

    def wait(
        self, queues: Sequence[str], limit: int, deadline: float, is_closed: Callable[[], bool]
    ) -> list[UnackedDelivery]:
        """Like `poll`, but wait for a delivery until the monotonic `deadline` or `is_closed()`. Surplus stays ready."""
        feeds = [self._feed(queue) for queue in queues]
        inbound = self._acquire_channel()
        got: list[UnackedDelivery] = []
        try:
            consumers = self._subscribe(inbound, feeds)
            while not got and not is_closed():
                got = self._take_ready(queues, limit)
                left_s = deadline - time.monotonic()
                if got or left_s <= 0 or inbound.is_closed:
                    break
                if not inbound.incoming:
                    self._connection.poll_events(min(left_s, self._wait_step_s()))
                with self._table.lock:
                    self._dispatcher.process_incoming(inbound)
                if self._dispatcher.pending_work:
                    self.run_pending_work()
                consumers = self._widen_windows(inbound, consumers)
            self._unsubscribe(inbound, consumers)
        finally:
            self._release_channel(inbound)
        return got or self._take_ready(queues, limit)

    def _wait_step_s(self) -> float:
        due_at = self._dispatcher.next_due_at
        return _WAIT_S if due_at is None else max(0.001, min(_WAIT_S, due_at - time.time()))

    def _acquire_channel(self) -> InboundChannel:
        with self._lock:
            while self._spare:
                inbound = self._spare.pop()
                if inbound.is_open:
                    return inbound
        inbound = InboundChannel(self._connection)
        with self._lock:
            self._used = [one for one in self._used if not one.is_closed]
            self._used.append(inbound)
        return inbound

    def _release_channel(self, inbound: InboundChannel) -> None:
        with self._table.lock:
            self._dispatcher.process_incoming(inbound)
        if inbound.is_closed:
            return
        with self._lock:
            self._spare.append(inbound)

    def _subscribe(self, inbound: InboundChannel, feeds: Sequence[QueueFeed], window: int = 1) -> list[AmqpConsumer]:
        number = inbound.channel.number
        consumers: list[AmqpConsumer] = []
        requests: list[MethodCall] = [(methods.basic_qos(number, window), replies.BASIC_QOS_OK)]
        for feed in feeds:
            consumer = AmqpConsumer(feed, f"w{next(self._numbers)}", window, time.monotonic())
            consumers.append(consumer)
            inbound.consumers[consumer.tag] = consumer
            requests.append(
                (
                    methods.basic_consume(number, feed.source, consumer.tag, arguments=feed.arguments),
                    replies.BASIC_CONSUME_OK,
                )
            )
        try:
            inbound.channel.calls(requests)
        except ChannelRefused:
            for feed in feeds:
                feed.epoch = -1
            self._topology.forget([feed.queue for feed in feeds])
            raise
        return consumers

    def _widen_windows(self, inbound: InboundChannel, consumers: list[AmqpConsumer]) -> list[AmqpConsumer]:
        """Double the windows that are filled by deliveries not yet due, so that other messages can arrive."""
        full = [consumer for consumer in consumers if consumer.unacked >= consumer.window and not consumer.feed.ready]
        if not full:
            return consumers
        self._unsubscribe(inbound, full)
        window = 2 * max(consumer.window for consumer in full)
        return [
            *(consumer for consumer in consumers if consumer not in full),
            *self._subscribe(inbound, [s.feed for s in full], window),
        ]

    def _unsubscribe(self, inbound: InboundChannel, consumers: Sequence[AmqpConsumer]) -> None:
        if not inbound.is_open:
            return
        number = inbound.channel.number
        inbound.channel.calls(
            [(methods.basic_cancel(number, consumer.tag), replies.BASIC_CANCEL_OK) for consumer in consumers]
        )
        with self._table.lock:
            self._dispatcher.process_incoming(inbound)

    def surplus(self, queues: Sequence[str]) -> list[UnackedDelivery]:
        """Remove and return the untaken deliveries of `queues`. The caller must release them."""
        surplus: list[UnackedDelivery] = []
        with self._table.lock:
            for queue in queues:
                ready = self._table.ready.get(queue)
                if ready:
                    surplus += ready
                    ready.clear()
        return surplus


def _consumer_for_gets(inbound: InboundChannel, feed: QueueFeed) -> AmqpConsumer:
    """Return the pseudo-consumer that accounts for basic.get results on one channel and queue."""
    tag = f"get:{feed.queue}"
    consumer = inbound.consumers.get(tag)
    if consumer is None:
        consumer = AmqpConsumer(feed, tag, 1, 0.0)
        inbound.consumers[tag] = consumer
    return consumer
