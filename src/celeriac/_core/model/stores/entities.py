"""Queues, exchanges and bindings that an app declares, and the defaults for undeclared ones.

There are two default exchanges. The server's has an empty name, and delivers to the queue that the routing key names.
The app's is `Entities.default_exchange`, to which a declared queue is bound if it names no exchange.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.ids import new_id

NAME_BYTES_MAX = 255
"""The maximum encoded length of a queue name, an exchange name or a routing key."""
DIRECT = ".dq2"
"""The suffix that follows the worker name in the name of a worker's direct queue."""

_BROADCAST_EXPIRES_S = 600.0
"""Long enough to survive a server restart, and short enough that unread broadcasts do not pile up."""

_NOTHING: Mapping[str, Any] = {}


class Exchange(Struct, frozen=True):
    """An exchange, which copies published messages to its bound queues according to its type.

    Raises:
        ImproperlyConfigured: The name or the type is invalid.
    """

    name: str = ""
    """An empty name means the server's default exchange, to which every queue is bound by its name."""
    type: str = "direct"
    """One of direct, topic, fanout and headers, or a type that a server plugin adds."""
    durable: bool = True
    auto_delete: bool = False
    delivery_mode: int | str | None = None
    """The default for messages: 1 or "transient", 2 or "persistent". None uses the app's setting."""
    arguments: Mapping[str, Any] = _NOTHING
    no_declare: bool = False
    """If True, the exchange must already exist and is not declared."""

    def __post_init__(self) -> None:
        _check_name("exchange", self.name)
        if not self.type or not isinstance(self.type, str):
            raise ImproperlyConfigured(
                f"exchange {self.name!r}: {self.type!r} is not an exchange type; use direct, topic or fanout"
            )

    @property
    def is_declared(self) -> bool:
        """Whether clients declare the exchange. The server's built-in exchanges are never declared."""
        return bool(self.name) and not self.no_declare and not self.name.startswith("amq.")


class Binding(Struct, frozen=True):
    """A binding of a queue to an exchange."""

    exchange: Exchange | str | None = None
    routing_key: str = ""
    arguments: Mapping[str, Any] = _NOTHING
    """The headers that a headers exchange matches."""


class Queue(Struct, frozen=True):
    """A queue and its bindings. The exchange and the routing key default to those in the settings.

    Raises:
        ImproperlyConfigured: A name or a limit is invalid.
    """

    name: str = ""
    exchange: Exchange | str | Sequence[Binding] | None = None
    """The queue's exchange, or a list of its bindings."""
    routing_key: str = ""
    bindings: Sequence[Binding] = ()
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    alias: str | None = None
    """An alternative name for use in routes and calls."""
    queue_arguments: Mapping[str, Any] | None = None
    binding_arguments: Mapping[str, Any] | None = None
    consumer_arguments: Mapping[str, Any] | None = None
    expires: float | None = None
    """Seconds without a consumer after which the server deletes the queue."""
    message_ttl: float | None = None
    """Seconds after which the server drops a waiting message."""
    max_length: int | None = None
    max_length_bytes: int | None = None
    max_priority: int | None = None
    no_declare: bool = False
    """If True, the queue must already exist and is not declared."""
    is_broadcast: bool = False
    """Whether each process has its own copy of the queue. See `Broadcast`."""

    def __post_init__(self) -> None:
        if not self.name:
            raise ImproperlyConfigured("a queue needs a name")
        _check_name("queue", self.name)
        _check_name(f"queue {self.name}: routing key", self.routing_key)
        for field in ("expires", "message_ttl", "max_length", "max_length_bytes", "max_priority"):
            value = getattr(self, field)
            if value is not None and (not isinstance(value, (int, float)) or isinstance(value, bool) or value < 0):
                raise ImproperlyConfigured(f"queue {self.name}: {field}={value!r} is not a number of 0 or more")

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments of the declaration: `queue_arguments` plus the limits that have their own fields."""
        found = dict(self.queue_arguments or _NOTHING)
        for name, value, factor in (
            ("x-expires", self.expires, 1000),
            ("x-message-ttl", self.message_ttl, 1000),
            ("x-max-length", self.max_length, 1),
            ("x-max-length-bytes", self.max_length_bytes, 1),
            ("x-max-priority", self.max_priority, 1),
        ):
            if value is not None:
                found[name] = int(value * factor)
        return found

    @property
    def kind(self) -> str:
        """The queue type to declare: classic, quorum or stream."""
        return str((self.queue_arguments or _NOTHING).get("x-queue-type", "classic"))

    @property
    def main_exchange(self) -> Exchange:
        """The exchange that calls to this queue are published to: its own, else that of its first binding."""
        exchange = self.exchange
        if isinstance(exchange, (list, tuple)):
            exchange = exchange[0].exchange if exchange else None
        elif exchange is None and self.bindings:
            exchange = self.bindings[0].exchange
        return exchange if isinstance(exchange, Exchange) else Exchange(exchange or "")  # type: ignore[arg-type]

    @property
    def all_bindings(self) -> list[tuple[Exchange, str, Mapping[str, Any]]]:
        """All bindings as (exchange, routing key, arguments), except that to the server's default exchange."""
        listed = list(self.exchange) if isinstance(self.exchange, (list, tuple)) else []
        found = [
            (_exchange(each.exchange), each.routing_key, each.arguments or _NOTHING)
            for each in (*listed, *self.bindings)
        ]
        if not listed and self.exchange is not None:
            found.insert(0, (self.main_exchange, self.routing_key, self.binding_arguments or _NOTHING))
        return [each for each in found if each[0].name]


