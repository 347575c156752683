"""Standing consumers: what the server pushes to a node, and how much of it.

Each queue has a channel of its own with its consumer, so that a server that refuses one of them, and ends its channel,
takes nothing from the others. What comes stays unacknowledged until it is settled, so the window of a consumer
is all that this node can have at once. What came and is not wanted for a while goes back: the consumers end first, since
the server would push the same again. While many more wait in its queue nobody lacks it, and it stays for some seconds: going
back costs a copy on a quorum queue, and makes it a suspect on a classic one.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import deque
from collections.abc import Sequence

from celeriac.stores.amqp_channel import Awaited
from celeriac.stores.amqp_errors import ChannelRefused
from celeriac.stores.amqp_held import Feed, Held, Lane, Subscription, Table, acknowledge
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.amqp_topology import Topology
from celeriac.stores.amqp_window import first_window, grown_window, may_subscribe
from celeriac.stores.faults import StoreFault, StoreMisconfigured, StoreUnavailable
from celeriac.wire.amqp import methods, replies

log = logging.getLogger("celeriac.amqp")

_QUICK_S = 0.25
"""A window that is used up so soon after it was opened was too small."""
_WORKED_OFF = 4
"""Tasks are short if one in so many of a window was settled in that time."""
_KEPT_S = 3.0
"""So long what is not wanted waits for a place here, while its queue has a backlog."""
_SUBS_MAX = 200
_SUB_KEPT_S = 60.0
"""So long after its beginning a subscription that is over is remembered, for what may still be on its way."""
_RETRY_S = 1.0
"""How soon is tried again what the server has refused, such as a queue that is another's."""


