"""Queues on RabbitMQ: what the broker is made of, put together.

There are two ways to take. Who asks now and then looks into the queues (`amqp_look`). A node says once that it listens, and
from then on the server pushes to it (`amqp_intake`), and a thread of its own minds what it holds (`amqp_minder`).
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.model.entities import Entities
from celeriac.model.errors import BrokerUnavailable
from celeriac.model.message import Delivery, Message, Receipt, Settled, Settlement, Waiting
from celeriac.model.shield import shielded
from celeriac.stores.amqp_address import AmqpAddress
from celeriac.stores.amqp_admin import Admin
from celeriac.stores.amqp_copies import Copies
from celeriac.stores.amqp_dead import DeadQueues
from celeriac.stores.amqp_doubles import Doubles
from celeriac.stores.amqp_dues import Dues
from celeriac.stores.amqp_fronts import Fronts
from celeriac.stores.amqp_held import Held, Table
from celeriac.stores.amqp_holds import Holds
from celeriac.stores.amqp_intake import Intake
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_look import Looker
from celeriac.stores.amqp_node import NodeSide
from celeriac.stores.amqp_publisher import AmqpPublisher
from celeriac.stores.amqp_relay import Relay
from celeriac.stores.amqp_settle import Settler
from celeriac.stores.amqp_sort import Sorter
from celeriac.stores.amqp_state import AmqpState, StateStore
from celeriac.stores.amqp_topology import Topology
from celeriac.stores.faults import StoreFault

_RELAY_S = 20.0
"""Far below every server's consumer_timeout."""
_RUNNING_S = 5.0
"""What runs for so long is told to the server; shorter ones would cost it more than they are worth."""
_HOLD_TTL_S = 4.0
_COPY_S = 0.5
"""So long a settlement waits for a copy of what it settles, which may come when a publish is held up."""
_SEEN_S = 2.0
"""So long a server may take to see the last acknowledgements. A worker that takes much longer to end is killed."""
_LOOK_S = 1.0
_DAY_S = 86400.0


