"""Push consumption for worker nodes: long-lived consumers and their prefetch windows.

Each queue has its own channel, so a refused consumer, which closes its channel, does not affect other queues.
Deliveries stay unacknowledged until they are settled, so the windows limit how much a node holds at once. Deliveries
that are not taken for a while are requeued, after their consumers are cancelled so that the server does not push them
again. While the queue has a backlog no other node is idle, and they stay for a few seconds: requeueing costs a copy on
a quorum queue and creates a suspect on a classic one. The copy goes to the end, so the deliveries of a quorum queue also
stay while it has no other consumer.

The consumer of a queue with a single active consumer is neither cancelled nor replaced, as a standby would take over.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Sequence

from celeriac.adapters.amqp.client.channel import PendingReply
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, replies
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher
from celeriac.adapters.amqp.consumer.prefetch import first_window, fixed_window, grown_window, may_subscribe
from celeriac.adapters.amqp.consumer.unacked import (
    AmqpConsumer,
    InboundChannel,
    QueueFeed,
    UnackedDelivery,
    UnackedTable,
    acknowledge,
)
from celeriac.adapters.amqp.declare import Declarer
from celeriac.adapters.amqp.topology import AmqpTopology
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreUnavailable

log = logging.getLogger("celeriac.amqp")

_QUICK_S = 0.25
"""A window that fills this soon after it was opened was too small."""
_SHORT_TASK_RATIO = 4
"""Tasks count as short if one in this many of a window's deliveries was settled within `_QUICK_S`."""
_KEPT_S = 3.0
"""How long a surplus delivery may wait for a free slot while its queue has a backlog."""
_COUNTS = 3
_RECOUNT_S = 0.01
"""How often, and how far apart, other consumers must be counted before deliveries give up their place for them."""
_CONSUMERS_MAX = 200
_CONSUMER_KEPT_S = 60.0
"""How long after its start a cancelled consumer is remembered, for deliveries still in flight."""
_STALLED_TIMEOUTS = 3
"""A channel counts as stalled when a request has gone unanswered for this many reply timeouts."""
_RETRY_S = 1.0
"""The delay before retrying a refused consumer, e.g. on another connection's exclusive queue."""
_KIND_ASSUMED = (
    "queue %s is taken for a classic queue, because this worker does not declare it. Name its type in the queue "
    "argument x-queue-type, or a quorum queue can hold tasks back when a node fails"
)


