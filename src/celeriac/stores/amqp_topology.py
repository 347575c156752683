"""What must be there before a message can be published or taken, and where a message goes."""

from __future__ import annotations

import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from celeriac.model.entities import Entities, Exchange
from celeriac.model.errors import CeleriacWarning
from celeriac.model.message import Message
from celeriac.stores import amqp_delays
from celeriac.stores.amqp_declare import Declarer, KnownQueue
from celeriac.stores.amqp_errors import ChannelRefused
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_steps import exchange_steps, names_of, queue_steps
from celeriac.stores.faults import StoreMisconfigured

__all__ = ["KnownQueue", "Route", "Topology"]

_DELAY_S_MIN = 1.0
"""A shorter delay is left to the worker: the server counts whole seconds."""
_BOUND_S = 60.0
"""Whoever deletes a queue and makes it anew takes its binding to the delays away. No send fails by that, so it is made again
now and then. Quorum queues, which delays are by default, keep what finds no way until then."""


class Route(NamedTuple):
    """Where a message is published."""

    exchange: str
    routing_key: str
    queue: KnownQueue | None = None
    """The queue it is meant for, if it is one."""


class _Memory:
    """What is there, as far as one connection knows."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.routes: dict[str, Route] = {}
        """By the name that messages have: straight to the queue."""
        self.delayed: dict[str, float] = {}
        """Names of queues that delayed messages find, and until when (monotonic) that is believed."""
        self.consumed: set[str] = set()
        self.exchanges: set[str] = set()
        self.has_delays = False


class Topology:
    """Declares each thing once per connection, before its first use. Safe in threads.

    What exists with other arguments is used as it is. Raises StoreUnavailable; StoreRejected and StoreMisconfigured for
    what is not there and is not ours to make.
    """

    def __init__(self, link: AmqpLink, entities: Entities | Callable[[], Entities]) -> None:
        """`entities`, or what gives those of the present settings."""
        self._given = entities
        self._link = link
        self._warned: set[str] = set()
        self._fresh()
        _topologies.add(self)

    def _fresh(self) -> None:
        """As if nothing had been declared."""
        self._declarer = Declarer(self._link)
        self._lock = threading.Lock()
        """One declares at a time. What is known already is read without it."""
        self._memory = _Memory(-1)

    @property
    def entities(self) -> Entities:
        """The queues and exchanges of the app."""
        given = self._given
        return given if isinstance(given, Entities) else given()

    # publishing

    def routes(self, messages: Sequence[Message], now: float) -> list[Route]:
        """Where each of these goes, once everything it needs is there. One with an ETA waits in the server."""
        ready = self._now().routes
        missing = {m.queue for m in messages if not m.exchange and m.queue not in ready}
        if missing:
            ready = self._ready(sorted(missing)).routes
        found: list[Route] = []
        for message in messages:
            # What goes to an exchange is delayed by its worker, for each queue that got it.
            route = self._to_exchange(message) if message.exchange else ready[message.queue]
            queue = route.queue
            if queue is not None:
                if message.eta_at is not None and message.eta_at - now >= _DELAY_S_MIN:
                    route = self.delay_route(queue.name, message.eta_at - now)
                if message.priority and not queue.max_priority:
                    self._warn_of_priority(queue)
            found.append(route)
        return found

    def ready_to_publish(self, queues: Sequence[str]) -> None:
        """Declare these queues, by name or alias."""
        ready = self._now().routes
        missing = [name for name in queues if name not in ready]
        if missing:
            self._ready(missing)

    def delay_route(self, queue: str, delay_s: float) -> Route:
        """Where a message is published that is to reach this queue in so many seconds, fractions dropped."""
        memory = self._now()
        route = memory.routes.get(queue) or self._ready([queue]).routes[queue]
        known = route.queue
        assert known is not None, queue
        if time.monotonic() >= self._now().delayed.get(known.name, 0.0):
            with self._lock:
                self._let_delayed_in(known)
        return Route(amqp_delays.entry_of(delay_s), amqp_delays.delay_key(known.name, delay_s), known)

    # consuming

    def ready_to_consume(self, queue: str) -> KnownQueue:
        """Declare this queue, by name or alias, with all its bindings; what it is like."""
        known = self._ready([queue]).routes[queue].queue
        assert known is not None, queue
        if known.kind == "quorum" and known.name not in self._now().consumed:
            # Celery's clients delay for quorum queues on topic exchanges, and rely on workers to declare what it takes.
            shared = amqp_delays.shared_steps(self.entities.queue(queue))
            if shared:
                with self._lock:
                    self._let_delayed_in(known)
                    self._declarer.do(shared)
                    self._memory.consumed.add(known.name)
        return known

    def bind(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Bind this queue to the exchange, too, and make both if they are not there."""
        entity = self.entities.bind(queue, exchange, routing_key)
        with self._lock:
            self._declarer.do(queue_steps(entity))
            self._now().routes.pop(queue, None)

    def known(self, queue: str) -> KnownQueue | None:
        """What this connection knows of the queue; nothing is asked."""
        route = self._now().routes.get(queue)
        return None if route is None else route.queue

    def forget(self, queues: Iterable[str] | None = None) -> None:
        """Declare these (None: all) anew at their next use: somebody has deleted something."""
        with self._lock:
            memory = self._memory
            if queues is None:
                self._memory = _Memory(-1)
                return
            for name in queues:
                memory.routes.pop(name, None)
            memory.delayed.clear()
            memory.consumed.clear()
            memory.exchanges.clear()
            memory.has_delays = False

    # inside

    def _now(self) -> _Memory:
        """What the present connection knows; of an earlier one nothing counts, for the server may be another."""
        memory = self._memory
        return memory if memory.epoch == self._link.epoch else _Memory(-1)

    def _ready(self, queues: Sequence[str]) -> _Memory:
        """What is known once these queues are there."""
        with self._lock:
            memory = self._now()
            entities = {e.name: e for e in map(self.entities.queue, queues) if e.name not in memory.routes}
            if entities:
                found = self._declarer.queues(list(entities.values()))
                memory = self._kept()
                for known in found:
                    route = Route("", known.name, known)
                    memory.routes[known.name] = route
                    alias = entities[known.name].alias
                    if alias:
                        memory.routes[alias] = route
            for name in queues:
                # By an alias that a later queue has taken over, or that came since.
                memory.routes.setdefault(name, memory.routes[self.entities.queue(name).name])
            return memory

    def _kept(self) -> _Memory:
        """Where to note what was just declared: the memory of the connection that did it."""
        memory = self._now()
        if memory is not self._memory:
            memory = self._memory = _Memory(self._link.epoch)
        return memory

    def _let_delayed_in(self, known: KnownQueue) -> None:
        if not self._now().has_delays:
            self._declare_delays()
            self._kept().has_delays = True
        self._declarer.do(amqp_delays.own_steps(known.name))
        self._kept().delayed[known.name] = time.monotonic() + _BOUND_S

    def _declare_delays(self) -> None:
        """All levels in one write; if some exist with queues of another type, they stay what they are."""
        steps = amqp_delays.delay_steps(self.entities.delay_kind)
        are_new = self.entities.delay_kind == "quorum" and self._declarer.lacks(names_of(steps)[-1])
        try:
            self._declarer.do(steps)
        except (ChannelRefused, StoreMisconfigured):
            self._declarer.each(steps)
        if are_new:
            self._declarer.flush()

    def _to_exchange(self, message: Message) -> Route:
        if message.exchange not in self._now().exchanges:
            entity = self.entities.exchange(message.exchange)
            with self._lock:
                if entity is not None:
                    self._declarer.each(exchange_steps(entity))
                self._kept().exchanges.add(message.exchange)
        return Route(message.exchange, message.routing_key)

    def _warn_of_priority(self, queue: KnownQueue) -> None:
        if queue.name in self._warned:
            return
        self._warned.add(queue.name)
        warnings.warn(
            f"queue {queue.name!r} keeps no priorities, so the priority of a message changes nothing there: declare it "
            "with x-max-priority (setting task_queue_max_priority, or Queue(max_priority=10)); one that exists without "
            "must be deleted first",
            CeleriacWarning,
            stacklevel=2,
        )


_topologies: weakref.WeakSet[Topology] = weakref.WeakSet()


def _after_fork() -> None:
    """A thread of the parent may be declaring at this moment; here nobody is."""
    for each in list(_topologies):
        each._fresh()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - of this file


os.register_at_fork(after_in_child=_after_fork)