class AmqpQueues:
    """One opened broker. Any thread."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.address = address = AmqpAddress.parse(url, options)
        self.options = options = AmqpAddress.told(url, options)
        self.kind = str(options.get("queue_type") or "classic")
        """Of queues that nobody declared."""
        self.max_priority = int(options.get("queue_max_priority") or 0)
        entities = options.get("entities") or Entities(missing_kind=self.kind, max_priority=self.max_priority or None)
        self.store_id = address.store_id
        self.dead_keep_s = float(options.get("dead_expires_s") or 30 * _DAY_S)
        self.work = AmqpLink(address, "celeriac")
        self.send = AmqpLink(address, "celeriac")
        # A program that only sends has one connection: that by which it was seen that there is a server.
        self.send.spare = self.work
        self.publisher = AmqpPublisher(self.send)
        self.topology = Topology(self.work, entities)
        self.sending = Topology(self.send, entities)
        kv = options.get("state")
        self._store = None if kv is None else StateStore(kv, self._place)
        self.state = AmqpState(self._store)
        self._dead = DeadQueues(self.send, self.sending)
        self._dues = Dues()
        self.admin = Admin(self)
        self._known: dict[str, None] = {}
        self._is_open = False
        self._looked_at = 0.0
        self._begin()

    def _begin(self) -> None:
        """As if nothing had ever been taken."""
        self._doubles = doubles = Doubles(self._store)
        self._table = table = Table()
        self._sorter = sorter = Sorter(table, secrets.token_hex(6))
        sorter.must_claim = self._store is not None
        self._copies = copies = Copies(self.publisher, self.sending, doubles, self._dead, self.dead_keep_s)
        self._settler = Settler(table, sorter, copies)
        self._intake = Intake(self.work, table, sorter, self.topology)
        self._looker = Looker(self.work, table, sorter, self.topology)
        ttl_s = float(self.options.get("amqp_hold_ttl_s") or _HOLD_TTL_S)
        fronts = Fronts(sorter, self._intake)
        holds = Holds(self.work, sorter, fronts, ttl_s)
        self._relay = Relay(self.work, table, sorter, copies, self._settler, doubles, holds)
        self._node = node = NodeSide(self.send, sorter, self._intake, fronts, self._relay, self._settler, self.state)
        node.relay_s = float(self.options.get("amqp_relay_s") or _RELAY_S)
        node.running_s = float(self.options.get("amqp_relay_running_s", _RUNNING_S))
        self._looker.carry_out = self._carry_out
        self._settler.await_copies, self._settler.call_minder = self._await_copies, node.call_minder
        self._pid = os.getpid()

    def _place(self) -> str:
        self.work.open()
        return f"{self.work.server.get('cluster_name', '')}/{self.address.vhost}"

    # ---------------------------------------------------------------- life

    def open(self) -> None:
        """Connect. Raises StoreUnavailable, StoreMisconfigured. Idempotent."""
        if self._is_open:
            return
        self.work.open()
        if self._pid != os.getpid():
            self._begin()
        self._is_open = True

    def close(self) -> None:
        """Give back what nobody has looked at, and close everything; the server gives the rest to others. What was settled is
        known to it by then, if it answers in time. Idempotent."""
        if not self._is_open:
            return
        self._is_open = False
        self._node.stop()
        if self.work.is_open:
            # First what must not run again, and then what is better not marked as delivered.
            with suppress(*StoreFault):
                self._relay.await_moved(_SEEN_S)
            with suppress(*StoreFault):
                self._intake.finish()
                self.settled(_SEEN_S)
            with suppress(*StoreFault):
                self._settler.hand_back(self._intake.take_surplus())
                self._settler.hand_back(self._relay.unwanted())
                self._intake.finish()
                self.settled(_SEEN_S)
            with suppress(*StoreFault):
                self._relay.leave()
        self.work.close()
        self.send.close()
        self.state.close()
        with self._table.lock:
            self._intake.absorb()
            self._relay.holds.absorb()
            for lane in self._looker.lanes:
                self._sorter.absorb(lane)
        self._begin()

    def _check_open(self) -> None:
        if not self._is_open:
            raise BrokerUnavailable("the RabbitMQ broker is closed; call open() first")

    # ---------------------------------------------------------------- Broker

    @shielded
    def publish(self, messages: Sequence[Message], parent: Receipt | None = None) -> None:
        """Return when the server has all of them. With `parent` they follow from that delivery, and are not published if it
        is no longer held. Raises StoreUnavailable, BrokerRejected."""
        self._check_open()
        if not messages:
            return
        if parent is None:
            self._copies.publish(messages)
        else:
            with self._table.lock:
                held = self._table.find(parent)
            if held is None:
                return
            self._copies.publish(messages, self._copies.follow_up_marks(held, messages))
        for message in messages:
            if message.queue not in self._known:
                self._known[message.queue] = None
            if message.eta_at is not None and not message.exchange:
                self._dues.add(message.queue, message.eta_at)
                if self._node.is_listening and message.queue in self._node.queues:
                    self.work.ring()

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Up to `limit` deliveries; as soon as there is one, or empty after about `wait_s`."""
        self._check_open()
        if not queues or limit <= 0:
            return ()
        deadline = time.monotonic() + wait_s
        node = self._node
        if node.queues and set(queues) <= set(node.queues):
            held = node.take(queues, limit, deadline, lambda: not self._is_open)
        else:
            held = self._take_looking(queues, limit, deadline)
        return self._deliveries(held) if held else ()

    def _deliveries(self, held: Sequence[Held]) -> list[Delivery]:
        cancelled: frozenset[str] = frozenset()
        if self.state.keeps:
            try:
                cancelled = self.state.cancelled([one.message.id for one in held])
            except BaseException:
                with self._table.lock:
                    for one in reversed(held):
                        one.is_given = False
                        one.sub.feed.ready.appendleft(one)
                raise
        return [
            Delivery(
                one.message,
                Receipt(one.key, one.attempt),
                one.crashes,
                one.redelivered,
                bool(cancelled) and one.message.id in cancelled,
                one.is_suspect,
                one.history,
            )
            for one in held
        ]

    def _take_looking(self, queues: Sequence[str], limit: int, deadline: float) -> list[Held]:
        for queue in queues:
            self._known.setdefault(queue)
        while True:
            asked = queues
            if self.state.keeps:
                paused = self.state.paused(queues)
                asked = [queue for queue in queues if queue not in paused]
            held = self._looker.look(asked, limit) if asked else []
            self._carry_out()
            left_s = deadline - time.monotonic()
            if held or left_s <= 0 or not self._is_open:
                return held
            if not asked:
                time.sleep(min(left_s, 0.05))
                continue
            until = deadline if not self.state.keeps else min(deadline, time.monotonic() + _LOOK_S)
            held = self._looker.wait(asked, limit, until, lambda: not self._is_open)
            self._carry_out()
            if held:
                if not self._node.queues:
                    self._settler.hand_back(self._looker.surplus(asked))
                return held

    def _carry_out(self) -> None:
        """Where no minder does it: what waits for the server."""
        if self._sorter.to_do and not self._node.has_minder:
            self._relay.work()
        self._intake.finish()

    def _await_copies(self, held: Sequence[Held]) -> None:
        attended, self.work.attended = self.work.attended, False
        try:
            with suppress(*StoreFault):
                self._relay.await_copies(held, _COPY_S)
                self._intake.finish()
        finally:
            self.work.attended = attended

    def settle(self, settlements: Sequence[Settlement]) -> Settled:
        """Carry out verdicts."""
        self._check_open()
        if not settlements:
            return Settled()
        self._absorb_ends()
        return self._settler.settle(settlements)

    def _absorb_ends(self) -> None:
        """See what has ended with its channel before anybody asks what is held."""
        with self._table.lock:
            for lane in self._looker.lanes:
                if lane.incoming and not lane.channel.is_open:
                    self._sorter.absorb(lane)
            if not all(lane.channel.is_open for lane in self._intake.lanes):
                self._intake.absorb()
            if self._relay.holds.lane is not None and not self._relay.holds.lane.channel.is_open:
                self._relay.holds.absorb()

    def extend(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Those that are no longer held; the connection holds the others."""
        self._check_open()
        self._absorb_ends()
        with self._table.lock:
            return [receipt for receipt in receipts if self._table.find(receipt) is None]

    stale = extend

    def held(self, queue: str | None = None) -> Sequence[Waiting]:
        """What this object has given out and is not settled, as tools show it."""
        with self._table.lock:
            return [
                Waiting(one.message, "claimed", None, one.attempt, one.crashes)
                for one in self._table.held.values()
                if one.is_given and queue in (None, one.message.queue)
            ]

    def known_queues(self) -> Iterable[str]:
        """Queues that this object has published to or taken from, and those that are declared."""
        return [*self._known, *(name for name in self._node.queues if name not in self._known)]

    def settled(self, timeout_s: float | None = None) -> None:
        """Return when the server has seen every acknowledgement. Raises StoreFault."""
        lanes = [
            *self._intake.lanes,
            *self._looker.lanes,
            *([self._relay.holds.lane] if self._relay.holds.lane is not None else []),
        ]
        for lane in lanes:
            if not lane.is_over and lane.channel.is_open:
                lane.sync(timeout_s)

    # ---------------------------------------------------------------- Pollable, Running

    def listen(self, queues: Sequence[str]) -> int | None:
        """From now on the server pushes; the descriptor of the connection. No queues: stop for a moment."""
        self._check_open()
        return self._node.listen(queues)

    def heard(self) -> bool:
        """Read what came; `take` gives it."""
        return self._node.heard()

    def note_running(self, keys: Sequence[int]) -> None:
        """These messages are being run."""
        self._check_open()
        self._node.note_running(keys)

    def secure(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """These suspects are about to run; those that are no longer held."""
        self._absorb_ends()
        with self._table.lock:
            suspects = [held for held in map(self._table.find, receipts) if held is not None]
        self._node.secure(suspects)
        return self.stale(receipts)

    def flush(self) -> None:
        """As `settled`, on the node's thread and without raising."""
        attended, self.work.attended = self.work.attended, False
        try:
            with suppress(*StoreFault):
                self.settled()
        finally:
            self.work.attended = attended
        # Deliveries may have been read while waiting.
        self.work.ring()

    def changed(self) -> bool:
        """Whether it is time to look, though nothing rang."""
        if self._node.is_listening:
            return self._intake.is_waiting or self._intake.is_short(self._node.queues)
        now = time.monotonic()
        if now - self._looked_at < _LOOK_S:
            return False
        self._looked_at = now
        return True

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """When the next delayed message that is known here becomes due."""
        here, there = self._sorter.next_due_at, self._dues.next_of(queues)
        if here is None or there is None:
            return there if here is None else here
        return min(here, there)

    def ring(self, queue: str) -> None:
        """Have whoever waits here look."""
        self._check_open()
        self.call_waiters()

    def call_waiters(self) -> None:
        """Have everybody who waits here look."""
        self.work.ring()
        self._node.call_minder()