class Intake:
    """What a node's consumers bring. Any thread.

    :param topology: of the connection that consumes
    """

    def __init__(self, link: AmqpLink, table: Table, sorter: Sorter, topology: Topology) -> None:
        self.link = link
        self.feeds: dict[str, Feed] = {}
        self.paused: frozenset[str] = frozenset()
        """Queues from which nothing is taken now."""
        self.front_lane: Lane | None = None
        """On which front queues are asked."""
        self._table = table
        self._sorter = sorter
        self._topology = topology
        self._numbers = itertools.count(1)
        self._turn = 0

    def ready_of(self, queue: str) -> deque[Held]:
        """What came of a queue and was not taken. Under the table's lock, or before anybody else knows of it."""
        return self._table.ready.setdefault(queue, deque())

    # ---------------------------------------------------------------- taking

    def take(self, queues: Sequence[str], wish: int, subscribe_for: int = 0) -> list[Held]:
        """What is here, up to `wish`; for what is missing, or for `subscribe_for` if that is more, there are consumers
        and room for it from now on. Raises StoreFault."""
        with self._table.lock:
            self.absorb()
            got = self._pop(queues, wish)
            plan = self._plan(queues, max(wish - len(got), subscribe_for))
        try:
            self.finish()
            if plan:
                self._subscribe(plan)
        except StoreFault:
            if not got:
                raise
            # These are ours; the next call tells what is wrong.
        finally:
            for feed, _ in plan:
                feed.is_changing = False
        if plan and len(got) < wish:
            # Nobody rings for what came with the answer.
            with self._table.lock:
                self.absorb()
                got += self._pop(queues, wish - len(got))
        return got

    def absorb(self) -> None:
        """Take in what came. Under the table's lock."""
        for feed in self.feeds.values():
            lane = feed.lane
            if lane is not None and lane.incoming:
                self._sorter.absorb(lane)
                if lane.is_over:
                    self._ended(feed)
        lane = self.front_lane
        if lane is not None and lane.incoming:
            self._sorter.absorb(lane)
            if lane.is_over:
                self.front_lane = None

    def _ended(self, feed: Feed) -> None:
        """Its channel is over. Under the table's lock."""
        feed.lane = None
        if not isinstance(self._sorter.fault, StoreUnavailable):
            # Something is not as we know it, such as a queue that was deleted, or that somebody has for himself.
            feed.was_cancelled = True
            feed.retry_at = time.monotonic() + _RETRY_S

    @property
    def lanes(self) -> list[Lane]:
        """The channels of all queues."""
        lanes = [feed.lane for feed in list(self.feeds.values()) if feed.lane is not None]
        front = self.front_lane
        return lanes if front is None else [*lanes, front]

    def finish(self) -> None:
        """Acknowledge what was found to be done. Raises StoreUnavailable."""
        if not self._sorter.done:
            return
        with self._table.lock:
            done, self._sorter.done = self._sorter.done, []
        acknowledge(done)

    def _pop(self, queues: Sequence[str], limit: int) -> list[Held]:
        sorter = self._sorter
        if sorter.next_due_at is not None:
            sorter.due(time.time())
        if sorter.alone:
            sorter.next_alone()
        got: list[Held] = []
        count = len(queues)
        self._turn += 1
        for place in range(count):
            queue = queues[(self._turn + place) % count]
            ready = self._table.ready.get(queue)
            if not ready or queue in self.paused:
                continue
            for _ in range(min(limit - len(got), len(ready))):
                held = ready.popleft()
                held.is_given = True
                got.append(held)
        return got

    # ---------------------------------------------------------------- subscribing

    def _plan(self, queues: Sequence[str], wish: int) -> list[tuple[Feed, int]]:
        """Which feeds are to have consumers with which windows, if that is not as it is."""
        plan: list[tuple[Feed, int]] = []
        if wish <= 0:
            return plan
        now = time.monotonic()
        for queue in queues:
            feed = self.feeds.get(queue)
            if feed is None:
                feed = self.feeds[queue] = Feed(queue, self.ready_of(queue))
            sub = feed.sub
            if queue in self.paused or feed.is_changing:
                continue
            if sub is None:
                if now >= feed.retry_at and self._has_room(feed, is_quick=False):
                    feed.is_changing = True
                    plan.append((feed, first_window(wish, len(queues))))
            elif sub.out >= sub.window and not feed.ready:
                is_quick = now - sub.began_at < _QUICK_S
                # A node that looks past a full pool uses up windows as quickly, and gets nothing done.
                is_worked_off = (self._table.settled - sub.settled_before) * _WORKED_OFF >= sub.window
                window = grown_window(sub.window, sub.out, feed.out, wish, is_quick and is_worked_off)
                if window is not None and self._has_room(feed, is_quick):
                    feed.is_changing = True
                    plan.append((feed, window))
        return plan

    def _has_room(self, feed: Feed, is_quick: bool) -> bool:
        """Whether more may come, beside what is here and cannot be taken yet."""
        wall = time.time()
        untaken = sum(
            not held.is_given and held.sub.feed.queue == feed.queue and (held.message.eta_at or 0.0) <= wall
            for held in self._table.held.values()
        )
        return may_subscribe(untaken, len(self._sorter.to_do), is_quick)

    def _subscribe(self, plan: Sequence[tuple[Feed, int]]) -> None:
        """Raises StoreUnavailable; what the server refuses, if there is no other queue to consume."""
        fault: Exception | None = None
        for feed, window in plan:
            try:
                self._know(feed)
                self._begin(feed, window)
            except (ChannelRefused, StoreMisconfigured) as exc:
                fault = exc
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
                if not self.link.is_open:
                    raise
                # It is slow with this one; the others need not wait for it.
                fault = exc
                feed.retry_at = time.monotonic() + _RETRY_S
        if fault is not None and not any(feed.sub is not None for feed in list(self.feeds.values())):
            raise fault

    def _know(self, feed: Feed) -> None:
        """Have the queue there on this connection. Raises StoreFault."""
        if feed.was_cancelled:
            self._leave_lane(feed)
            self._topology.forget((feed.queue,))
            feed.was_cancelled = False
            feed.epoch = -1
        if feed.epoch != self.link.epoch:
            known = self._topology.ready_to_consume(feed.queue)
            feed.home = feed.source = known.name
            feed.kind, feed.has_priorities = known.kind, known.max_priority > 0
            feed.arguments = known.consumer_arguments
            feed.needs_consumer = known.needs_consumer
            feed.epoch = self.link.epoch

    def _leave_lane(self, feed: Feed) -> None:
        """A queue that is made anew gets a new channel, unless something is held on the old one: that knows queues by name,
        and may hear of the end of the old queue when it consumes the new one already."""
        with self._table.lock:
            lane = feed.lane
            if lane is None or feed.out or lane.incoming:
                return
            feed.lane = None
            self._table.end(lane)
        self.link.drop(lane.channel)

    def _begin(self, feed: Feed, window: int) -> None:
        """End the old subscription of a feed, and begin a new one. Raises StoreFault."""
        lane = feed.lane
        if lane is None:
            lane = feed.lane = Lane(self.link)
        number = lane.channel.number
        with self._table.lock:
            old = feed.sub
            sub = Subscription(feed, f"c{next(self._numbers)}", window, time.monotonic())
            sub.settled_before = self._table.settled
            lane.subs[sub.tag] = sub
            feed.sub = sub
            if len(lane.subs) > _SUBS_MAX:
                _forget_old(lane, sub.began_at)
        consume = methods.basic_consume(number, feed.source, sub.tag, arguments=feed.arguments)
        qos = methods.basic_qos(number, window)
        if old is not None:
            end = methods.basic_cancel(number, old.tag, nowait=True)
            # A private queue goes with its last consumer, so the new one comes first.
            qos, consume = (qos, consume + end) if feed.needs_consumer else (end + qos, consume)
        try:
            if old is None:
                # The channel answers the one and the queue the other, so no more than these two keep their order.
                lane.channel.calls([(qos, replies.BASIC_QOS_OK), (consume, replies.BASIC_CONSUME_OK)])
                sub.is_confirmed = True
            else:
                # It was answered, since it has brought all that it may. A node does not stand still for the next answer.
                lane.channel.send(qos + consume, None, (Awaited(replies.BASIC_QOS_OK),))
        except BaseException as exc:
            if isinstance(exc, StoreUnavailable) and self.link.is_open and lane.channel.is_open:
                # A busy server carries it out in its turn, or refuses it, which ends the channel. What could not be sent is
                # tried again.
                feed.sub = old or sub
                return
            with self._table.lock:
                feed.sub = None
                self.absorb()
            raise
        feed.retry_at, feed.refusal = 0.0, ""

    def take_surplus(self, queues: Sequence[str] | None = None, keeps: bool = False) -> list[Held]:
        """What is ready of these queues (None: of all) and nobody has taken. Their consumers end that could bring more; what
        the server has sent before comes all the same. Each is the caller's to hand back. Raises StoreFault.

        :param keeps: leave here what nobody lacks yet
        """
        with self._table.lock:
            self.absorb()
            feeds = [
                feed
                for queue, feed in self.feeds.items()
                if (queues is None and _may_bring_more(feed)) or queue in (queues or ())
            ]
            # One of which the server has said nothing yet ends the next time.
            over = [(feed.lane, feed.sub) for feed in feeds if feed.sub and (feed.sub.is_confirmed or feed.sub.out)]
            for _, sub in over:
                sub.feed.sub = None
        for lane, sub in over:
            if lane is not None and lane.channel.is_open:
                lane.channel.send(methods.basic_cancel(lane.channel.number, sub.tag, nowait=True))
        with self._table.lock:
            self.absorb()
            surplus = [held for feed in feeds for held in self._take_unwanted(feed, keeps)]
        return sorted(surplus, key=lambda held: held.turn)

    def _take_unwanted(self, feed: Feed, keeps: bool) -> list[Held]:
        alone = self._sorter.alone
        going = {*feed.ready, *(held for held in alone if held.sub.feed.queue == feed.queue)}
        if keeps and feed.home in self._table.backlogs:
            going = _overdue(going, feed.has_priorities, time.monotonic())
        for line in (feed.ready, alone) if going else ():
            staying = [held for held in line if held not in going]
            line.clear()
            line.extend(staying)
        return list(going)

    @property
    def has_surplus(self) -> bool:
        """Whether there is something, or a consumer that may bring something, of which others are kept if nobody wants it
        here; a look without the lock."""
        return any(_may_bring_more(feed) for feed in list(self.feeds.values()))

    def is_short(self, queues: Sequence[str]) -> bool:
        """Whether nothing comes of one of these until somebody takes: it has no consumer, or one that has brought all that it
        may. A look without the lock."""
        now = time.monotonic()
        for queue in queues:
            feed = self.feeds.get(queue)
            if feed is not None and not feed.is_changing and queue not in self.paused:
                sub = feed.sub
                if now >= feed.retry_at if sub is None else sub.out >= sub.window:
                    return True
        return False

    @property
    def is_waiting(self) -> bool:
        """Whether something came and was not taken; a look without the lock."""
        return any(self._table.ready.values()) or any(lane.incoming for lane in self.lanes)


def _overdue(unwanted: set[Held], has_priorities: bool, now: float) -> set[Held]:
    """What leaves though nobody lacks it. Of what the consumer has brought all or none, or the younger would overtake the
    older; and all where there are priorities, or it would keep what is urgent waiting."""
    overdue = {held for held in unwanted if held.is_running or now - held.came_at >= _KEPT_S}
    brought = {held for held in unwanted if not held.is_fetched}
    return overdue | brought if has_priorities or overdue & brought else overdue


def _may_bring_more(feed: Feed) -> bool:
    """Whether something of it is here, or may come, that others could have."""
    sub = feed.sub
    return (
        not feed.needs_consumer
        and not feed.is_changing
        and (bool(feed.ready) or (sub is not None and sub.out < sub.window))
    )


def _forget_old(lane: Lane, now: float) -> None:
    for tag, sub in list(lane.subs.items()):
        if not sub.out and sub.feed.sub is not sub and now - sub.began_at > _SUB_KEPT_S:
            del lane.subs[tag]
