"""Declaration of queues and exchanges, and discovery of the arguments of those that already exist.

Each declaration is a plain value that tests can compare and that encodes itself as frames.

A declaration creates a queue unless it exists. If it exists with other arguments, the server refuses the declaration
and names one difference. That is the only way in which AMQP shows the arguments of a queue, so `Declarer` learns them
by correcting its declaration until the server accepts it. A *passive* declaration creates nothing and compares nothing;
it only fails if the queue is missing.
"""

from __future__ import annotations

import logging
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any, NamedTuple, Union

from celeriac._core.model.stores.entities import NAME_BYTES_MAX, Exchange, Queue
from celeriac.adapters.amqp.client.channel import AmqpChannel, AmqpQueueCounts
from celeriac.adapters.amqp.client.errors import NOT_FOUND, PRECONDITION_FAILED, ChannelRefused, FeatureRetired
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.replies import Kind
from celeriac.adapters.base.errors import QueueDenied, StoreMisconfigured, StoreUnavailable

_NOTHING: Mapping[str, Any] = {}


class DeclareExchange(NamedTuple):
    """The declaration of an exchange."""

    name: str
    kind: str = "direct"
    durable: bool = True
    auto_delete: bool = False
    arguments: Mapping[str, Any] = _NOTHING

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
        made = methods.exchange_declare(
            channel,
            self.name,
            self.kind,
            durable=self.durable,
            auto_delete=self.auto_delete,
            arguments=self.arguments,
        )
        return made, spec.Exchange.DeclareOk


class DeclareQueue(NamedTuple):
    """The declaration of a queue. With `passive`, it only checks that the queue exists."""

    name: str
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    arguments: Mapping[str, Any] = _NOTHING
    passive: bool = False

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
        if self.passive:
            return methods.queue_declare_passive(channel, self.name), spec.Queue.DeclareOk
        made = methods.queue_declare(
            channel,
            self.name,
            durable=self.durable,
            exclusive=self.exclusive,
            auto_delete=self.auto_delete,
            arguments=self.arguments,
        )
        return made, spec.Queue.DeclareOk


class BindQueue(NamedTuple):
    """A binding from an exchange to a queue."""

    queue: str
    exchange: str
    key: str
    arguments: Mapping[str, Any] = _NOTHING

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
        made = methods.queue_bind(channel, self.queue, self.exchange, self.key, arguments=self.arguments)
        return made, spec.Queue.BindOk


class BindExchange(NamedTuple):
    """A binding from the exchange `source` to the exchange `destination`."""

    destination: str
    source: str
    key: str

    def frames(self, channel: int) -> tuple[bytes, Kind]:
        """Return the encoded method and the kind of its reply."""
        return methods.exchange_bind(channel, self.destination, self.source, self.key), spec.Exchange.BindOk


Declaration = Union[DeclareExchange, DeclareQueue, BindQueue, BindExchange]


def exchange_declarations(exchange: Exchange) -> list[Declaration]:
    """Return the declaration of an exchange, or none if it is not to be declared."""
    if not exchange.is_declared:
        return []
    return [DeclareExchange(exchange.name, exchange.type, exchange.durable, exchange.auto_delete, exchange.arguments)]


def queue_declarations(queue: Queue) -> list[Declaration]:
    """Return the declarations of a queue, its exchanges and its bindings."""
    bindings = queue.all_bindings
    declarations: list[Declaration] = []
    for exchange in {each.name: each for each, _, _ in bindings}.values():
        declarations += exchange_declarations(exchange)
    declarations.append(queue_declaration(queue))
    declarations += [BindQueue(queue.name, exchange.name, key, arguments) for exchange, key, arguments in bindings]
    return declarations


def queue_declaration(queue: Queue) -> DeclareQueue:
    """Return the declaration of the queue alone."""
    return DeclareQueue(
        queue.name,
        durable=queue.durable,
        exclusive=queue.exclusive,
        auto_delete=queue.auto_delete,
        arguments=queue.arguments,
        passive=queue.no_declare,
    )


def transit_queue(
    name: str, ttl_s: float, onward: str, unused_s: float | None = None, *, exchange: str = ""
) -> DeclareQueue:
    """Return the declaration of a queue that forwards a message to the queue `onward` after `ttl_s` seconds.

    A message that a consumer holds is not forwarded.

    With `unused_s`, the server deletes the queue after that many seconds without use. With `exchange`, `onward` is
    a routing key of that exchange.
    """
    arguments: dict[str, object] = {
        "x-message-ttl": max(1, round(ttl_s * 1000)),
        "x-dead-letter-exchange": exchange,
        "x-dead-letter-routing-key": onward,
        # Other queue types lose messages that expire while the server starts.
        "x-queue-type": "quorum",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }
    if unused_s is not None:
        arguments["x-expires"] = round(unused_s * 1000)
    return DeclareQueue(name, arguments=arguments)


