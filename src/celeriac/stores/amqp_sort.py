"""Deliveries on their way from a channel to whoever takes: what came is looked at, and goes where it belongs.

Everything here happens under the lock of the table and waits for nobody. What needs the server (a copy to be published, a
question to be asked) is left in `to_do`, for a thread that may wait.
"""

from __future__ import annotations

import secrets
import time
from collections import deque
from contextlib import suppress
from heapq import heappop, heappush
from itertools import takewhile

from celeriac.stores.amqp_arrivals import WORN, Fate, crashes_of, fate_of, history_after, holder_of
from celeriac.stores.amqp_channel import Ended
from celeriac.stores.amqp_delays import PREFIX
from celeriac.stores.amqp_errors import Fault
from celeriac.stores.amqp_held import Held, Lane, Subscription, Table
from celeriac.wire.amqp.errors import ProtocolError
from celeriac.wire.amqp.frames import Deliver, Got, Method
from celeriac.wire.amqp.replies import BASIC_CANCEL, BASIC_CONSUME_OK, CancelledByServer, ConsumeOk, read_method
from celeriac.wire.amqp_marks import NO_MARKS
from celeriac.wire.amqp_messages import AmqpArrival, decode_message


class Sorter:
    """Takes in what channels have told. Its methods are called under the table's lock.

    :param instance: names this process as a holder, without dots
    """

    def __init__(self, table: Table, instance: str) -> None:
        self.table = table
        self.instance = instance
        self._former: set[str] = set()
        """What this process was called as a holder before."""
        self.is_node = False
        """Suspects are secured before they run; where no node is, nothing runs that could die."""
        self.must_claim = False
        """Whether somebody keeps account of copies, who is asked about those that may be one of two."""
        self.to_do: deque[tuple[Fate, Held]] = deque()
        """What waits for the server before it can be given, or instead."""
        self.done: list[tuple[Lane, int]] = []
        """To be acknowledged: lane and tag."""
        self.exposed: list[tuple[Held, Lane]] = []
        """To be relayed at once, from that lane. If this node died with them, what was fetched would lose its precedence, and
        what is worn might be dropped by the server."""
        self.alone: deque[Held] = deque()
        """Those with which somebody died, waiting for their turn."""
        self.fault: Fault | None = None
        """Why a channel ended last."""
        self._is_alone: Held | None = None
        self._early: list[tuple[float, int]] = []
        """Due time and key of what is due in a moment; a heap."""

    def rename(self) -> str:
        """Have another name as a holder from now on, which is returned. What comes back from the former is known as ours."""
        self._former.add(self.instance)
        self.instance = secrets.token_hex(6)
        return self.instance

    def absorb(self, lane: Lane) -> None:
        """Take in everything that this lane's channel has told."""
        incoming, table = lane.incoming, self.table
        held_now, subs = table.held, lane.subs
        now, wall = time.monotonic(), 0.0
        pop = incoming.popleft
        while incoming:
            event = pop()
            if type(event) is not Deliver:
                self._told(lane, event)
                continue
            _, tag, delivery_tag, redelivered, exchange, _, header, body = event
            sub = subs.get(tag)
            if sub is None:
                # Nobody has asked for it. It goes back with the channel.
                continue
            feed = sub.feed
            arrival = decode_message(header, body, feed.queue)
            message, marks = arrival.message, arrival.marks
            # A copy that outlived its time in the hold queue, since we were slow, comes through the queue of tasks.
            if (feed.is_hold or marks.copy) and self._has_moved(arrival, lane, delivery_tag, sub, header, now):
                continue
            sub.out += 1
            feed.out += 1
            key = table.new_key()
            held = Held(key, 1, message, marks, header, lane, delivery_tag, sub, redelivered, 0, now)
            held_now[key] = held
            if (
                marks is NO_MARKS
                and not redelivered
                and message.eta_at is None
                and not arrival.deaths
                and not arrival.delivery_count
            ):
                feed.ready.append(held)
            else:
                wall = wall or time.time()
                self._sort(held, arrival, exchange.startswith(PREFIX) or bool(arrival.deaths), wall)

    def admit(self, lane: Lane, sub: Subscription, got: Got, is_fetched: bool = False) -> None:
        """Take in the answer to a look."""
        arrival = decode_message(got.header, got.body, sub.feed.queue)
        if self._has_moved(arrival, lane, got.delivery_tag, sub, got.header, time.monotonic()):
            return
        sub.out += 1
        sub.feed.out += 1
        key = self.table.new_key()
        held = Held(
            key,
            1,
            arrival.message,
            arrival.marks,
            got.header,
            lane,
            got.delivery_tag,
            sub,
            got.redelivered,
            0,
            time.monotonic(),
            is_fetched=is_fetched,
        )
        self.table.held[key] = held
        self._sort(held, arrival, got.exchange.startswith(PREFIX) or bool(arrival.deaths), time.time())

    def _sort(self, held: Held, arrival: AmqpArrival, was_delayed: bool, wall: float) -> None:
        """What is not plain: a copy, something that was delivered before, or that has a time."""
        marks, message = held.marks, held.message
        delivered = marks.attempts
        came_back = held.redelivered or arrival.delivery_count > 0 or bool(arrival.deaths)
        if held.redelivered or arrival.delivery_count:
            returned = self.table.returned(message, marks)
            delivered = max(delivered + max(1, arrival.delivery_count), returned)
        else:
            returned = 0
        holder = self.instance if held.sub.feed.is_hold else holder_of(arrival.deaths)
        if holder in self._former:
            holder = self.instance
        held.attempt = delivered + 1
        held.crashes = crashes_of(marks.crashes, marks.running, holder, self.instance)
        # Only a copy in the hold queue tells who comes after us that it was running.
        held.is_running = marks.running and held.sub.feed.is_hold
        is_suspect = marks.suspect or marks.running or (held.redelivered and not returned and holder is None)
        held.is_suspect = self.is_node and (is_suspect or held.crashes > 0)
        is_unexplained = (held.redelivered or arrival.delivery_count > 0) and not returned
        held.history = history_after(marks, holder is not None, max(1, arrival.delivery_count) * is_unexplained)
        held.redelivered = delivered > 0
        fate = fate_of(
            is_done=came_back and self.table.was_done(held.trace),
            left_s=0.0 if message.eta_at is None else message.eta_at - wall,
            was_delayed=was_delayed,
            crashes=held.crashes,
            is_suspect=is_suspect,
        )
        is_claimed = fate in (Fate.GIVE, Fate.SECURE, Fate.ALONE) or (marks.follows and fate is not Fate.DROP)
        if self.must_claim and is_claimed and self._may_be_double(held, holder):
            held.unsure = True
        if self.is_node and holder is not None and held.crashes > marks.crashes:
            held.holder = holder
        if self.is_node and (held.is_fetched or arrival.delivery_count >= WORN) and not held.sub.feed.is_hold:
            self.exposed.append((held, held.lane))
        self._go(fate, held)

    def _may_be_double(self, held: Held, holder: str | None) -> bool:
        marks = held.marks
        return held.redelivered or holder is not None or bool(marks.copy) or marks.follows

    def _go(self, fate: Fate, held: Held) -> None:
        if fate is Fate.DROP:
            self.drop(held)
        elif fate is Fate.KEEP:
            self.keep(held)
        elif fate is Fate.DELAY or held.unsure or held.holder:
            self.to_do.append((fate, held))
        elif fate is Fate.ALONE and self.is_node:
            self.alone.append(held)
            self.next_alone()
        else:
            _put(held)

    def is_single(self, fate: Fate, held: Held, yes: bool) -> None:
        """The account says whether this is the copy that counts; another one is dropped."""
        if self.table.held.get(held.key) is not held:
            return
        held.unsure = False
        if yes:
            self._go(fate, held)
        else:
            self.drop(held)

    def is_dead(self, held: Held, yes: bool) -> None:
        """Its former holder died, and that counts; or it only lost its connection."""
        if self.table.held.get(held.key) is not held:
            return
        held.holder = ""
        if not yes:
            held.crashes = held.marks.crashes
        self._go(Fate.ALONE if held.crashes else Fate.GIVE, held)

    def drop(self, held: Held) -> None:
        """Acknowledge it, and no more."""
        self.table.remove(held)
        self.done.append((held.lane, held.tag))

    def next_alone(self) -> None:
        """Let the next one run with which somebody died, if no other does."""
        held_now = self.table.held
        if self._is_alone is not None and held_now.get(self._is_alone.key) is self._is_alone:
            return
        self._is_alone = None
        while self.alone and self._is_alone is None:
            held = self.alone.popleft()
            if held_now.get(held.key) is held:
                self._is_alone = held
                held.sub.feed.ready.appendleft(held)

    def keep(self, held: Held) -> None:
        """It waits here until it is due."""
        assert held.message.eta_at is not None
        heappush(self._early, (held.message.eta_at, held.key))

    def due(self, wall: float) -> None:
        """Whatever has become due goes on."""
        early, held_now = self._early, self.table.held
        while early and early[0][0] <= wall:
            held = held_now.get(heappop(early)[1])
            if held is not None:
                self._go(Fate.ALONE if held.crashes else Fate.GIVE, held)

    @property
    def next_due_at(self) -> float | None:
        """When something that waits here becomes due; wall clock."""
        while self._early and self._early[0][1] not in self.table.held:
            heappop(self._early)
        return self._early[0][0] if self._early else None

    # ---------------------------------------------------------------- relays, and ends

    def _has_moved(
        self, arrival: AmqpArrival, lane: Lane, delivery_tag: int, sub: Subscription, header: bytes, now: float
    ) -> bool:
        """Whether this is a copy that we have sent to our hold queue: from now on it is what is held. One of what is settled
        is dropped."""
        marks, table = arrival.marks, self.table
        if marks.copy in table.orphans:
            table.orphans.discard(marks.copy)
            self.done.append((lane, delivery_tag))
            return True
        key = table.copies.pop(marks.copy, None)
        if key is None:
            return False
        held = table.held.pop(key)
        if marks.copy not in table.unconfirmed:
            self.done.append((held.lane, held.tag))
        else:
            table.unconfirmed[marks.copy] = (held.lane, held.tag)
        held.sub.out -= 1
        held.sub.feed.out -= 1
        sub.out += 1
        sub.feed.out += 1
        held.lane, held.tag, held.sub = lane, delivery_tag, sub
        held.marks, held.header, held.copy, held.came_at = marks, header, "", now
        held.is_running = marks.running and sub.feed.is_hold
        table.held[key] = held
        return True

    def _told(self, lane: Lane, event: object) -> None:
        if isinstance(event, Ended):
            self.fault = event.fault
            self.table.end(lane)
        elif isinstance(event, Method) and (event.class_id, event.method_id) in (BASIC_CANCEL, BASIC_CONSUME_OK):
            # One that cannot be read names nobody.
            with suppress(ProtocolError):
                said = read_method(event)
                sub = lane.subs.get(said.tag) if isinstance(said, (CancelledByServer, ConsumeOk)) else None
                if sub is not None and isinstance(said, ConsumeOk):
                    sub.is_confirmed = True
                elif sub is not None and sub.feed.sub is sub:
                    sub.feed.sub = None
                    sub.feed.was_cancelled = True
        # What else answers a wish of ours needs no look.


def _put(held: Held) -> None:
    """Ready, at its place: what was asked about may have been overtaken meanwhile, and what was fetched goes first."""
    ready = held.sub.feed.ready
    if held.is_fetched:
        ready.insert(sum(1 for _ in takewhile(lambda other: other.turn < held.turn, ready)), held)
        return
    at = len(ready)
    while at and ready[at - 1].lane is held.lane and ready[at - 1].tag > held.tag:
        at -= 1
    ready.insert(at, held)
