"""Routing of messages, and lazy declaration of the queues and exchanges needed to publish or consume them.

The *entities* are the queues and exchanges that the app defines. A `KnownQueue` has the properties that a queue really
has on the server, which may differ.

There is one delay queue for each power of two seconds, called a *delay level* (`delays.py`). The levels are declared in
groups, called *tiers*, when a delay first needs them. A task queue is *bound to the delays* once it has the bindings,
and the due queue, through which due messages reach it. Celery's clients use a separate set of delay queues, which
workers declare for them (`celery_delays.py`).
"""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from celeriac._core.model.errors import CeleriacWarning
from celeriac._core.model.message import Message
from celeriac._core.model.ports import Topology
from celeriac._core.model.stores.entities import Entities, Exchange, Queue
from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.amqp import catalog, celery_delays, delays
from celeriac.adapters.amqp.client.declaring import DeclarationLock
from celeriac.adapters.amqp.client.errors import ChannelRefused, is_not_permitted, is_queue_limit
from celeriac.adapters.amqp.client.publisher import Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.declare import (
    REFUSED_S,
    Declaration,
    Declarer,
    KnownQueue,
    exchange_declarations,
    queue_declarations,
    queue_names,
)
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable

log = logging.getLogger("celeriac.amqp")

_REFUSED = "RabbitMQ refuses the queues and exchanges celery_delayed_*"
_NO_DELAYS = f"delayed tasks of queue %s wait in a worker instead of on the server, because {_REFUSED}: %s"
_SLOW_DELAYS = "delayed tasks go directly to their queues for a minute, and workers move them to the delay queues: %s"
_SLOW_S = 60.0
"""How long sends do without the delay queues after their declaration has timed out."""
_SPARE_QUEUES = 10
"""The room that the delay queues must leave under a limit on queues, for replies, hold queues and dead letters."""
_NO_ROOM_S = 3600.0
"""How long a lack of room is remembered. Each check uses up the remaining room for a moment."""
_DELAY_S_MIN = 1.0
"""Shorter delays are left to the worker, because the server counts whole seconds."""
_BOUND_S = 60.0
"""How often a queue's binding to the delay exchange is renewed. Recreating a queue removes the binding without making
any publish fail. Until the renewal, the server parks the queue's due messages, as it does those of a deleted queue.
"""


class DelaysRefused(StoreRejected):
    """The delay queues are forbidden, or there is no room for them. The task has to wait in a worker."""


class Route(NamedTuple):
    """The exchange and routing key to which a message is published."""

    exchange: str
    routing_key: str
    queue: KnownQueue | None = None
    """The destination queue, if the message is addressed to one."""
    delay_s: float = 0.0
    """If not 0, how long the message waits in the delay queues on its way to the queue `routing_key`."""

    def address(self, properties: bytes, body: bytes) -> Outgoing:
        """Return an encoded message that takes this route."""
        if self.delay_s:
            return delays.delayed(self.routing_key, self.delay_s, properties, body)
        return Outgoing(self.exchange, self.routing_key, properties, body)


class _DeclarationCache:
    """The declarations that were made on one connection."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        """The connection's epoch, which grows with each reconnect. No connection has -1, so such a cache is void."""
        self.routes: dict[str, Route] = {}
        """Direct routes by the queue name or alias that messages use."""
        self.delayed: dict[str, float] = {}
        """Queues bound to the delay exchange, with the monotonic time until which the binding is trusted."""
        self.consumed: set[str] = set()
        """Consumed queues that have got the bindings which Celery's clients need for delays."""
        self.exchanges: set[str] = set()
        self.receivers: dict[tuple[str, str], KnownQueue | None] = {}
        """The results of `AmqpTopology._declare_receivers`, by its arguments."""
        self.delay_levels = 0
        """How many levels of the delay queues are declared, from the lowest."""
        self.has_celery_delays = False