def private_queue(name: str) -> DeclareQueue:
    """Return the declaration of a short-lived queue that ends with its connection at the latest."""
    return DeclareQueue(name, durable=False, exclusive=True, arguments=_PRIVATE)


def prefixed_name(prefix: str, queue: str) -> str:
    """Return the name of a queue that serves the task queue `queue`. A digest replaces a name that would be too long."""
    name = prefix + queue
    return name if len(name.encode()) <= NAME_BYTES_MAX else prefix + sha256(queue.encode()).hexdigest()


def queue_names(declarations: Sequence[Declaration]) -> list[str]:
    """Return the names of the queues that `declarations` declare."""
    return [declaration.name for declaration in declarations if isinstance(declaration, DeclareQueue)]


log = logging.getLogger("celeriac.amqp")

_DIFFERENCES_MAX = 24
"""The most arguments of one queue that can differ, since the server compares no more than that."""
_DIFFERENT = re.compile(
    r"inequivalent arg '(?P<name>[^']*)' for queue .*? but current is "
    r"(?:(?P<none>none)|the value '(?P<typed>.*)' of type '(?P<type>\w+)'|'(?P<plain>[^']*)')",
    re.DOTALL,
)
_TYPE = "x-queue-type"
_BUSY_MS_MAX = 24 * 3600 * 1000
"""How long all workers of a queue may be busy with long tasks. A busy worker cancels its consumers, so a queue with a
shorter ``x-expires`` could be deleted meanwhile.
"""
_DEFAULT_TYPE_VERSION = (3, 11)
"""The first RabbitMQ version in which a virtual host can have a default queue type."""
_QUORUM_PRIORITIES_VERSION = (4, 0)
"""The first RabbitMQ version in which quorum queues have priorities. They need no argument for that."""
SCRATCH_PREFIX = "celeriac.scratch."
_SCRATCH = {_TYPE: "quorum", "x-expires": 60_000, "x-quorum-initial-group-size": 1}
"""A single replica, because deleting a queue takes five seconds while one of its replicas is down."""
_REPLY_QUEUES = 3
"""The room that an optional queue must leave under a limit on queues, for the replies of clients."""
_PRIVATE = {_TYPE: "classic", "x-expires": 60_000}
_PERSIST_DELAY_S = 1.2
"""The time within which the server persists a new quorum queue unprompted. Measured as 1.0 s on 3.10 and 4.2."""
_FLAGS = ("durable", "exclusive", "auto_delete")
_NUMBERS = frozenset({"signedint", "unsignedint", "long", "short", "byte", "unsignedbyte", "unsignedshort"})


REFUSED_S = 60.0
"""How long an optional queue that the server has refused is done without, before it is declared again."""


class DeadLetterExchange(NamedTuple):
    """Where the server sends the messages that a queue's consumers reject."""

    name: str
    routing_key: str | None = None
    """None if a message keeps its own."""


class KnownQueue(NamedTuple):
    """The actual properties of a queue on the server, regardless of which client declared it."""

    name: str
    kind: str
    """The queue type: "classic" or "quorum"."""
    max_priority: int = 0
    """The queue's x-max-priority; 0 if it has no priorities."""
    needs_consumer: bool = False
    """Whether the server deletes the queue and its messages when, or soon after, it has no consumer."""
    consumer_arguments: Mapping[str, Any] = {}
    """The arguments for basic.consume on this queue."""
    is_single_active: bool = False
    """Whether the server delivers to one consumer only, and turns to another when that one is cancelled."""
    dead_letter_exchange: DeadLetterExchange | None = None
    """The one in the queue's arguments. AMQP does not show one that a policy sets."""
    is_kind_assumed: bool = False
    """Whether the app names no type, and the queue could only be declared passively, which does not show it."""


