"""Front queues, which let interrupted tasks bypass a backlog.

A task that a crash has interrupted returns as a newly published copy of its message. A copy can only be appended to a
queue, whose end may be hours away. Each task queue therefore has a front queue. The copy goes there first, and stays
for two seconds before the server forwards it to the task queue. Nodes that are working through a backlog poll the front
queue and run its messages first. Polling is optional: idle nodes and Celery's workers receive the message from the task
queue.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence

from celeriac.adapters.amqp import catalog
from celeriac.adapters.amqp.client.channel import AmqpQueueCounts
from celeriac.adapters.amqp.client.errors import ChannelRefused, InternalServerError, is_not_permitted
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.frames import GetOk
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher, front_queue_name
from celeriac.adapters.amqp.consumer.prefetch import QueueLoad
from celeriac.adapters.amqp.consumer.push import PushConsumer
from celeriac.adapters.amqp.consumer.unacked import AmqpConsumer, InboundChannel, QueueFeed
from celeriac.adapters.amqp.declare import Declarer, transit_queue
from celeriac.adapters.base.errors import STORE_ERRORS

log = logging.getLogger("celeriac.amqp")

FRONT_S = 2.0
"""The time to live in a front queue. Not a setting, because all nodes must declare the same value."""
FRONT_POLL_S = 0.4
"""How often a busy node checks for a backlog and then polls the front queue."""
_BACKLOG_MIN = 10
"""The queue length that counts as a backlog. The end of a shorter queue is reached soon enough."""
_FETCHED_MAX = 256
"""The most messages from front queues that may wait in one node."""
_REDECLARE_S = 5.0
"""How long a front queue is assumed to exist. It is usually empty, so an operator may delete it."""
_LEADER_S = 2.0
"""How long a new front queue may take to accept a consumer. A quorum queue accepts none until it has a leader."""
_BACKOFF_MAX_S = 3600.0


class FrontQueues:
    """Declaration and polling of front queues. `ensure_queue` is thread-safe; `poll_backlogs` is for the maintenance thread."""

    def __init__(self, dispatcher: DeliveryDispatcher, push: PushConsumer) -> None:
        self._dispatcher = dispatcher
        self._table = dispatcher.table
        self._push = push
        self._declarer = Declarer(push.connection)
        self._declaring = threading.Lock()
        self._declared_until: dict[str, float] = {}
        """Per task queue, the monotonic time until which its front queue is assumed to exist."""
        self._backoff: dict[str, tuple[float, float]] = {}
        """Per task queue, the monotonic time until which it goes without a front queue, and the next backoff."""
        self._polled_at = 0.0

    def ensure_queue(self, feed: QueueFeed) -> bool:
        """Return whether the feed's task queue has a usable front queue, declaring it if necessary.

        The first declaration also checks that there is room for the queue and that it has a leader. Later ones only
        recreate it, in case it was deleted. After a failure, the task queue goes without a front queue for a pause that
        doubles each time, and the next attempt counts as a first one.

        Raises StoreUnavailable if the connection is lost.
        """
        task_queue = feed.task_queue
        name = front_queue_name(feed.task_queue)
        now = time.monotonic()

        with self._declaring:
            until, pause_s = self._backoff.get(task_queue, (0.0, _REDECLARE_S / 2))
            # A temporary task queue (`needs_consumer`) gets no front queue. Nor does a queue with a single active
            # consumer, because the other consumers only stand by, and must not fetch its tasks.
            if feed.needs_consumer or feed.is_single_active or not self._dispatcher.is_node or now < until:
                return False
            if now < self._declared_until.get(task_queue, 0.0):
                return True

            # An entry, even an expired one, shows that an earlier declaration has passed the checks of a first one.
            had_leader = self._declared_until.pop(task_queue, None) is not None
            why = "it does not answer; delete it if this persists"
            try:
                if not had_leader:
                    self._declarer.check_room_for_optional(name)
                self._declarer.declare_all([transit_queue(name, FRONT_S, task_queue)])
                if not had_leader:
                    catalog.add_entry(self._declarer, name)
                    self._declarer.flush_if_new([name])
                if had_leader or self._declarer.has_leader(name, _LEADER_S):
                    self._declared_until[task_queue] = now + _REDECLARE_S
                    self._backoff.pop(task_queue, None)
                    return True
            except InternalServerError as exc:
                # The error may recur on every attempt, and it closes the connection.
                why = str(exc)
                pause_s = _BACKOFF_MAX_S
            except STORE_ERRORS as exc:
                if not self._push.connection.is_open:
                    raise
                why = str(exc)
                pause_s = _BACKOFF_MAX_S if is_not_permitted(exc) else pause_s

            self._backoff[task_queue] = (now + pause_s, min(2 * pause_s, _BACKOFF_MAX_S))

        text = "interrupted tasks of queue %s go to the end of the queue for now, because front queue %s cannot be used: %s"
        log.warning(text, task_queue, name, why, extra={"action": "amqp_no_front_queue", "queue": task_queue})
        return False

    def poll_backlogs(self, queues: Sequence[str]) -> None:
        """Read the load of busy queues, and fetch from the front queues of backlogs, at most once per `FRONT_POLL_S`.

        Raises StoreUnavailable.
        """
        table = self._table
        push = self._push
        if time.monotonic() < self._polled_at + FRONT_POLL_S:
            return

        feeds = [push.feeds[queue] for queue in queues if queue in push.feeds and queue not in push.paused]
        # If a queue has a consumer here and that consumer holds no deliveries, the queue is empty. Such queues are
        # skipped, so that an idle node sends no requests.
        feeds = [
            feed
            for feed in feeds
            if (feed.unacked or feed.ready or not feed.consumers) and feed.inbound and not feed.was_cancelled
        ]

        backlogs: list[QueueFeed] = []
        try:
            if feeds:
                self._polled_at = time.monotonic()
                backlogs = self._find_backlogs(feeds)
        except ChannelRefused:
            # One of the queues was deleted.
            self._declared_until.clear()
            for feed in feeds:
                feed.load = QueueLoad()
        finally:
            table.backlogs = frozenset(feed.task_queue for feed in backlogs)

    def _find_backlogs(self, feeds: Sequence[QueueFeed]) -> list[QueueFeed]:
        """Update the load of each feed, fetch from the front queues of those with a backlog, and return those feeds."""
        task_counts = self._counts([feed.task_queue for feed in feeds])
        for feed, counts in zip(feeds, task_counts, strict=True):
            feed.load = QueueLoad(counts.messages, has_other_consumers=counts.consumers > len(feed.consumers))
        backlogs = [feed for feed in feeds if feed.load.ready_count >= _BACKLOG_MIN and self.ensure_queue(feed)]
        front_counts = self._counts([front_queue_name(feed.task_queue) for feed in backlogs])
        for feed, counts in zip(backlogs, front_counts, strict=True):
            if counts.messages:
                self._fetch(feed, counts.messages)
        return backlogs

    def _counts(self, names: Sequence[str]) -> Sequence[AmqpQueueCounts]:
        with self._declaring:
            return self._declarer.counts(names)

    def _fetch(self, task_feed: QueueFeed, count: int) -> None:
        """Get up to `count` messages from a front queue, and add them to the ready deliveries of its task queue."""
        table = self._table
        push = self._push
        with table.lock:
            push.process_incoming()
            count = min(
                count,
                _FETCHED_MAX - sum(one.is_fetched and not one.is_handed_out for one in table.deliveries.values()),
            )
        if count <= 0:
            return

        inbound = push.front_inbound or InboundChannel(push.connection)
        push.front_inbound = inbound
        feed = QueueFeed(task_feed.queue, task_feed.ready)
        feed.task_queue = task_feed.task_queue
        feed.source = front_queue_name(task_feed.task_queue)
        feed.kind = "quorum"
        feed.dead_letter_exchange = task_feed.dead_letter_exchange

        try:
            answers = inbound.channel.calls(
                [(methods.basic_get(inbound.channel.number, feed.source), spec.Basic.GetOk)] * count
            )
        except STORE_ERRORS:
            push.connection.drop(inbound.channel)
            with table.lock:
                table.end(inbound)
                push.front_inbound = None
            raise

        # Every delivery in the table has a consumer, so fetched ones get one that does not exist on the server.
        consumer = AmqpConsumer(feed, "", 0)
        with table.lock:
            for answer in answers:
                if isinstance(answer, GetOk) and not inbound.is_closed:
                    self._dispatcher.admit(inbound, consumer, answer, time.monotonic(), is_fetched=True)