class AmqpTopology(Topology):
    """A router that declares each entity once per connection, before its first use. Thread-safe.

    An entity that exists with other arguments is used as it is. Methods raise StoreUnavailable, and StoreRejected or
    StoreMisconfigured for a missing entity that may not be created.
    """

    def __init__(self, connection: SharedAmqpConnection, entities: Entities | Callable[[], Entities]) -> None:
        """Create a topology. `entities` may be a callable that returns those of the current settings."""
        self._given = entities
        self._connection = connection
        self._warned: set[str] = set()
        self._undelayed_until: dict[tuple[str, str], float] = {}
        """Per task queue and group of delay queues that was refused, the monotonic time of the next attempt."""
        self._slow_until = 0.0
        """The monotonic time until which no send waits for the declaration of the delay queues."""
        self._reset_state()
        _topologies.add(self)

    def _reset_state(self) -> None:
        """Forget all declarations."""
        self._declarer = Declarer(self._connection)
        self._lock = DeclarationLock(self._connection)
        """Serializes declarations. The cache is read without it."""
        self._cache = _DeclarationCache(-1)

    @property
    def entities(self) -> Entities:
        """The queues and exchanges of the app."""
        given = self._given
        return given if isinstance(given, Entities) else given()

    # publishing

    def routes(self, messages: Sequence[Message], now: float, *, must_delay: bool = False) -> list[Route]:
        """Return each message's route, declaring whatever it needs.

        Messages with an ETA go through the delay queues. If the server refuses these, or is slow to create
        them, they go directly to their queue, where a worker delays them. With `must_delay`, `DelaysRefused` or
        StoreUnavailable is raised instead.
        """
        ready = self._current_cache().routes
        missing = {m.queue for m in messages if not m.exchange and m.queue not in ready}
        if missing:
            ready = self._declare_queues(sorted(missing)).routes

        found: list[Route] = []
        for message in messages:
            # A message addressed to an exchange is delayed by the worker of each queue that receives it.
            route = self._to_exchange(message) if message.exchange else ready[message.queue]
            queue = route.queue
            if queue is not None:
                delay_s = 0.0 if message.eta_at is None or message.exchange else message.eta_at - now
                if delay_s >= _DELAY_S_MIN and (must_delay or self._try_binding_to_delays(queue, delay_s)):
                    route = self.delay_route(queue.name, delay_s)
                has_priority = message.priority and message.priority != "normal"
                if has_priority and not queue.max_priority:
                    self._warn_of_priority(queue)
            found.append(route)
        return found

    def declare_for_publishing(self, queues: Sequence[str]) -> None:
        """Declare these queues, by name or alias."""
        ready = self._current_cache().routes
        missing = [name for name in queues if name not in ready]
        if missing:
            self._declare_queues(missing)

    def delay_route(self, queue: str, delay_s: float) -> Route:
        """Return the route that delivers a message to `queue` after the whole seconds of `delay_s`."""
        cache = self._current_cache()
        route = cache.routes.get(queue) or self._declare_queues([queue]).routes[queue]
        known = route.queue
        assert known is not None, queue
        if not self._is_bound_to_delays(known, delay_s):
            self._lock.run(self._bind_to_delays, known, delay_s)
        return Route("", known.name, known, delay_s)

    def would_delay(self, message: Message) -> bool:
        """Return whether a message that was just published waits in the delay queues, without contacting the server."""
        known = self.known(message.queue)
        if known is None or message.exchange or message.eta_at is None:
            return False
        delay_s = message.eta_at - time.time()
        return delay_s >= _DELAY_S_MIN and self._is_bound_to_delays(known, delay_s)

    # consuming

    def declare_for_consuming(self, queue: str) -> KnownQueue:
        """Declare a queue, by name or alias, with all its bindings, and return its actual properties."""
        known = self._declare_queues([queue]).routes[queue].queue
        assert known is not None, queue
        if known.kind == "quorum" and known.name not in self._current_cache().consumed:
            # Celery's clients delay messages for quorum queues on topic exchanges, and rely on workers for the
            # bindings.
            shared = celery_delays.celery_bindings(self.entities.queue(queue))
            if shared:
                self._lock.run(self._bind_for_celery, known, shared)
        return known

    def _bind_for_celery(self, known: KnownQueue, bindings: Sequence[Declaration]) -> None:
        # The queue is usable without delays.
        with suppress(DelaysRefused), self._remembering_refusal(known, celery_delays.QUEUES[0]):
            if not self._current_cache().has_celery_delays:
                kind = self.entities.delay_kind
                self._declare_delay_queues(celery_delays.level_declarations(kind), kind)
                self._writable_cache().has_celery_delays = True
            self._declarer.declare_all([*bindings, *celery_delays.queue_bindings(known.name)])
            self._cache.consumed.add(known.name)

    def check_queue(self, queue: str) -> None:
        """Declare a queue and its bindings, so that published messages reach it. Raises StoreRejected."""
        try:
            self.declare_for_consuming(queue)
        except StoreMisconfigured as exc:
            raise StoreRejected(str(exc)) from exc

    def queue_declaration(self, queue: str) -> Queue:
        """Return the queue definition that is declared for this name."""
        return self.entities.queue(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Add a binding from `exchange` to `queue`, declaring both if necessary."""
        entity = self.entities.bind(queue, exchange, routing_key)

        def bind() -> None:
            self._declarer.declare_all(queue_declarations(entity))
            self._current_cache().routes.pop(queue, None)

        self._lock.run(bind)

    def known(self, queue: str) -> KnownQueue | None:
        """Return the cached properties of a queue, or None, without contacting the server."""
        route = self._current_cache().routes.get(queue)
        return None if route is None else route.queue

    def forget(self, queues: Iterable[str] | None = None) -> None:
        """Redeclare these queues (None: all) at their next use, because something was deleted on the server."""

        def clear() -> None:
            cache = self._cache
            if queues is None:
                self._cache = _DeclarationCache(-1)
                return
            for name in queues:
                cache.routes.pop(name, None)

            cache.delayed.clear()
            cache.consumed.clear()
            cache.exchanges.clear()
            cache.receivers.clear()
            cache.delay_levels = 0
            cache.has_celery_delays = False

        self._lock.run(clear)

    # internals

    def _current_cache(self) -> _DeclarationCache:
        """Return the current connection's cache. An earlier one is void, since the server may have changed.

        In place of a void cache, this returns an empty one that is not kept. Use `_writable_cache` to record something.
        """
        cache = self._cache
        return cache if cache.epoch == self._connection.epoch else _DeclarationCache(-1)

    def _declare_queues(self, queues: Sequence[str]) -> _DeclarationCache:
        """Declare any of `queues` that are not cached, and return the cache."""

        def declare() -> _DeclarationCache:
            cache = self._current_cache()
            entities = {e.name: e for e in map(self.entities.queue, queues) if e.name not in cache.routes}
            if entities:
                found = self._declarer.declare_queues(list(entities.values()))
                cache = self._writable_cache()
                for known in found:
                    route = Route("", known.name, known)
                    cache.routes[known.name] = route
                    alias = entities[known.name].alias
                    if alias:
                        cache.routes[alias] = route

            for name in queues:
                # Covers an alias that was added later, or taken over by another queue.
                cache.routes.setdefault(name, cache.routes[self.entities.queue(name).name])
            return cache

        return self._lock.run(declare)

    def _writable_cache(self) -> _DeclarationCache:
        """Return the cache in which to record a declaration: that of the connection which just made it."""
        cache = self._current_cache()
        if cache is not self._cache:
            cache = _DeclarationCache(self._connection.epoch)
            self._cache = cache
        return cache

    def _is_bound_to_delays(self, known: KnownQueue, delay_s: float) -> bool:
        cache = self._current_cache()
        has_levels = delays.first_level(delay_s) < cache.delay_levels
        return has_levels and time.monotonic() < cache.delayed.get(known.name, 0.0)

    def _try_binding_to_delays(self, known: KnownQueue, delay_s: float) -> bool:
        """Bind a queue to the delay queues if necessary, and return whether that succeeded within one timeout.

        A busy server, or a cluster with a silent server, needs much longer to create quorum queues. The server goes on
        creating them after the timeout, and sends do without them for `_SLOW_S`.
        """
        if self._is_bound_to_delays(known, delay_s):
            return True
        if time.monotonic() < self._slow_until:
            return False

        try:
            self._lock.run_briefly(self._bind_to_delays, known, delay_s)
        except DelaysRefused:
            return False
        except StoreUnavailable as exc:
            if not self._connection.can_publish:
                raise
            self._slow_until = time.monotonic() + _SLOW_S
            log.info(_SLOW_DELAYS, exc, extra={"action": "amqp_slow_delays"})
            return False
        return True

    def _bind_to_delays(self, known: KnownQueue, delay_s: float) -> None:
        """Declare the delay queues that `delay_s` needs, and lead them to a queue. Raises DelaysRefused."""
        kind = self.entities.delay_kind
        for levels in delays.TIERS:
            # Declare each tier that is not declared yet and that this delay reaches.
            if self._current_cache().delay_levels <= levels.start <= delays.first_level(delay_s):
                with self._remembering_refusal(known, delays.QUEUES[levels.start]):
                    self._declare_delay_queues(delays.tier_declarations(levels, kind), kind)
                self._writable_cache().delay_levels = levels.stop
        with self._remembering_refusal(known, delays.DELIVERY):
            self._declarer.declare_all([delays.delivery_binding(known.name)])
            # A killed server may forget the last binding that it confirmed. The due queue's binding therefore comes
            # last: without it, messages still reach the task queue, through the alternate exchange.
            self._declare_delay_queues(delays.due_declarations(known), "quorum")
        self._writable_cache().delayed[known.name] = time.monotonic() + _BOUND_S

    @contextmanager
    def _remembering_refusal(self, known: KnownQueue, group: str) -> Iterator[None]:
        """Enclose a group of declarations, and raise DelaysRefused if the server lacks room or denies permission.

        For a while after such a refusal, the error is raised at once, without running the block. The refusal is
        remembered for the task queue `known` and for `group`, which is any name that identifies the declarations.
        """
        key = (known.name, group)
        if time.monotonic() < self._undelayed_until.get(key, 0.0):
            raise DelaysRefused(_REFUSED)

        try:
            yield
        except (ChannelRefused, StoreMisconfigured) as exc:
            if not (is_not_permitted(exc) or is_queue_limit(exc)):
                raise
            if key not in self._undelayed_until:
                log.warning(_NO_DELAYS, known.name, exc, extra={"action": "amqp_no_delays", "queue": known.name})
            pause_s = _NO_ROOM_S if is_queue_limit(exc) else REFUSED_S
            self._undelayed_until[key] = time.monotonic() + pause_s
            raise DelaysRefused(_REFUSED) from None

    def _declare_delay_queues(self, declarations: Sequence[Declaration], kind: str) -> None:
        """Declare delay queues of type `kind` in one write. Existing queues of another type are used as they are."""
        queues = queue_names(declarations)
        # The queues are created in order, so the last shows whether the group is complete, and the first whether it
        # was begun.
        are_new = self._declarer.is_missing(queues[-1])
        if are_new and self._declarer.is_missing(queues[0]):
            self._declarer.check_room(len(queues) + _SPARE_QUEUES)

        try:
            self._declarer.declare_all(declarations)
        except (ChannelRefused, StoreMisconfigured) as exc:
            if is_not_permitted(exc) and are_new:
                raise
            # A user who may not declare the queues can still use existing ones, but needs the permission to write for
            # each delayed send. The last declaration is a binding, which needs that too, so it serves as the check.
            if is_not_permitted(exc):
                self._declarer.declare_all(declarations[-1:])
            self._declarer.declare_each(declarations)

        catalog.add_entry(self._declarer, queues[-1])
        if are_new and kind == "quorum":
            self._declarer.flush()

    def _to_exchange(self, message: Message) -> Route:
        if message.exchange not in self._current_cache().exchanges:
            entity = self.entities.exchange(message.exchange)

            def declare() -> None:
                if entity is not None:
                    self._declarer.declare_each(exchange_declarations(entity))
                self._writable_cache().exchanges.add(message.exchange)

            self._lock.run(declare)

        # If the call names no queue, `message.queue` holds its routing key. It therefore counts as the name of a queue
        # only if the app knows such a queue.
        named_queue = message.queue if self.entities.knows(message.queue) else ""
        target = (message.exchange, named_queue)
        receivers = self._current_cache().receivers
        try:
            known = receivers[target]
        except KeyError:
            known = self._declare_receivers(*target)
            self._lock.run(lambda: self._writable_cache().receivers.update({target: known}))
        return Route(message.exchange, message.routing_key, known)

    def _declare_receivers(self, exchange: str, queue: str) -> KnownQueue | None:
        """Declare what a message to `exchange` needs, and return `queue` if it is bound to that exchange.

        Otherwise any of the app's queues on the exchange may be meant, so all are declared. `queue` may be empty.
        """
        bound = {each.name: each for _, _, each in self.entities.bound_to(exchange)}
        if queue:
            named = self.entities.queue(queue)
            self._declare_receiver(named)
            if named.name in bound:
                return self.known(named.name)
        for each in bound.values():
            self._declare_receiver(each)
        return None

    def _declare_receiver(self, queue: Queue) -> None:
        """Declare and bind a queue before a publish to its exchange, unless it belongs to a single consumer."""
        if queue.is_broadcast or queue.exclusive:
            return
        try:
            self._declare_queues([queue.name])
        except (ChannelRefused, StoreMisconfigured) as exc:
            # A sender may have permissions on nothing but the exchange.
            if not is_not_permitted(exc):
                raise

    def _warn_of_priority(self, queue: KnownQueue) -> None:
        if queue.name in self._warned:
            return
        self._warned.add(queue.name)
        if queue.kind == "quorum" and self._declarer.has_quorum_priorities:
            return

        advice = (
            "quorum queues have them from RabbitMQ 4.0 on"
            if queue.kind == "quorum"
            else "declare it with x-max-priority (setting task_queue_max_priority, or Queue(max_priority=10)); an "
            "existing queue must be deleted first"
        )
        warnings.warn(
            f"queue {queue.name!r} has no priorities, so message priorities have no effect there: {advice}",
            CeleriacWarning,
            stacklevel=2,
        )


_topologies = after_fork_each(AmqpTopology._reset_state)  # noqa: SLF001 - our own class
"""A forked child forgets all declarations, since a parent thread may have been declaring."""