class Declarer:
    """An executor of declarations on its own channel, which it reopens as needed. Not thread-safe."""

    def __init__(self, connection: SharedAmqpConnection) -> None:
        self._connection = connection
        self._channel: AmqpChannel | None = None
        self._is_restricted = False
        """Whether the user was denied a queue declaration. Such a user creates no queue, so none needs `flush`."""
        self._skipped: set[str] = set()
        """The refused exchanges and bindings that have been logged."""
        self._learned: dict[str, DeclareQueue] = {}
        """The declarations that `is_classic` has found to match their queues."""
        self._retired: dict[str, str] = {}
        """The error of each declaration that made the server close the connection, by the `repr` of the declaration.

        Such a declaration is never sent again; `declare_all` raises the recorded error instead.
        """

    def declare_all(self, declarations: Sequence[Declaration]) -> None:
        """Send all declarations in one write. Raises the server's first refusal; later declarations are then skipped."""
        error = next((self._retired[key] for key in map(repr, declarations) if key in self._retired), "")
        if not error:
            try:
                channel = self._opened()
                channel.calls([declaration.frames(channel.number) for declaration in declarations])
            except FeatureRetired as exc:
                error = str(exc)
                if len(declarations) == 1:  # of several, any may have been the cause
                    self._retired[repr(declarations[0])] = error
        if error:
            raise ChannelRefused(error, PRECONDITION_FAILED, "")

    def _opened(self) -> AmqpChannel:
        channel = self._channel
        if channel is None or not channel.is_open:
            channel = self._connection.open_channel()
            self._channel = channel
        return channel

    def flush(self) -> None:
        """Make newly created quorum queues survive a kill of the server. Raises StoreUnavailable.

        RabbitMQ confirms messages for a new quorum queue a second before it records which files belong to the queue. If
        killed in that second, it restarts with an empty, leaderless queue. Creating another quorum queue writes that
        record at once, so this creates and deletes a scratch queue.
        """
        persisted_at = time.monotonic() + _PERSIST_DELAY_S

        # Use few distinct names, because the server keeps each one in memory until it stops.
        scratch = SCRATCH_PREFIX + secrets.token_hex(2)
        channel = self._opened()
        made = DeclareQueue(scratch, arguments=_SCRATCH).frames(channel.number)

        try:
            channel.calls([made, (methods.queue_delete(channel.number, scratch), spec.Queue.DeleteOk)])
        except (ChannelRefused, StoreMisconfigured) as exc:
            log.info("waiting for the server to record a new queue: %s", exc, extra={"action": "amqp_no_scratch"})
            time.sleep(_PERSIST_DELAY_S)
        except StoreUnavailable:
            if not self._connection.can_publish:
                raise
            # The server has written the record by itself while it was too slow for the scratch queue.
            time.sleep(max(0.0, persisted_at - time.monotonic()))

    def flush_if_new(self, quorums: Sequence[str]) -> None:
        """Call `flush` if one of these quorum queues may have just been created.

        The server does not report whether a declaration created a queue, so any without messages and consumers counts.
        """
        if not self._is_restricted and any(not (found.messages or found.consumers) for found in self.counts(quorums)):
            self.flush()

    def check_room(self, count: int) -> None:
        """Raise ChannelRefused unless the server allows `count` more queues. Raises StoreUnavailable.

        AMQP does not show the limit, so this creates and deletes private queues. A shared queue could not be deleted
        safely after a refusal, because another client may have begun to use it.
        """
        prefix = SCRATCH_PREFIX + secrets.token_hex(4)
        names = [f"{prefix}{number:02}" for number in range(count)]
        with suppress(StoreMisconfigured):  # a user who may not create these has to try without the check
            try:
                self.declare_all([private_queue(name) for name in names])
            finally:
                channel = self._opened()
                channel.calls([(methods.queue_delete(channel.number, name), spec.Queue.DeleteOk) for name in names])

    def check_room_for_optional(self, name: str) -> None:
        """Raise as `check_room` if creating this queue would leave too little room for the replies of clients.

        An *optional* queue is one that a worker can do without, whereas a client of ``rpc://`` needs its reply queue.
        Nothing is raised if the queue exists already.
        """
        try:
            self.check_room(1 + _REPLY_QUEUES)
        except ChannelRefused:
            if self.is_missing(name):
                raise

    def is_missing(self, name: str) -> bool:
        """Return whether the queue does not exist, which the server logs as an error. Raises StoreUnavailable."""
        try:
            self.counts([name])
        except (ChannelRefused, StoreMisconfigured) as refused:
            return isinstance(refused, ChannelRefused) and refused.code == NOT_FOUND
        return False

    def is_classic(self, name: str) -> bool:
        """Return whether an existing queue is certainly a classic one. Raises StoreUnavailable.

        AMQP has no request for the arguments of a queue. They show only when the server refuses a declaration that
        differs, and names one difference. So this declares the queue as a classic one, and corrects the declaration
        after each refusal until it is accepted. If the user may not declare the queue, or a refusal does not help, the
        type stays unknown and the result is False.
        """
        has_default_type = server_version(self._connection.server) >= _DEFAULT_TYPE_VERSION
        guess = DeclareQueue(name, arguments={_TYPE: "classic"} if has_default_type else {})
        declaration = self._learned.get(name, guess)

        for _ in range(_DIFFERENCES_MAX):
            try:
                self.declare_all([declaration])
            except StoreMisconfigured:
                break
            except ChannelRefused as refused:
                corrected = correct_declaration(declaration, refused.reason)
                if corrected is None or corrected == declaration:
                    break
                declaration = corrected
            else:
                self._learned[name] = declaration
                return declaration.arguments.get(_TYPE) in (None, "classic")
        return False

    @property
    def has_quorum_priorities(self) -> bool:
        """Whether the quorum queues of this server have priorities."""
        return server_version(self._connection.server) >= _QUORUM_PRIORITIES_VERSION

    def counts(self, names: Sequence[str]) -> list[AmqpQueueCounts]:
        """Return the message and consumer counts of each queue. Raises a store error, also for a missing queue."""
        return self._opened().queue_counts(names) if names else []

    def has_leader(self, name: str, within_s: float) -> bool:
        """Return whether a quorum queue accepts a consumer within `within_s` seconds. Raises a store error.

        Uses a separate channel, because a leaderless queue may stall it for a long time.
        """
        channel = self._connection.open_channel()
        try:
            channel.call(methods.basic_consume(channel.number, name, "leader-check"), spec.Basic.ConsumeOk, within_s)
        except StoreUnavailable:
            if not self._connection.is_open:
                raise
            return False
        finally:
            self._connection.drop(channel)
        return True

    def declare_queues(self, entities: Sequence[Queue]) -> list[KnownQueue]:
        """Declare queues with their exchanges and bindings. Existing queues are used as they are.

        Raises:
            StoreUnavailable: The connection failed.
            StoreRejected: A queue is missing and the server refuses to create it.
            StoreMisconfigured: Likewise for lack of permission, or the queue is a stream.
        """
        try:
            self.declare_all([declaration for entity in entities for declaration in queue_declarations(entity)])
        except (ChannelRefused, StoreMisconfigured):
            # One of them differs or may not be declared. Declare them one by one to find it.
            known = [self._declare_one(entity) for entity in entities]
        else:
            found = self._with_types([queue_declaration(entity) for entity in entities])
            known = [_as_known(entity, declaration) for entity, declaration in zip(entities, found, strict=True)]
        pairs = zip(entities, known, strict=True)
        self.flush_if_new([each.name for entity, each in pairs if each.kind == "quorum" and not entity.no_declare])
        return known

    def declare_each(self, declarations: Sequence[Declaration]) -> None:
        """Declare one at a time. Existing queues are used as they are; other refusals are logged and skipped."""
        for declaration in declarations:
            if isinstance(declaration, DeclareQueue):
                self._declare_or_adopt(declaration)
            else:
                self._declare_if_allowed(declaration)

    def _declare_one(self, entity: Queue) -> KnownQueue:
        wanted = queue_declaration(entity)
        before = [declaration for declaration in queue_declarations(entity) if isinstance(declaration, DeclareExchange)]
        after = [declaration for declaration in queue_declarations(entity) if isinstance(declaration, BindQueue)]
        self.declare_each(before)
        found = self._declare_or_adopt(wanted)
        self.declare_each(after)
        return _as_known(entity, self._with_types([found])[0])

    def _with_types(self, found: Sequence[DeclareQueue]) -> list[DeclareQueue]:
        """Add the actual type to declarations that have none.

        The server may have given such a queue the virtual host's default type, and still accepts the untyped
        declaration. So the queues are declared again as classic ones. If the server accepts that, they are classic,
        which is what an untyped declaration means to the caller. Otherwise its refusals name the actual types.
        """
        untyped = [
            declaration for declaration in found if _TYPE not in declaration.arguments and not declaration.passive
        ]
        if not untyped or server_version(self._connection.server) < _DEFAULT_TYPE_VERSION:
            return list(found)
        asked = [declaration._replace(arguments={**declaration.arguments, _TYPE: "classic"}) for declaration in untyped]
        try:
            self.declare_all(asked)
        except (ChannelRefused, StoreMisconfigured):
            typed = {declaration.name: self._declare_or_adopt(declaration) for declaration in asked}
            return [typed.get(declaration.name, declaration) for declaration in found]
        return list(found)

    def _declare_or_adopt(self, wanted: DeclareQueue) -> DeclareQueue:
        """Declare one queue and return its actual declaration, which may differ if the queue already existed.

        The server refuses a declaration that differs from the existing queue, and names one difference. Each iteration
        of the loop corrects that one, until the declaration is accepted. Raises as `declare_queues`.
        """
        declaration = wanted
        for _ in range(_DIFFERENCES_MAX):
            try:
                self.declare_all([declaration])
            except StoreMisconfigured as denied:
                # A user without permission to declare may still use an existing queue.
                if declaration.passive:
                    raise
                self._is_restricted = True
                declaration = declaration._replace(passive=True)
                try:
                    self.declare_all([declaration])
                except ChannelRefused as missing:
                    raise QueueDenied(f"{denied}; and {missing}") from denied
                return declaration
            except ChannelRefused as refused:
                if refused.code != PRECONDITION_FAILED or declaration.passive:
                    raise
                learned = correct_declaration(declaration, refused.reason)
                if learned is None or learned == declaration:
                    # The refusal names nothing to correct. An existing queue is used anyway, but a missing one cannot
                    # be created.
                    if self.is_missing(declaration.name):
                        raise
                    break
                declaration = learned
            else:
                break

        if declaration != wanted:
            log.info(
                "queue exists with other arguments and is used as it is",
                extra={"action": "queue.differs", "queue": wanted.name, "arguments": dict(declaration.arguments)},
            )
        return declaration

    def _declare_if_allowed(self, declaration: Declaration) -> None:
        """Declare an exchange or binding, and only log a refusal.

        The queue is usable without it: the exchange may exist with another type, and messages can go to the queue
        directly.
        """
        try:
            self.declare_all([declaration])
        except (ChannelRefused, StoreMisconfigured) as refused:
            if repr(declaration) in self._skipped:
                return
            self._skipped.add(repr(declaration))
            log.warning(
                "the server refused a declaration; the queue is used without it: %s",
                refused,
                extra={"action": "queue.unbound", "declaration": repr(declaration)},
            )