def Broadcast(  # noqa: N802 - Celery's public name
    name: str | None = None,
    queue: str | None = None,
    unique: bool = False,
    auto_delete: bool = True,
    exchange: Exchange | None = None,
    alias: str | None = None,
    **options: Any,
) -> Queue:
    """Return a queue for `task_queues` that gives every worker its own copy of each message sent to `name`.

    Args:
        name: The name of the fanout exchange, and the default alias.
        queue: The queue name. A unique one is generated by default.
        unique: Append a unique id to `queue`.
        auto_delete: Delete the queue some minutes after its worker has gone. The delay means that a briefly
            disconnected worker misses nothing.
        exchange: The exchange to use instead of a fanout exchange called `name`.
        alias: The name to use in routes and calls.
        **options: Further arguments for `Queue`.
    """
    if auto_delete:
        options.setdefault("expires", _BROADCAST_EXPIRES_S)
    own = f"{queue or 'bcast'}.{new_id()}" if unique or queue is None else queue
    return Queue(
        name=own,
        exchange=exchange or Exchange(name or "", "fanout"),
        alias=alias or name,
        is_broadcast=True,
        **options,
    )


class Entities:
    """An app's queues and exchanges with defaults applied, and the defaults for undeclared ones. Thread-safe.

    Args:
        queues: The declared queues. A missing exchange or routing key is filled in. A queue that is listed several times
            has the options of its last entry, and the bindings of all.
        default_exchange: The exchange of queues that name none.
        default_routing_key: The routing key of queues that name none.
        missing_kind: The type of undeclared queues, classic or quorum.
        missing_exchange_type: The type of the exchange that an undeclared queue gets under its own name.
        max_priority: The x-max-priority of classic queues that set none, or None for no priorities.
        delay_kind: The type of the queues that hold messages with an ETA.
    """

    def __init__(
        self,
        queues: Iterable[Queue] = (),
        *,
        default_exchange: Exchange | None = None,
        default_routing_key: str = "celery",
        missing_kind: str = "classic",
        missing_exchange_type: str = "direct",
        max_priority: int | None = None,
        delay_kind: str = "quorum",
    ) -> None:
        self.default_exchange = default_exchange or Exchange("celery")
        self.default_routing_key = default_routing_key
        self.delay_kind = delay_kind
        self._missing_kind = missing_kind
        self._missing_type = missing_exchange_type
        self._max_priority = max_priority
        self._queues: dict[str, Queue] = {}
        self._exchanges: dict[str, Exchange] = {}
        for queue in queues:
            self._add_listed(queue)

    def _add_listed(self, queue: Queue) -> None:
        """Register a declared queue. It keeps the bindings and the aliases of earlier entries with its name."""
        earlier = self._queues.get(queue.name)
        added = self.add(queue)
        if earlier is None or earlier.name != queue.name:  # the second is an alias of another queue
            return

        further = [Binding(*each) for each in earlier.all_bindings if each not in added.all_bindings]
        joined = replace(added, bindings=(*added.bindings, *further))
        self._queues.update({name: joined for name, known in self._queues.items() if known.name == queue.name})

    def add(self, queue: Queue) -> Queue:
        """Register a queue under its name and alias, and return it with defaults applied."""
        settled = self._settled(queue)
        self._queues[settled.name] = settled
        if settled.alias:
            self._queues[settled.alias] = settled
        for exchange, _, _ in settled.all_bindings:
            self._exchanges.setdefault(exchange.name, exchange)
        return settled

    def add_exchange(self, exchange: Exchange) -> None:
        """Register an exchange that calls use without a queue."""
        self._exchanges.setdefault(exchange.name, exchange)

    def bind(self, name: str, exchange: Exchange, routing_key: str) -> Queue:
        """Add a binding to a queue and return the queue. An undeclared queue gets only this binding."""
        if name not in self._queues:
            made = self.queue(name)
            return self.add(replace(made, exchange=exchange, routing_key=routing_key))
        known = self._queues[name]
        present = [Binding(*each) for each in known.all_bindings]
        added = Binding(exchange, routing_key)
        if added in present:
            return known
        return self.add(replace(known, exchange=None, bindings=(*present, added)))

    def queue(self, name: str) -> Queue:
        """Return the queue with this name or alias. An undeclared one is created from the defaults and registered."""
        found = self._queues.get(name)
        if found is not None:
            return found
        # As in Celery, the queue of one worker, such as ``w1@host.dq2``, is bound to ``C.dq2`` by the worker's name.
        if name.endswith(DIRECT) and name != DIRECT:
            return self.add(Queue(name, Exchange("C" + DIRECT), routing_key=name.removesuffix(DIRECT)))
        arguments = {"x-queue-type": self._missing_kind} if self._missing_kind != "classic" else None
        return self.add(Queue(name, Exchange(name, self._missing_type), routing_key=name, queue_arguments=arguments))

    def names(self) -> list[str]:
        """Return the names of all declared or used queues, except broadcast queues."""
        return sorted({queue.name for queue in list(self._queues.values()) if not queue.is_broadcast})

    def knows(self, name: str) -> bool:
        """Return whether a queue with this name has been declared or used."""
        return name in self._queues

    def exchange(self, name: str) -> Exchange | None:
        """Return the exchange with this name, or None if its type is unknown."""
        return self._exchanges.get(name)

    def bound(self, exchange: str, routing_key: str) -> Queue | None:
        """Return the queue that is bound to the exchange with exactly this routing key, or None."""
        for queue in list(self._queues.values()):
            if any(each.name == exchange and key == routing_key for each, key, _ in queue.all_bindings):
                return queue
        return None

    def bound_to(self, exchange: str) -> list[tuple[Exchange, str, Queue]]:
        """Return all bindings of the named exchange as (exchange, routing key, queue)."""
        queues = {queue.name: queue for queue in list(self._queues.values())}
        return [
            (each, key, queue)
            for queue in queues.values()
            for each, key, _ in queue.all_bindings
            if each.name == exchange
        ]

    def _settled(self, queue: Queue) -> Queue:
        """Return the queue with the defaults for its exchange, its routing key and its priorities filled in."""
        changes: dict[str, Any] = {}
        if not queue.bindings and not isinstance(queue.exchange, (list, tuple)):
            exchange = queue.exchange
            if exchange is None or (isinstance(exchange, Exchange) and not exchange.name) or exchange == "":
                changes["exchange"] = self.default_exchange
            elif isinstance(exchange, str):
                changes["exchange"] = self._exchanges.get(exchange) or Exchange(exchange)
            if not queue.routing_key and not queue.is_broadcast:
                changes["routing_key"] = self.default_routing_key

        kind = queue.kind
        limit = self._max_priority
        if limit is not None and kind == "classic" and "x-max-priority" not in queue.arguments:
            changes["max_priority"] = limit

        return replace(queue, **changes) if changes else queue


