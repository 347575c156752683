"""Which queue a call goes to: routers are tried in order, the first that answers wins."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import translate
from typing import Any, NamedTuple

from celeriac.core.options import TRANSIENT, delivery_mode_of, require_text
from celeriac.model.entities import Entities, Exchange, Queue, exchange_of
from celeriac.model.entities import queue_of as as_queue
from celeriac.model.errors import ImproperlyConfigured, QueueNotFound

RouterFunction = Callable[..., Any]
"""``route(name, args, kwargs, options, task=None, **kw)``: a queue name, options, or None for "not mine"."""


def queue_name(value: Any, where: str) -> str:
    """The name of a queue given as text or as an object with a `name`. Raises TypeError or ValueError naming `where`."""
    name = value if isinstance(value, str) else getattr(value, "name", None)
    if not isinstance(name, str) or not name:
        raise TypeError(f"{where}: {value!r} is no queue; give its name")
    require_text(where, name)
    return str.__str__(name)  # a member of an enumeration would go into the names of keys as "Queues.MAIL"


class Address(NamedTuple):
    """Where a call goes."""

    queue: str
    """On an exchange that no queue was named with, only a label."""
    exchange: str = ""
    """Empty: straight to the queue."""
    routing_key: str = ""
    is_transient: bool = False
    """True if the message need not outlive a restart of the broker."""


class Router:
    """The routing settings of one app, settled.

    :param routes: `task_routes` with dotted names already resolved: a mapping, a function, or a list of those
    :param queues: `task_queues`
    :param default_queue: where everything else goes
    :param create_missing: False refuses queues that `queues` does not name
    :param entities: the queues and exchanges of the same settings
    :param has_exchanges: False if the broker has none, so that a message can go straight to a queue alone
    :param delivery_mode: `task_default_delivery_mode`
    """

    priority_max = 9
    """The largest number that the broker takes for a priority."""

    def __init__(
        self,
        routes: Any,
        queues: Any,
        default_queue: str,
        create_missing: bool = True,
        entities: Entities | None = None,
        has_exchanges: bool = False,
        delivery_mode: int | str | None = None,
    ) -> None:
        self.default_queue = default_queue
        self.create_missing = create_missing
        self._entities = entities or Entities()
        self._has_exchanges = has_exchanges
        self._is_transient = delivery_mode_of(delivery_mode) == TRANSIENT
        self._keys = _queues_by_key(queues)
        self.queues: tuple[str, ...] = tuple(dict.fromkeys(self._keys.values())) or (default_queue,)
        self._routers: list[RouterFunction | _Table] = [_router(item) for item in _as_list(routes)]
        self.is_static = all(isinstance(router, _Table) for router in self._routers)
        """True if routes depend on nothing but the task's name."""

    def route(
        self,
        name: str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        task: Any = None,
    ) -> Mapping[str, Any]:
        """The call options that the first answering router gives for this call; empty when none answers."""
        for router in self._routers:
            answer = (
                router.look_up(name)
                if isinstance(router, _Table)
                else router(name, args, kwargs or {}, options or {}, task=task)
            )
            if answer is not None:
                return _as_options(answer, name)
        return {}

    def queue_of(self, options: Mapping[str, Any]) -> str:
        """The queue that settled call options mean. Raises as `address_of`."""
        return self.address_of(options).queue

    def address_of(self, options: Mapping[str, Any]) -> Address:
        """Where settled call options lead. Raises QueueNotFound, TypeError, ValueError; NotImplementedError for an
        exchange that the broker cannot have."""
        exchange, queue, key = options.get("exchange"), options.get("queue"), options.get("routing_key")
        if exchange:
            try:
                found = self._exchange(exchange, options.get("exchange_type"))
            except ImproperlyConfigured as exc:
                raise ValueError(str(exc)) from None
            if self._has_exchanges and found.name:
                return self._to_exchange(found, queue, key, options)
            self._require_direct(found)
        if queue is not None:
            return self._to_queue(self._known(queue), key, options)
        if key:
            name = self._keys.get(str(key)) or (str(key) if key in self.queues else None)
            default = self._entities.default_exchange
            if self._has_exchanges and name is None and default.type != "direct":
                return self._to_exchange(default, None, key, options)
            if name is not None or exchange:
                return self._to_queue(self._known(name or str(key)), None, options)
            # A key that no queue has, alone, says nothing: as with Celery it is for the default queue.
        return self._to_queue(self._known(self.default_queue, is_named=False), None, options)

    def name_of(self, queue: str) -> str:
        """The name of a queue that is given by name or alias."""
        return self._entities.queue(queue).name if self._entities.knows(queue) else queue

    def _known(self, value: Any, is_named: bool = True) -> Queue:
        name = queue_name(value, "queue")
        is_there = self._entities.knows(name)
        if is_named and not self.create_missing and not self._declares(name):
            raise QueueNotFound(
                f"queue {name!r} is not in task_queues ({', '.join(self.queues)}) and "
                "task_create_missing_queues is False; add it there or choose one of these"
            )
        try:
            if not isinstance(value, str) and not is_there and hasattr(value, "exchange"):
                return self._entities.add(as_queue(value))
            return self._entities.queue(name)
        except ImproperlyConfigured as exc:
            raise ValueError(str(exc)) from None

    def _declares(self, name: str) -> bool:
        return name in self.queues or (self._entities.knows(name) and self._entities.queue(name).name in self.queues)

    def _to_queue(self, queue: Queue, key: Any, options: Mapping[str, Any]) -> Address:
        exchange = queue.main_exchange
        is_transient = self._transient(exchange, options)
        if exchange.type == "direct" or not exchange.name:
            return Address(queue.name, is_transient=is_transient)
        if not self._has_exchanges:
            if exchange.type == "fanout":
                self._require_direct(exchange)
            return Address(queue.name, is_transient=is_transient)
        bound = next((each[1] for each in queue.all_bindings), "")
        return Address(queue.alias or queue.name, exchange.name, str(key or queue.routing_key or bound), is_transient)

    def _to_exchange(self, exchange: Exchange, queue: Any, key: Any, options: Mapping[str, Any]) -> Address:
        is_transient = self._transient(exchange, options)
        named = None if queue is None else self._known(queue)
        key = str(key or (named.routing_key if named is not None else self._entities.default_routing_key))
        if exchange.type == "direct":
            bound = self._entities.bound(exchange.name, key)
            if bound is not None:
                return Address(bound.name, is_transient=is_transient)
        label = key if named is None else named.name
        return Address(label or exchange.name, exchange.name, key, is_transient)

    def _exchange(self, value: Any, kind: Any) -> Exchange:
        if isinstance(value, str) and kind is None:
            # Nobody says what it is like, so nobody but its owner can declare it.
            return self._entities.exchange(value) or Exchange(value)
        exchange = exchange_of(value, None if kind is None else str(kind))
        if exchange.name:
            self._entities.add_exchange(exchange)
        return exchange

    def _transient(self, exchange: Exchange, options: Mapping[str, Any]) -> bool:
        said = options.get("delivery_mode")
        said = exchange.delivery_mode if said is None else said
        return self._is_transient if said is None else delivery_mode_of(said) == TRANSIENT

    def _require_direct(self, exchange: Exchange) -> None:
        if exchange.type != "direct":
            raise NotImplementedError(
                f"exchange {exchange.name!r} is of type {exchange.type}, and this broker has no exchanges: send to a "
                "queue, or use Redis or RabbitMQ"
            )