def correct_declaration(declaration: DeclareQueue, reason: str) -> DeclareQueue | None:
    """Return `declaration` adjusted to the existing queue as the refusal text describes it, or None if the text does not help."""
    match = _DIFFERENT.search(reason)
    if match is None:
        return None

    name = match["name"]
    flag: Any = match["plain"] == "true"
    if name in _FLAGS:
        return declaration._replace(**{name: flag})

    arguments = dict(declaration.arguments)
    # The text ends in "but current is none", "... is the value '10' of type 'signedint'" or "... is '10'".
    if match["none"]:
        arguments.pop(name, None)
    else:
        value: Any = match["plain"] if match["typed"] is None else match["typed"]
        if (match["type"] in _NUMBERS or isinstance(arguments.get(name), int)) and value.lstrip("-").isdigit():
            value = int(value)
        elif match["type"] == "bool":
            value = value == "true"
        arguments[name] = value
    return declaration._replace(arguments=arguments)


def _as_known(entity: Queue, found: DeclareQueue) -> KnownQueue:
    """Describe a declared queue. Raises StoreMisconfigured for a stream, which cannot serve as a task queue.

    A stream retains consumed messages, and a new consumer misses those already in it.
    """
    if found.arguments.get(_TYPE) == "stream":
        raise StoreMisconfigured(
            f"queue {found.name!r} is a stream, which retains consumed messages: tasks need a classic or a quorum queue; "
            "use another name, or delete it"
        )

    limit = found.arguments.get("x-max-priority")
    return KnownQueue(
        name=found.name,
        kind=str(found.arguments.get(_TYPE, "classic")),
        max_priority=limit if isinstance(limit, int) else 0,
        needs_consumer=found.exclusive or found.auto_delete or entity.is_broadcast or _expires_soon(found.arguments),
        consumer_arguments=entity.consumer_arguments or {},
        is_single_active=bool(found.arguments.get("x-single-active-consumer")),
        dead_letter_exchange=_dead_letter_exchange(found.arguments),
        is_kind_assumed=found.passive and _TYPE not in found.arguments,
    )


def _dead_letter_exchange(arguments: Mapping[str, Any]) -> DeadLetterExchange | None:
    name = arguments.get("x-dead-letter-exchange")
    return None if name is None else DeadLetterExchange(name, arguments.get("x-dead-letter-routing-key"))


def _expires_soon(arguments: Mapping[str, object]) -> bool:
    """Return whether the queue could expire with tasks in it while all of its workers are busy."""
    unused_ms = arguments.get("x-expires")
    return isinstance(unused_ms, int) and unused_ms < _BUSY_MS_MAX


def server_version(server: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the major and the minor version in the properties of a server: (4, 1) for ``4.1.2``."""
    words = str(server.get("version", "")).split(".")
    return tuple(int(word) for word in words[:2] if word.isdigit())
