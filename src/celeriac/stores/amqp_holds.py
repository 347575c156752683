"""The hold queues of one node: one for each task queue of which it has held something for long.

They are durable, so that they outlive the server, and have a short time to live, after which the server hands what is in them
to the task queue. So when this node dies, its work is back within that time. The last two seconds of it are spent in the front
queue (`amqp_fronts`), where the time is long enough for that.
"""

from __future__ import annotations

import itertools
import logging
import time
from contextlib import suppress

from celeriac.stores.amqp_arrivals import front_name, hold_name
from celeriac.stores.amqp_channel import Heard, Reply
from celeriac.stores.amqp_declare import Declarer
from celeriac.stores.amqp_errors import ChannelRefused, ServerFault, lost
from celeriac.stores.amqp_fronts import FRONT_S, Fronts
from celeriac.stores.amqp_held import Feed, Held, Lane, Subscription
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.amqp_steps import passing_queue
from celeriac.stores.amqp_window import WINDOW_MAX
from celeriac.stores.faults import StoreFault, StoreMisconfigured
from celeriac.wire.amqp import methods, replies

log = logging.getLogger("celeriac.amqp")

_UNUSED_S = 30 * 60
"""A hold queue that nobody consumes for so long is deleted by the server."""
_FAILURES_MAX = 2
"""So often in a row a hold queue is asked for in vain."""
_LEADER_S = 1.0
_LEADER_MAX_S = 16.0
"""So long a new hold queue may take to accept a consumer: at first, and at last."""
_LEAVE_S = 1.5
"""Each step of going waits so long for the server."""