class PushConsumer:
    """The consumers of a worker node and the deliveries they receive. Thread-safe.

    `topology` must belong to `connection`.
    """

    def __init__(
        self,
        connection: SharedAmqpConnection,
        table: UnackedTable,
        dispatcher: DeliveryDispatcher,
        topology: AmqpTopology,
    ) -> None:
        self.connection = connection
        self.feeds: dict[str, QueueFeed] = {}
        self.paused: frozenset[str] = frozenset()
        """Queues from which nothing is taken at present."""
        self.slots = 1
        """How many tasks the node can run at once."""
        self.front_inbound: InboundChannel | None = None
        """The channel on which front queues are polled."""
        self._table = table
        self._dispatcher = dispatcher
        self._topology = topology
        self._numbers = itertools.count(1)
        self._rotation = 0
        self._declarer = Declarer(connection)
        self._counting = threading.Lock()

    # ---------------------------------------------------------------- taking

    def take(self, queues: Sequence[str], demand: int, subscribe_for: int = 0) -> list[UnackedDelivery]:
        """Return up to `demand` received deliveries. Raises a store error.

        Also starts or widens consumers for the shortfall, or for `subscribe_for` messages if that is more.
        """
        with self._table.lock:
            self.process_incoming()
            got = self._pop(queues, demand)
            plan = self._plan(queues, max(demand - len(got), subscribe_for))
        try:
            self.flush_acks()
            if plan:
                self._subscribe(plan)
        except STORE_ERRORS:
            if not got:
                raise
            # Return the deliveries already taken; the next call raises the error.
        finally:
            for feed, _ in plan:
                feed.is_changing = False
        if plan and len(got) < demand:
            # Deliveries that arrived with the reply trigger no wakeup.
            with self._table.lock:
                self.process_incoming()
                got += self._pop(queues, demand - len(got))
        return got

    def process_incoming(self) -> None:
        """Process received events. The caller holds the table's lock."""
        for feed in self.feeds.values():
            inbound = feed.inbound
            if inbound is not None and inbound.incoming:
                self._dispatcher.process_incoming(inbound)
                if inbound.is_closed:
                    self._ended(feed)
        inbound = self.front_inbound
        if inbound is not None and inbound.incoming:
            self._dispatcher.process_incoming(inbound)
            if inbound.is_closed:
                self.front_inbound = None

    def _ended(self, feed: QueueFeed) -> None:
        """Handle the closure of a feed's channel. The caller holds the table's lock."""
        feed.inbound = None
        if not isinstance(self._dispatcher.error, StoreUnavailable):
            # The cached state is outdated: the queue may have been deleted, or be exclusive to another connection.
            feed.was_cancelled = True
            feed.retry_at = time.monotonic() + _RETRY_S

    @property
    def inbound_channels(self) -> list[InboundChannel]:
        """All channels of this consumer."""
        inbound_channels = [feed.inbound for feed in list(self.feeds.values()) if feed.inbound is not None]
        front = self.front_inbound
        return inbound_channels if front is None else [*inbound_channels, front]

    def flush_acks(self) -> None:
        """Send the acknowledgements that the dispatcher has queued. Raises StoreUnavailable."""
        if not self._dispatcher.done:
            return
        with self._table.lock:
            done = self._dispatcher.done
            self._dispatcher.done = []
        acknowledge(done)

    def _pop(self, queues: Sequence[str], limit: int) -> list[UnackedDelivery]:
        self._rotation += 1
        return self._dispatcher.take_ready(queues, limit, self._rotation, self.paused)

    # ---------------------------------------------------------------- subscribing

    def _plan(self, queues: Sequence[str], demand: int) -> list[tuple[QueueFeed, int]]:
        """Return the feeds that need a new consumer, each with its window."""
        plan: list[tuple[QueueFeed, int]] = []
        if demand <= 0:
            return plan
        now = time.monotonic()
        for queue in queues:
            feed = self.feeds.get(queue)
            if feed is None:
                feed = QueueFeed(queue, self._table.ready.setdefault(queue, deque()))
                self.feeds[queue] = feed
            consumer = feed.consumer
            if queue in self.paused or feed.is_changing:
                continue
            if consumer is None:
                if now >= feed.retry_at and self._has_capacity(feed, is_quick=False):
                    feed.is_changing = True
                    plan.append((feed, first_window(demand, len(queues))))
            elif consumer.unacked >= consumer.window and not feed.ready and not feed.is_single_active:
                is_quick = now - consumer.began_at < _QUICK_S
                # A node that scans past a full pool fills windows just as quickly, but completes nothing.
                has_short_tasks = (self._table.settled - consumer.settled_before) * _SHORT_TASK_RATIO >= consumer.window
                window = grown_window(
                    consumer.window, consumer.unacked, feed.unacked, demand, is_quick and has_short_tasks
                )
                if window is not None and self._has_capacity(feed, is_quick):
                    feed.is_changing = True
                    plan.append((feed, window))
        return plan

    def _has_capacity(self, feed: QueueFeed, is_quick: bool) -> bool:
        """Return whether more may be prefetched, given the deliveries that cannot be taken yet."""
        wall = time.time()
        untaken = sum(
            held.consumer.feed.queue == feed.queue and (held.message.eta_at or 0.0) <= wall
            for held in self._table.held.values()
            if not held.is_handed_out
        )
        return may_subscribe(untaken, len(self._dispatcher.pending_work), is_quick)

    def _subscribe(self, plan: Sequence[tuple[QueueFeed, int]]) -> None:
        """Start the planned consumers. Raises StoreUnavailable, or a refusal if no other queue is being consumed."""
        error: Exception | None = None
        for feed, window in plan:
            try:
                self._ensure_declared(feed)
                fixed = fixed_window(self.slots, feed.has_priorities)
                self._start_consumer(feed, fixed if feed.is_single_active else window)
            except (ChannelRefused, StoreMisconfigured) as exc:
                error = exc
                feed.retry_at = time.monotonic() + _RETRY_S
                feed.was_cancelled = True
                if str(exc) != feed.refusal:
                    feed.refusal = str(exc)
                    log.warning(
                        "queue %s cannot be consumed now, trying again: %s",
                        feed.queue,
                        exc,
                        extra={"action": "amqp_not_consumed", "queue": feed.queue},
                    )
            except StoreUnavailable as exc:
                if not self.connection.is_open:
                    raise
                # The server is slow for this queue; do not hold up the others.
                error = exc
                feed.retry_at = time.monotonic() + _RETRY_S
        if error is not None and not any(feed.consumer is not None for feed in list(self.feeds.values())):
            raise error

    def _ensure_declared(self, feed: QueueFeed) -> None:
        """Make sure that the feed's queue was declared on this connection. Raises a store error."""
        if feed.was_cancelled:
            self._discard_channel(feed)
            self._topology.forget((feed.queue,))
            feed.was_cancelled = False
            feed.epoch = -1
        if feed.epoch != self.connection.epoch:
            known = self._topology.declare_for_consuming(feed.queue)
            if known.is_kind_assumed and self.connection.cluster.has_choice and feed.epoch < 0:
                log.warning(_KIND_ASSUMED, known.name, extra={"action": "amqp_queue_type_assumed", "queue": feed.queue})
            feed.describe(known, self._topology.entities.queue(feed.queue).main_exchange.name)
            feed.epoch = self.connection.epoch

    def discard_stalled_channels(self) -> None:
        """Give the queues of a cluster a new channel where the old one answers no more and holds no deliveries.

        A channel that starts or cancels a consumer while the queue's leader is silent waits a minute for that node.
        """
        if not self.connection.cluster.has_choice:
            return
        timeout_s = _STALLED_TIMEOUTS * self.connection.address.timeout_s
        for feed in list(self.feeds.values()):
            inbound = feed.inbound
            if inbound is not None and not feed.is_changing and inbound.channel.is_stalled(timeout_s):
                self._discard_channel(feed)

    def _discard_channel(self, feed: QueueFeed) -> None:
        """Give a queue a new channel, unless the old one still has deliveries.

        A channel tracks queues by name, and may learn of the old queue's deletion while already consuming the new one.
        """
        with self._table.lock:
            inbound = feed.inbound
            if inbound is None or feed.unacked or inbound.incoming:
                return
            feed.inbound = None
            self._table.end(inbound)
        self.connection.drop(inbound.channel)

    def _start_consumer(self, feed: QueueFeed, window: int) -> None:
        """Replace a feed's consumer with one that has the given window. Raises a store error."""
        inbound = feed.inbound
        if inbound is None:
            inbound = InboundChannel(self.connection)
            feed.inbound = inbound
        number = inbound.channel.number
        with self._table.lock:
            old = feed.consumer
            consumer = AmqpConsumer(feed, f"c{next(self._numbers)}", window, time.monotonic())
            consumer.settled_before = self._table.settled
            inbound.consumers[consumer.tag] = consumer
            feed.consumer = consumer
            if len(inbound.consumers) > _CONSUMERS_MAX:
                _forget_old(inbound, consumer.began_at)
        consume = methods.basic_consume(number, feed.source, consumer.tag, arguments=feed.arguments)
        qos = methods.basic_qos(number, window)
        if old is not None:
            old.is_cancelled = True
            end = methods.basic_cancel(number, old.tag, nowait=True)
            # An auto-delete queue is deleted with its last consumer, so start the new one first.
            qos, consume = (qos, consume + end) if feed.needs_consumer else (end + qos, consume)
        try:
            if old is None:
                # The channel answers the qos and the queue the consume; replies stay in order for just these two.
                inbound.channel.calls([(qos, replies.BASIC_QOS_OK), (consume, replies.BASIC_CONSUME_OK)])
                consumer.is_confirmed = True
            else:
                # The old consumer filled its window, so it was confirmed. Do not stall the node for the next reply.
                inbound.channel.send(qos + consume, None, (PendingReply(replies.BASIC_QOS_OK),))
        except BaseException as exc:
            if isinstance(exc, StoreUnavailable) and self.connection.is_open and inbound.channel.is_open:
                # A busy server executes the request later, or refuses it and closes the channel. An unsent request is
                # retried.
                feed.consumer = old or consumer
                return
            with self._table.lock:
                feed.consumer = None
                self.process_incoming()
            raise
        feed.retry_at = 0.0
        feed.refusal = ""

    def take_surplus(self, queues: Sequence[str] | None = None, keep_recent: bool = False) -> list[UnackedDelivery]:
        """Cancel consumers and return their untaken deliveries, which the caller must release. Raises a store error.

        Deliveries already in flight still arrive afterwards.

        Args:
            queues: The queues to drain, or None for all that have or may receive surplus.
            keep_recent: Keep recent deliveries of queues with a backlog, and those that would lose their place in vain.
        """
        with self._table.lock:
            self.process_incoming()
            feeds = [
                feed
                for queue, feed in self.feeds.items()
                if (queues is None and _may_have_surplus(feed)) or queue in (queues or ())
            ]
            # A consumer that the server has not confirmed yet is cancelled by the next call.
            over = [
                (feed.inbound, feed.consumer)
                for feed in feeds
                if feed.consumer and (feed.consumer.is_confirmed or feed.consumer.unacked)
            ]
            for _, consumer in over:
                consumer.feed.consumer = None
                consumer.is_cancelled = True
        for inbound, consumer in over:
            if inbound is not None and inbound.channel.is_open:
                inbound.channel.send(methods.basic_cancel(inbound.channel.number, consumer.tag, nowait=True))
        if keep_recent:
            feeds = [feed for feed in feeds if feed.kind != "quorum" or self._is_shared(feed)]
        with self._table.lock:
            self.process_incoming()
            surplus = [held for feed in feeds for held in self._take_unwanted(feed, keep_recent)]
        return sorted(surplus, key=lambda held: held.sort_key)

    def _is_shared(self, feed: QueueFeed) -> bool:
        """Return whether another process could take the surplus of a quorum queue. Raises StoreUnavailable."""
        inbound = feed.inbound
        if inbound is None or not (feed.ready or self._dispatcher.isolated):
            return False
        # An acknowledgement or a cancellation that is under way makes one of our consumers look like another's.
        for _ in range(_COUNTS):
            own = self._count_own_consumers(inbound)
            try:
                inbound.sync()
                with self._counting:
                    total = self._declarer.counts([feed.task_queue])[0].consumers
            except ChannelRefused:  # the queue was deleted
                return True
            if total <= max(own, self._count_own_consumers(inbound)):
                return False
            time.sleep(_RECOUNT_S)
        return True

    def _count_own_consumers(self, inbound: InboundChannel) -> int:
        """Count the consumers on a channel as a quorum queue does: a cancelled one lasts while it has deliveries."""
        with self._table.lock:
            self.process_incoming()
            return sum(1 for each in inbound.consumers.values() if each.unacked or each.feed.consumer is each)

    def _take_unwanted(self, feed: QueueFeed, keep_recent: bool) -> list[UnackedDelivery]:
        isolated = self._dispatcher.isolated
        going = {*feed.ready, *(held for held in isolated if held.consumer.feed.queue == feed.queue)}
        if keep_recent and feed.task_queue in self._table.backlogs:
            going = _overdue(going, feed.has_priorities, time.monotonic())
        for pending in (feed.ready, isolated) if going else ():
            staying = [held for held in pending if held not in going]
            pending.clear()
            pending.extend(staying)
        return list(going)

    @property
    def has_surplus(self) -> bool:
        """Whether any untaken delivery, or a consumer with spare window, may keep work from other nodes. Lock-free."""
        return any(_may_have_surplus(feed) for feed in list(self.feeds.values()))

    def needs_demand(self, queues: Sequence[str]) -> bool:
        """Return whether a queue delivers nothing until the next `take`: no consumer, or a full window. Lock-free."""
        now = time.monotonic()
        for queue in queues:
            feed = self.feeds.get(queue)
            if feed is not None and not feed.is_changing and queue not in self.paused:
                consumer = feed.consumer
                if now >= feed.retry_at if consumer is None else consumer.unacked >= consumer.window:
                    return True
        return False

    @property
    def is_waiting(self) -> bool:
        """Whether a delivery or event has arrived and was not taken. Lock-free."""
        return any(self._table.ready.values()) or any(inbound.incoming for inbound in self.inbound_channels)


def _overdue(unwanted: set[UnackedDelivery], has_priorities: bool, now: float) -> set[UnackedDelivery]:
    """Return the surplus deliveries to release despite a backlog.

    Pushed deliveries go all together or not at all, so that newer ones do not overtake older ones. On a priority queue
    they always go, because they would delay urgent messages.
    """
    overdue = {held for held in unwanted if held.is_running or now - held.received_at >= _KEPT_S}
    brought = {held for held in unwanted if not held.is_fetched}
    return overdue | brought if has_priorities or overdue & brought else overdue


def _may_have_surplus(feed: QueueFeed) -> bool:
    """Return whether the feed has, or may receive, deliveries that other nodes could run."""
    consumer = feed.consumer
    return (
        not feed.needs_consumer
        and not feed.is_single_active
        and not feed.is_changing
        and (bool(feed.ready) or (consumer is not None and consumer.unacked < consumer.window))
    )


def _forget_old(inbound: InboundChannel, now: float) -> None:
    for tag, consumer in list(inbound.consumers.items()):
        if (
            not consumer.unacked
            and consumer.feed.consumer is not consumer
            and now - consumer.began_at > _CONSUMER_KEPT_S
        ):
            del inbound.consumers[tag]