class _Table:
    """Routes by name: exact names first, then patterns in order."""

    def __init__(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        self._exact: dict[str, Any] = {}
        self._patterns: list[tuple[re.Pattern[str], Any]] = []
        for name, answer in pairs:
            if isinstance(name, re.Pattern):
                self._patterns.append((name, answer))
            elif "*" in name or "?" in name:
                self._patterns.append((re.compile(translate(name)), answer))
            else:
                self._exact.setdefault(name, answer)

    def look_up(self, name: str) -> Any:
        """The answer for this task name, or None."""
        if name in self._exact:
            return self._exact[name]
        return next((answer for pattern, answer in self._patterns if pattern.match(name)), None)


def _is_pair(item: Any) -> bool:
    """Whether it is a name or pattern with its answer."""
    return isinstance(item, tuple) and len(item) == 2 and isinstance(item[0], (str, re.Pattern))


def _as_list(routes: Any) -> list[Any]:
    if routes is None:
        return []
    if isinstance(routes, (list, tuple)) and routes and all(map(_is_pair, routes)):
        return [routes]  # one table, not several
    return list(routes) if isinstance(routes, (list, tuple)) else [routes]


def _router(item: Any) -> RouterFunction | _Table:
    if isinstance(item, Mapping):
        return _Table(item.items())
    if isinstance(item, (list, tuple)):
        return _Table(item)
    route_for_task = getattr(item, "route_for_task", None)
    if route_for_task is not None:
        return lambda name, args, kwargs, *_, **__: route_for_task(name, args, kwargs)
    if callable(item):
        return item  # type: ignore[no-any-return]
    raise ImproperlyConfigured(f"setting task_routes: {item!r} is no router; give a mapping or a function")


def _as_options(answer: Any, name: str) -> Mapping[str, Any]:
    if isinstance(answer, Mapping):
        return {key: value for key, value in answer.items() if value is not None}
    return {"queue": queue_name(answer, f"task_routes, route of {name}")}


def _queues_by_key(queues: Any) -> dict[str, str]:
    """Routing key to queue name, for every queue of `task_queues`."""
    found: dict[str, str] = {}
    items = queues.items() if isinstance(queues, Mapping) else [(None, queue) for queue in queues or ()]
    for given, value in items:
        name = str(given) if given is not None else queue_name(value, "setting task_queues")
        key = value.get("routing_key") if isinstance(value, Mapping) else getattr(value, "routing_key", None)
        found.setdefault(name, name)
        if key:
            found.setdefault(str(key), name)
    return found