class Holds:
    """Makes them, consumes them, and leaves none behind. One thread at a time."""

    def __init__(self, link: AmqpLink, sorter: Sorter, fronts: Fronts, ttl_s: float) -> None:
        self.lane: Lane | None = None
        """On which all of them are consumed."""
        self._link = link
        self._table = sorter.table
        self._sorter = sorter
        self._fronts = fronts
        self.ttl_s = ttl_s
        self._by_front: dict[str, bool] = {}
        """By task queue, whether its hold queue hands on to the front queue; a queue's arguments cannot change."""
        self._declarer = Declarer(link)
        self._feeds: dict[str, Feed] = {}
        self._stored: set[str] = set()
        """Those, by their own names, in which the server has stored something."""
        self._doubtful: set[str] = set()
        """Those, by their own names, that may be of no use."""
        self._dead: list[str] = []
        """Those that were given up with nothing in them."""
        self._failed: dict[str, int] = {}
        self._refused: set[str] = set()
        """Task queues for which there is no hold queue to be had."""
        self._numbers = itertools.count(1)
        self._leader_s = _LEADER_S

    def name(self, home: str) -> str:
        """The hold queue for what comes from this task queue."""
        return self._feeds[home].source

    def note_stored(self, names: set[str]) -> None:
        """The server has confirmed what was sent to these."""
        self._stored |= names

    def doubt(self, names: set[str]) -> None:
        """It has not confirmed what was sent to these: look at them before they are used again."""
        self._doubtful |= names

    def has(self, held: Held) -> bool:
        """Whether there is a hold queue for it; it is made at the first need. Raises StoreUnavailable."""
        task_feed = held.sub.feed
        home = task_feed.home
        if self._by_front.get(home, self.ttl_s >= 2 * FRONT_S):
            # Asked each time, which makes it anew if it was deleted.
            has_front = self._fronts.ready(task_feed)
            self._by_front.setdefault(home, has_front)
        lane = self._open_lane()
        feed = self._feeds.get(home)
        if feed is not None and feed.source not in self._doubtful and _is_consumed(feed, lane):
            return True
        if home in self._refused and feed is None:
            return False
        if feed is None:
            feed = Feed(task_feed.queue, task_feed.ready)
            feed.home, feed.kind, feed.is_hold = home, task_feed.kind, True
            feed.source = hold_name(self._sorter.instance, home)
        try:
            self._make(feed)
        except (ChannelRefused, StoreMisconfigured) as exc:
            # Who may not have one goes without.
            self._refuse(home, exc)
            return False
        except ServerFault as exc:
            # It may show each time somebody declares such a queue, and ends the connection.
            self._failed[home] = failed = self._failed.get(home, 0) + 1
            if failed >= _FAILURES_MAX:
                self._refuse(home, exc)
            raise
        self._failed.pop(home, None)
        self._feeds[home] = feed
        self._consume(feed, lane)
        return True

    def _refuse(self, home: str, exc: Exception) -> None:
        self._refused.add(home)
        log.warning(
            "there is no hold queue for %s: tasks of it that run for long may be delivered to others too, and those that "
            "die with this node are not counted: %s",
            home,
            exc,
            extra={"action": "amqp_no_hold", "queue": home},
        )

    def _open_lane(self) -> Lane:
        with self._table.lock:
            # An end that nobody has seen takes with it what was held there.
            self.absorb()
        lane = self.lane
        if lane is None or lane.is_over or not lane.channel.is_open:
            lane = self.lane = Lane(self._link)
        return lane

    def _make(self, feed: Feed) -> None:
        """Have the queue there, and able to take something in. Raises StoreFault.

        A server that dies while it makes a queue of this kind has one later that nobody leads: it is there, and whoever
        consumes it or publishes to it waits for ever. Nothing is in it, so another one takes its place.
        """
        self._declare(feed.source, feed.home)
        if self._is_led(feed.source):
            return
        if feed.source not in self._stored:
            self._dead.append(feed.source)
        log.warning(
            "hold queue %s does not answer, another one takes its place",
            feed.source,
            extra={"action": "amqp_hold_dead", "queue": feed.source},
        )
        feed.source, feed.sub = hold_name(self._sorter.rename(), feed.home), None
        self._declare(feed.source, feed.home)
        if not self._is_led(feed.source):
            raise lost(f"{self._link.where} makes no hold queue for {feed.home} in time", maybe_done=True)

    def _declare(self, name: str, home: str) -> None:
        ttl_s, onward = (self.ttl_s - FRONT_S, front_name(home)) if self._by_front.get(home) else (self.ttl_s, home)
        self._declarer.do([passing_queue(name, ttl_s, onward, _UNUSED_S)])
        if name not in self._stored:
            self._declarer.flush()

    def _is_led(self, name: str) -> bool:
        """Whether it takes a consumer. Raises StoreFault."""
        if name in self._stored and name not in self._doubtful:
            return True
        if not self._declarer.is_led(name, self._leader_s):
            # One that is only slow has more time the next time.
            self._leader_s = min(2 * self._leader_s, _LEADER_MAX_S)
            return False
        self._leader_s = _LEADER_S
        self._doubtful.discard(name)
        return True

    def _consume(self, feed: Feed, lane: Lane) -> None:
        if _is_consumed(feed, lane):
            return
        number = lane.channel.number
        sub = Subscription(feed, f"h{next(self._numbers)}", 0, time.monotonic())
        with self._table.lock:
            lane.subs[sub.tag] = sub
            feed.sub = sub
            feed.epoch = lane.channel.epoch
        # To a quorum queue "no bound" is 2,000, and what it kept back would outlive its time there.
        lane.channel.send(
            methods.basic_qos(number, WINDOW_MAX) + methods.basic_consume(number, feed.source, sub.tag, nowait=True)
        )

    def resume(self) -> None:
        """After the connection was lost: consume them again, for what is in them is ours. Raises StoreFault."""
        if not self._feeds:
            return
        lane = self._open_lane()
        # What may have to be waited for comes last.
        for feed in sorted(self._feeds.values(), key=lambda feed: feed.source not in self._stored):
            if not _is_consumed(feed, lane):
                self._make(feed)
                self._consume(feed, lane)

    def absorb(self) -> None:
        """Take in what came. Under the table's lock."""
        lane = self.lane
        if lane is not None and lane.incoming:
            self._sorter.absorb(lane)
            if lane.is_over:
                self.lane = None

    def leave(self) -> None:
        """Delete those in which nothing is; called when nothing is held any more. The server deletes the others when they
        were unused for long. Raises StoreFault."""
        feeds, self._feeds = self._feeds, {}
        self._bury()
        # What returned to a queue that had no consumer for a moment may be on its way out, and no count shows it.
        had_gaps = next(self._numbers) > len(feeds) + 1
        lane = self.lane
        if lane is None or not feeds or had_gaps:
            return
        channel, number = lane.channel, lane.channel.number
        subs = [feed.sub for feed in feeds.values() if feed.sub is not None]
        channel.calls([(methods.basic_cancel(number, sub.tag), replies.BASIC_CANCEL_OK) for sub in subs], _LEAVE_S)
        with self._table.lock:
            # What came before the answer is in no count of the server's, and would go with its queue.
            self.absorb()
        names = [sub.feed.source for sub in subs if not sub.feed.out]
        # In a write of their own: the channel answers these, and the queues the others, in an order of their own.
        looks = [(methods.queue_inspect(number, name), replies.QUEUE_DECLARE_OK) for name in names]
        found = zip(names, channel.calls(looks, _LEAVE_S), strict=True)
        # To delete on conditions is what the server refuses for this kind, and it ends the connection then.
        gone = [methods.queue_delete(number, name) for name, answer in found if _is_unused(answer)]
        channel.calls([(frames, replies.QUEUE_DELETE_OK) for frames in gone], _LEAVE_S)

    def _bury(self) -> None:
        """Delete those that nobody leads: no lifetime ends there. The server takes seconds for it, for which nobody waits."""
        dead, self._dead = self._dead, []
        if dead:
            with suppress(*StoreFault):
                channel = self._link.open_channel(_ignore, _LEAVE_S)
                channel.send(b"".join(methods.queue_delete(channel.number, name, nowait=True) for name in dead))


def _is_consumed(feed: Feed, lane: Lane) -> bool:
    """Whether its consumer is one on this lane."""
    return feed.sub is not None and feed.epoch == lane.channel.epoch


def _is_unused(answer: Reply) -> bool:
    """Whether a queue that was looked at has neither messages nor consumers."""
    found = replies.read_method(answer)  # type: ignore[arg-type]  # what answers a look is a method
    return isinstance(found, replies.DeclareOk) and not found.messages and not found.consumers


def _ignore(event: Heard) -> None:
    """Nothing comes unasked on a channel that only asks."""