def queue_of(value: Any, name: str | None = None) -> Queue:
    """Convert a name, a mapping of options or another library's queue object to a `Queue`.

    Raises:
        ImproperlyConfigured: The value does not describe a valid queue.
    """
    if isinstance(value, Queue):
        return value
    if isinstance(value, str):
        return Queue(value)
    if isinstance(value, Mapping):
        return _from_mapping(str(name or value.get("name") or ""), value)
    if not isinstance(getattr(value, "name", None), str):
        raise ImproperlyConfigured(f"setting task_queues: {value!r} is not a queue; give a Queue or its name")

    fields = {field: getattr(value, field, None) for field in _COPIED}
    given = {field: one for field, one in fields.items() if one is not None}
    bindings = [
        Binding(exchange_of(each.exchange), each.routing_key or "", each.arguments or _NOTHING)
        for each in getattr(value, "bindings", None) or ()
    ]

    return Queue(
        value.name,
        exchange_of(value.exchange) if getattr(value, "exchange", None) else None,
        bindings=tuple(bindings),
        # Another library's broadcast queue already has a fanout exchange and a generated name.
        is_broadcast=type(value).__name__ == "Broadcast",
        **given,
    )


_COPIED = (
    "routing_key", "durable", "exclusive", "auto_delete", "alias", "queue_arguments", "binding_arguments",
    "consumer_arguments", "expires", "message_ttl", "max_length", "max_length_bytes", "max_priority", "no_declare",
)  # fmt: skip


