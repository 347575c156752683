"""The way past a backlog for tasks that were interrupted.

A copy can only go to the end of a queue, which may be hours away. So it goes to the front queue of its task queue first, where
it stays for two seconds before the server hands it on. Nodes that work on a backlog look there meanwhile, and run what they
find before the rest. Nobody has to: idle nodes do not, nor do Celery's workers, and they get it from the task queue.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence

from celeriac.stores.amqp_arrivals import front_name
from celeriac.stores.amqp_declare import Declarer
from celeriac.stores.amqp_errors import ChannelRefused, ServerFault
from celeriac.stores.amqp_held import Feed, Lane, Subscription
from celeriac.stores.amqp_intake import Intake
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.amqp_steps import passing_queue
from celeriac.stores.faults import StoreFault
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.frames import Got

log = logging.getLogger("celeriac.amqp")

FRONT_S = 2.0
"""So long a message stays in a front queue. All nodes declare it, so it is no setting."""
LOOK_S = 0.4
"""How often a node that has work looks whether more waits, and then into the front queue."""
_BACKLOG_MIN = 10
"""The end of a shorter queue is near enough."""
_FETCHED_MAX = 256
"""So many interrupted tasks wait in one node."""
_BELIEVED_S = 5.0
"""So long a front queue is taken to be there: it is mostly empty, and somebody may tidy up."""
_LEADER_S = 2.0
_SHUNNED_MAX_S = 3600.0


class Fronts:
    """Makes front queues and takes from them. `look` is the minder's, `ready` any thread's."""

    def __init__(self, sorter: Sorter, intake: Intake) -> None:
        self._sorter = sorter
        self._table = sorter.table
        self._intake = intake
        self._declarer = Declarer(intake.link)
        self._declaring = threading.Lock()
        self._believed: dict[str, float] = {}
        """By task queue, until when (monotonic) its front queue is taken to be there."""
        self._shunned: dict[str, tuple[float, float]] = {}
        """By task queue, until when (monotonic) it goes without one, and for how long."""
        self._looked_at = 0.0

    def ready(self, feed: Feed) -> bool:
        """Whether there is a front queue for this feed's task queue; it is made at the first need. Raises
        StoreUnavailable when the connection is lost."""
        home, name, now = feed.home, front_name(feed.home), time.monotonic()
        with self._declaring:
            until, pause_s = self._shunned.get(home, (0.0, _BELIEVED_S / 2))
            if feed.needs_consumer or not self._sorter.is_node or now < until:
                return False
            if now < self._believed.get(home, 0.0):
                return True
            was_led = self._believed.pop(home, None) is not None
            why = "it does not answer; delete it if that lasts"
            try:
                self._declarer.do([passing_queue(name, FRONT_S, home)])
                if not was_led:
                    self._declarer.flush_if_new([name])
                if was_led or self._declarer.is_led(name, _LEADER_S):
                    self._believed[home] = now + _BELIEVED_S
                    self._shunned.pop(home, None)
                    return True
            except ServerFault as exc:
                # It may show each time, and ends the connection.
                why, pause_s = str(exc), _SHUNNED_MAX_S
            except StoreFault as exc:
                if not self._intake.link.is_open:
                    raise
                why = str(exc)
            self._shunned[home] = (now + pause_s, min(2 * pause_s, _SHUNNED_MAX_S))
        told = "interrupted tasks of queue %s go to its end for now, since %s cannot be used: %s"
        log.warning(told, home, name, why, extra={"action": "amqp_no_front", "queue": home})
        return False

    def look(self, queues: Sequence[str], each_s: float) -> None:
        """At most so often: see which of these have a backlog, and fetch what may pass it. Raises StoreUnavailable."""
        table, intake = self._table, self._intake
        if time.monotonic() < self._looked_at + each_s:
            return
        feeds = [intake.feeds[queue] for queue in queues if queue in intake.feeds and queue not in intake.paused]
        # A consumer that brings nothing has an empty queue: an idle node asks no question.
        feeds = [feed for feed in feeds if (feed.out or feed.sub is None) and feed.lane and not feed.was_cancelled]
        backlogs: list[Feed] = []
        try:
            if feeds:
                self._looked_at = time.monotonic()
                backlogs = self._look(feeds)
        except ChannelRefused:
            # One was deleted.
            self._believed.clear()
        finally:
            table.backlogs = frozenset(feed.home for feed in backlogs)

    def _look(self, feeds: Sequence[Feed]) -> list[Feed]:
        depths = zip(feeds, self._depths([feed.home for feed in feeds]), strict=True)
        backlogs = [feed for feed, depth in depths if depth >= _BACKLOG_MIN and self.ready(feed)]
        for feed, depth in zip(backlogs, self._depths([front_name(feed.home) for feed in backlogs]), strict=True):
            if depth:
                self._fetch(feed, depth)
        return backlogs

    def _depths(self, names: Sequence[str]) -> list[int]:
        with self._declaring:
            return [found.messages for found in self._declarer.counts(names)]

    def _fetch(self, task_feed: Feed, count: int) -> None:
        table, intake = self._table, self._intake
        with table.lock:
            intake.absorb()
            count = min(
                count, _FETCHED_MAX - sum(held.is_fetched and not held.is_given for held in table.held.values())
            )
        if count <= 0:
            return
        lane = intake.front_lane = intake.front_lane or Lane(intake.link)
        feed = Feed(task_feed.queue, task_feed.ready)
        feed.home, feed.source, feed.kind = task_feed.home, front_name(task_feed.home), "quorum"
        try:
            answers = lane.channel.calls(
                [(methods.basic_get(lane.channel.number, feed.source), replies.BASIC_GET_OK)] * count
            )
        except StoreFault:
            intake.link.drop(lane.channel)
            with table.lock:
                table.end(lane)
                intake.front_lane = None
            raise
        sub = Subscription(feed, "", 0, time.monotonic())
        with table.lock:
            for answer in answers:
                if isinstance(answer, Got) and not lane.is_over:
                    self._sorter.admit(lane, sub, answer, is_fetched=True)