def exchange_of(value: Any, kind: str | None = None) -> Exchange:
    """Convert a name or another library's exchange object to an `Exchange`.

    Raises:
        ImproperlyConfigured: The value does not describe a valid exchange.
    """
    if isinstance(value, Exchange):
        return value
    if isinstance(value, str):
        return Exchange(value, kind or "direct")
    if not isinstance(getattr(value, "name", None), str):
        raise ImproperlyConfigured(f"{value!r} is not an exchange; give an Exchange or its name")

    return Exchange(
        value.name,
        getattr(value, "type", None) or kind or "direct",
        durable=bool(getattr(value, "durable", True)),
        auto_delete=bool(getattr(value, "auto_delete", False)),
        delivery_mode=getattr(value, "delivery_mode", None),
        arguments=getattr(value, "arguments", None) or _NOTHING,
        no_declare=bool(getattr(value, "no_declare", False)),
    )


def _from_mapping(name: str, options: Mapping[str, Any]) -> Queue:
    exchange: Any = options.get("exchange")
    kind = options.get("exchange_type")
    if exchange is None and kind is not None:
        exchange = name
    if exchange is not None:
        exchange = exchange_of(exchange, kind)
        if exchange.name and isinstance(options.get("exchange"), (str, type(None))):
            exchange = replace(
                exchange,
                durable=bool(options.get("exchange_durable", options.get("durable", True))),
                auto_delete=bool(options.get("exchange_auto_delete", False)),
                delivery_mode=options.get("delivery_mode"),
                arguments=options.get("exchange_arguments") or _NOTHING,
            )

    fields = {field: options[field] for field in _COPIED if options.get(field) is not None}
    for field in ("durable", "exclusive", "auto_delete"):
        if f"queue_{field}" in options:
            fields[field] = bool(options[f"queue_{field}"])
    fields["routing_key"] = options.get("routing_key") or options.get("binding_key") or name

    bindings = tuple(
        each if isinstance(each, Binding) else Binding(exchange_of(each.exchange), each.routing_key, each.arguments)
        for each in options.get("bindings") or ()
    )

    return Queue(name, exchange, bindings=bindings, **fields)


def _exchange(value: Exchange | str | None) -> Exchange:
    return value if isinstance(value, Exchange) else Exchange(value or "")


def _check_name(what: str, name: Any) -> None:
    if not isinstance(name, str):
        raise ImproperlyConfigured(f"{what}: {name!r} is not text")
    if len(name.encode("utf-8", "surrogatepass")) > NAME_BYTES_MAX:
        raise ImproperlyConfigured(f"{what}: {name[:80]!r}... is longer than {NAME_BYTES_MAX} bytes")
