"""Broadcast on RabbitMQ, compatible with Celery: remote control, its replies, and events.

Topics map to the exchanges and routing keys that Celery uses. Control requests go to ``<name>.pidbox`` (fanout),
replies to ``reply.<name>.pidbox`` (direct, keyed by the requester), and events to ``celeryev`` (topic, keyed by event
type). Any other topic is a routing key on Celeriac's own exchange. The topic ``*`` matches all of those other topics
and none of Celery's.

Messages are published without confirms, and are refused at once while the server has a resource alarm. Each
subscription has its own auto-delete queue on the consuming connection, so a program that only listens needs no second
connection.
"""

from __future__ import annotations

import logging
import re
import threading
import time
import weakref
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import Struct

from celeriac._core.model.ids import random_id
from celeriac._core.model.ports import Bus, Subscription
from celeriac._core.model.runs.shield import shielded
from celeriac._core.model.stores.entities import NAME_BYTES_MAX
from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.amqp.client.channel import AmqpChannel, ChannelEnded, ChannelEvent, PendingReply
from celeriac.adapters.amqp.client.errors import (
    NOT_FOUND,
    PRECONDITION_FAILED,
    RESOURCE_LOCKED,
    AmqpError,
    ChannelRefused,
    connection_error,
    copy_error,
    is_access_refused,
)
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.frames import Deliver
from celeriac.adapters.amqp.codec.properties import encode_properties
from celeriac.adapters.amqp.declare import BindQueue, Declaration, DeclareExchange, DeclareQueue
from celeriac.adapters.amqp.messages.broadcast import decode_broadcast, encode_broadcast
from celeriac.adapters.base.errors import STORE_ERRORS, QueueDenied, StoreMisconfigured, StoreRejected, StoreUnavailable

TOPICS_EXCHANGE = "celeriac.topics"
"""The exchange for topics that Celery does not have."""
_PIDBOX = re.compile(r"(?!reply\.)[^/*]+\.pidbox")
_REPLIES = re.compile(r"(?P<exchange>reply\.[^/*]+\.pidbox)/(?P<key>.+)", re.DOTALL)
_WILD = frozenset({"*", "#"})
_EVERYTHING = "#"


class BusExchange(Struct, frozen=True):
    """An exchange, with the properties that Celery declares for it."""

    name: str
    kind: str
    durable: bool


class BusDestination(Struct, frozen=True):
    """An exchange and a routing key, to which a topic is published or a subscriber's queue is bound."""

    exchange: BusExchange
    routing_key: str


class QueueArguments(Struct, frozen=True):
    """The idle expiry of a subscriber's queue and the time to live of its messages. None means no limit."""

    expires_s: float | None
    ttl_s: float | None

    def table(self) -> dict[str, int]:
        """Return the arguments for queue.declare."""
        values = {"x-expires": self.expires_s, "x-message-ttl": self.ttl_s}
        return {name: round(seconds * 1000) for name, seconds in values.items() if seconds}


class BusOptions(Struct, frozen=True):
    """The bus settings from the transport options."""

    event_exchanges: tuple[str, ...]
    event_prefix: str
    events: QueueArguments
    control: QueueArguments

    @staticmethod
    def of(options: Mapping[str, Any]) -> BusOptions:
        """Read the options, which have the same names as the settings."""

        def seconds(name: str, default: float) -> float | None:
            value = options.get(name, default)
            return None if value is None else float(value)

        return BusOptions(
            tuple(dict.fromkeys((str(options.get("event_exchange") or "celeryev"), "celeryev"))),
            str(options.get("event_queue_prefix") or "celeryev"),
            QueueArguments(seconds("event_queue_expires", 60.0), seconds("event_queue_ttl", 5.0)),
            QueueArguments(seconds("control_queue_expires", 10.0), seconds("control_queue_ttl", 300.0)),
        )


def destination_of(topic: str, names: BusOptions) -> BusDestination:
    """Return the destination for a topic. Raises StoreRejected if the topic is too long."""
    found = _REPLIES.fullmatch(topic)
    if found is not None:
        destination = BusDestination(BusExchange(found["exchange"], "direct", False), found["key"])
    elif _PIDBOX.fullmatch(topic) is not None:
        destination = BusDestination(BusExchange(topic, "fanout", False), "")
    else:
        exchange, slash, key = topic.partition("/")
        if slash and exchange in names.event_exchanges:
            destination = BusDestination(BusExchange(exchange, "topic", True), key)
        else:
            destination = BusDestination(BusExchange(TOPICS_EXCHANGE, "topic", True), topic)

    if max(len(destination.exchange.name.encode()), len(destination.routing_key.encode())) > NAME_BYTES_MAX:
        raise StoreRejected(f"topic {topic[:40]!r}... is too long: AMQP allows {NAME_BYTES_MAX} bytes")
    return destination


class SubscriptionPlan:
    """The queue, bindings and filter that implement a subscription to a set of topics.

    A topic is an exchange's name (``celery.pidbox``), an exchange and a routing key (``celeryev/task.succeeded``), or
    any other text. A topic that ends in ``*`` stands for all topics with that prefix. The first topic decides the name
    and the arguments of the queue.
    """

    def __init__(self, topics: Sequence[str], names: BusOptions) -> None:
        self._exact = {topic for topic in topics if not topic.endswith("*")}
        self._prefixes = tuple({topic[:-1] for topic in topics if topic.endswith("*")})
        bindings = [_binding(topic, names) for topic in topics]
        self.bindings = tuple(dict.fromkeys(bindings))
        first = bindings[0].exchange if bindings else BusExchange(TOPICS_EXCHANGE, "topic", True)
        is_for_events = first.name in names.event_exchanges
        self.arguments = (names.events if is_for_events else names.control).table()
        self._fixed_name, self._affixes = _queue_name(first, topics[0] if topics else "", names, is_for_events)

    def queue(self, unique_id: str, is_taken: bool) -> str:
        """Return the name of the subscriber's queue.

        That is the fixed name that Celery expects, if there is one and no other connection has taken it. Otherwise the
        name is made unique, as in ``celeryev.<unique id>``.
        """
        if self._fixed_name and not is_taken:
            return self._fixed_name
        prefix, suffix = self._affixes
        return f"{prefix}{unique_id}{suffix}"

    def topic_of(self, exchange: str, routing_key: str) -> str | None:
        """Return the topic of a received message, or None if it was not subscribed to."""
        if exchange == TOPICS_EXCHANGE:
            topic = routing_key
        elif _PIDBOX.fullmatch(exchange) is not None:
            topic = exchange
        else:
            topic = f"{exchange}/{routing_key}"
        if topic in self._exact or (self._prefixes and topic.startswith(self._prefixes)):
            return topic
        return None


def _queue_name(
    exchange: BusExchange, topic: str, names: BusOptions, is_for_events: bool
) -> tuple[str, tuple[str, str]]:
    """Return Celery's fixed name for the queue ("" if there is none), and the prefix and suffix of a unique name."""
    if is_for_events:
        return "", (f"{names.event_prefix}.", "")
    if exchange.kind == "direct":
        # Only replies use a direct exchange. For ``reply.celery.pidbox/7f3a``, the requester is ``7f3a``, and
        # the fixed name is ``7f3a.reply.celery.pidbox``.
        _, _, requester = topic.partition("/")
        return f"{requester}.{exchange.name}", (f"{requester}.", f".{exchange.name}")
    return "", ("", f".{exchange.name}")


def _binding(topic: str, names: BusOptions) -> BusDestination:
    """Return the binding for a topic. It may match more than the topic; `SubscriptionPlan.topic_of` filters."""
    if not topic.endswith("*"):
        destination = destination_of(topic, names)
        key = destination.routing_key
        if destination.exchange.kind == "topic" and not _WILD.isdisjoint(key.split(".")):
            key = _EVERYTHING  # the key is literal, but the exchange would read it as a pattern
        return BusDestination(destination.exchange, key)
    exchange, slash, prefix = topic[:-1].partition("/")
    if slash and exchange in names.event_exchanges:
        return BusDestination(BusExchange(exchange, "topic", True), _pattern(prefix))
    return BusDestination(BusExchange(TOPICS_EXCHANGE, "topic", True), _pattern(topic[:-1]))


def _pattern(prefix: str) -> str:
    """Return the narrowest binding pattern for all keys with this prefix. Patterns match whole segments only.

    The prefix ``task.suc`` therefore gives ``task.#``.
    """
    segments, dot, _ = prefix.rpartition(".")
    if not dot or not _WILD.isdisjoint(segments.split(".")):
        return _EVERYTHING
    return f"{segments}.{_EVERYTHING}"


log = logging.getLogger("celeriac.bus")

_SEND_TIMEOUT_S = 1.0
"""A short timeout, because losing a broadcast message is better than stalling its sender."""
_RECENT_USE_S = 0.02
"""A connection used this recently is assumed to be alive, which saves a system call."""
_RECEIVE_BATCH_MAX = 1000
"""The most messages that one `receive` returns, so that a slow reader regains control."""
_WAITING_MAX = 100_000
_WAITING_BYTES_MAX = 128 * 1024 * 1024
"""The buffer limits for a slow reader. Beyond them the oldest messages are dropped."""
_TRIES = 3
_TAG = "bus"


class AmqpBus(Bus):
    """The broadcast bus of one broker object.

    Args:
        consume_connection: The connection for receiving.
        publish_connection: The connection for publishing.
        options: Transport options, read by `BusOptions.of`.
    """

    def __init__(
        self,
        consume_connection: SharedAmqpConnection,
        publish_connection: SharedAmqpConnection,
        options: Mapping[str, Any],
    ) -> None:
        self._consume_connection = consume_connection
        self._publish_connection = publish_connection
        self._names = BusOptions.of(options)
        self._open: weakref.WeakSet[_BusSubscription] = weakref.WeakSet()
        self._is_open = False
        self._undeclarable: set[str] = set()
        """Exchanges that cannot be declared, because they exist with other properties or the user lacks permission."""
        self.control_subscriptions = 0
        """How often this bus has subscribed to remote control. It may have missed requests before each time."""
        self._reset_state()
        _buses.add(self)

    def _reset_state(self) -> None:
        # Protects the attributes below and the order of published messages.
        self._send_lock = self._publish_connection.new_lock()
        self._channel: AmqpChannel | None = None
        self._declared: set[str] = set()
        """Exchanges already declared on this channel's connection."""
        self._tried: set[str] = set()
        """Exchanges to which this channel has published. Only the first message to each is checked for a refusal."""
        self._sent_at = 0.0
        self._is_synced = True
        """False while the server may not have processed every published message."""

    # ---------------------------------------------------------------- publishing

    @shielded
    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Publish to all current subscribers. Returns None, as their number is unknown. Raises a store error."""
        self._check_open()
        destination = destination_of(topic, self._names)
        properties, body = encode_broadcast(data)

        def send() -> None:
            channel = self._channel_for(destination.exchange)
            channel.publish(
                destination.exchange.name,
                destination.routing_key,
                encode_properties(properties),
                body,
                timeout_s=_SEND_TIMEOUT_S,
            )

            self._is_synced = False
            self._sent_at = time.monotonic()
            if destination.exchange.name not in self._tried:
                self._check_first_message(channel, destination.exchange.name)

        self._send_lock.run(2 * _SEND_TIMEOUT_S, send)
        return None

    def _check_first_message(self, channel: AmqpChannel, exchange: str) -> None:
        """Raise if the server has refused the message just sent. Without confirms, it only closes the channel."""
        self._tried.add(exchange)
        try:
            with suppress(StoreUnavailable):  # broadcasts may be lost
                channel.sync(_SEND_TIMEOUT_S)
        except ChannelRefused as exc:
            if exc.code != NOT_FOUND or exchange not in self._undeclarable:
                raise
            # The exchange is missing because its declaration was refused. The next publish tries to declare it again.
            self._undeclarable.discard(exchange)
            raise QueueDenied(f"the user lacks the permission configure on the exchange {exchange}: {exc}") from exc

    def _channel_for(self, exchange: BusExchange) -> AmqpChannel:
        """Return a channel on which `exchange` exists. The caller holds the send lock."""
        connection = self._publish_connection
        if time.monotonic() - self._sent_at > _RECENT_USE_S:
            # Detect a lost or blocked connection before writing, while it is certain that nothing was sent.
            with suppress(StoreUnavailable):
                connection.poll_events()
        if connection.is_blocked:
            raise connection_error(
                f"{connection.peer} blocks publishing because of a resource alarm ({connection.blocked_by})",
                maybe_done=False,
            )

        # This loops at most twice. A refused declaration closes the channel and marks the exchange as undeclarable, so
        # the second attempt only opens another channel.
        while True:
            channel = self._channel
            if channel is None or not channel.is_open:
                channel = connection.open_channel(timeout_s=_SEND_TIMEOUT_S)
                self._channel = channel
                self._declared = set()
                self._tried = set()

            if exchange.name in self._declared or exchange.name in self._undeclarable:
                return channel
            if self._try_declare(channel, exchange):
                return channel

    def _try_declare(self, channel: AmqpChannel, exchange: BusExchange) -> bool:
        """Declare an exchange. Return False if it is undeclarable, which also closes the channel."""
        try:
            frames = methods.exchange_declare(channel.number, exchange.name, exchange.kind, durable=exchange.durable)
            channel.call(frames, spec.Exchange.DeclareOk, _SEND_TIMEOUT_S)
        except (ChannelRefused, StoreMisconfigured) as exc:
            if not _is_undeclarable(exc):
                raise
            self._undeclarable.add(exchange.name)
            return False
        self._declared.add(exchange.name)
        return True

    # ---------------------------------------------------------------- subscribing

    @shielded
    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Subscribe to messages published from now on. Raises a store error."""
        self._check_open()
        self._sync()
        made = _BusSubscription(self._consume_connection, SubscriptionPlan(topics, self._names))
        made.begin(self._undeclarable)
        self._consume_connection.start_receiving()
        self._open.add(made)
        if any(map(_PIDBOX.fullmatch, topics)):
            self.control_subscriptions += 1
        return made

    def _sync(self) -> None:
        """Wait until the server has routed earlier messages, so that a new subscription does not receive them."""

        def sync() -> None:
            channel = self._channel
            if (
                not self._is_synced
                and channel is not None
                and channel.is_open
                and not self._publish_connection.is_blocked
            ):
                # Messages lost with the connection cannot reach the new subscription either.
                with suppress(StoreUnavailable):
                    channel.sync(_SEND_TIMEOUT_S)
            self._is_synced = True

        self._send_lock.run(2 * _SEND_TIMEOUT_S, sync)

    def open(self) -> None:
        """Mark the bus as open. Connections are made on demand."""
        self._is_open = True

    def _check_open(self) -> None:
        if not self._is_open:
            raise StoreUnavailable("the RabbitMQ broker is closed; call open() first")

    def close(self) -> None:
        """Close all subscriptions. Idempotent."""
        self._is_open = False
        for subscription in list(self._open):
            subscription.close()
        channel = self._channel
        self._channel = None
        if channel is not None:
            channel.close()


_buses = after_fork_each(AmqpBus._reset_state)  # noqa: SLF001 - our own class


class _BusSubscription:
    """A bus subscription. One thread receives; any thread may close it."""

    def __init__(self, connection: SharedAmqpConnection, plan: SubscriptionPlan) -> None:
        self._connection = connection
        self._plan = plan
        self._channel: AmqpChannel | None = None
        self._buffer: deque[Deliver] = deque()
        self._bytes = 0
        self._buffer_lock = threading.RLock()
        """Protects the buffer and its byte count. Held only briefly."""
        self._lost = 0
        """The number of messages dropped from the full buffer since the last warning."""
        self._wakeup: PendingReply | None = None
        """Resolved to wake the waiting receiver."""
        self._error: AmqpError | None = None
        self._attempt = 0
        """The number of the latest attempt of `begin`. Events from the channels of earlier attempts are ignored."""
        self._is_closed = False
        self._receiving = threading.Lock()

    def begin(self, undeclarable: set[str]) -> None:
        """Declare the exchanges and the queue, bind them, and start consuming. Raises a store error.

        Three refusals have a remedy, and any other is raised:

        - Another connection owns the queue with the fixed name. The next attempt uses a unique name.
        - An exchange exists with other properties, or the user may not declare it. The exchanges of this subscription
          are added to `undeclarable`, and the next attempt binds to them without declaring them.
        - An attempt after such a denial finds that the exchange does not exist. The missing permission is the cause, so
          the earlier denial is raised.

        Args:
            undeclarable: The names of the exchanges that are used without a declaration. The bus shares this set with
                all its subscriptions.
        """
        is_taken = False
        denied: QueueDenied | None = None

        for attempt in range(_TRIES):
            # A refusal closes the channel. The attempt number keeps its late events apart from the next channel's.
            channel = self._connection.open_channel(partial(self._on_event, attempt=attempt))
            self._attempt = attempt
            self._error = None

            try:
                queue = self._plan.queue(random_id(), is_taken)
                requests = [each.frames(channel.number) for each in self._declarations(undeclarable, queue)]
                consume = methods.basic_consume(channel.number, queue, _TAG, no_ack=True)
                channel.calls([*requests, (consume, spec.Basic.ConsumeOk)])
            except (ChannelRefused, StoreMisconfigured) as exc:
                exchange_names = {binding.exchange.name for binding in self._plan.bindings}
                is_missing = isinstance(exc, ChannelRefused) and exc.code == NOT_FOUND
                if is_missing and denied is not None:
                    # The next subscription has to try the declaration again.
                    undeclarable.difference_update(exchange_names)
                    raise denied from exc
                if attempt + 1 == _TRIES:
                    raise

                if _is_locked(exc):
                    is_taken = True
                elif _is_undeclarable(exc):
                    undeclarable.update(exchange_names)
                else:
                    raise
                if isinstance(exc, QueueDenied):
                    denied = exc
            except BaseException:
                # Do not wait for the close, which is answered only after the request that has just timed out.
                self._connection.drop(channel)
                raise
            else:
                self._channel = channel
                return

    def _declarations(self, undeclarable: set[str], queue: str) -> list[Declaration]:
        plan = self._plan
        exchanges = dict.fromkeys(binding.exchange for binding in plan.bindings)
        return [
            *(DeclareExchange(one.name, one.kind, one.durable) for one in exchanges if one.name not in undeclarable),
            DeclareQueue(queue, durable=False, exclusive=True, auto_delete=True, arguments=plan.arguments),
            *(BindQueue(queue, binding.exchange.name, binding.routing_key) for binding in plan.bindings),
        ]

    def _on_event(self, event: ChannelEvent, attempt: int) -> None:
        """Buffer a channel event. Runs on whichever thread reads the connection, so it must not block."""
        if attempt != self._attempt:
            return
        if type(event) is Deliver:
            buffer = self._buffer
            with self._buffer_lock:
                buffer.append(event)
                self._bytes += len(event.body)
                while len(buffer) > _WAITING_MAX or self._bytes > _WAITING_BYTES_MAX:
                    self._bytes -= len(buffer.popleft().body)
                    self._lost += 1
        elif isinstance(event, ChannelEnded):
            self._error = event.error
        else:
            # The server cancelled the consumer: the queue was deleted, or its server is down.
            self._error = connection_error(
                f"{self._connection.peer} has deleted the queue of a subscription", maybe_done=False
            )

        wakeup = self._wakeup
        if wakeup is not None:
            wakeup.resolve()

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Return (topic, data) pairs in order, or none after about `wait_s` or once closed. Raises a store error."""
        deadline = time.monotonic() + wait_s
        connection = self._connection
        with self._receiving:
            while not self._is_closed:
                if not self._buffer and not connection.has_reader:
                    self._poll()
                got = self._drain()
                if got or self._is_closed:
                    return got

                left_s = deadline - time.monotonic()
                if self._error is not None:
                    raise copy_error(self._error)
                if left_s <= 0:
                    return ()

                wakeup = PendingReply()
                self._wakeup = wakeup
                # Events that arrived before the wakeup was installed did not trigger it.
                if not self._should_wake():
                    with suppress(StoreUnavailable):  # the channel receives the error, too
                        connection.wait_for_event(wakeup, deadline)
        return ()

    def _should_wake(self) -> bool:
        return bool(self._buffer) or self._error is not None or self._is_closed

    def _poll(self) -> None:
        """Read pending input and send heartbeats, because no other thread services the connection."""
        with suppress(StoreUnavailable):
            self._connection.poll_events()
        self._connection.heartbeat_tick()

    def _drain(self) -> list[tuple[str, bytes]]:
        buffer = self._buffer
        with self._buffer_lock:
            taken = [buffer.popleft() for _ in range(min(len(buffer), _RECEIVE_BATCH_MAX))]
            self._bytes -= sum(len(deliver.body) for deliver in taken)
            dropped = self._lost
            self._lost = 0

        got: list[tuple[str, bytes]] = []
        for deliver in taken:
            topic = self._plan.topic_of(deliver.exchange, deliver.routing_key)
            if topic is not None:
                # Skip messages that cannot be decoded.
                with suppress(ProtocolError):
                    got.append((topic, decode_broadcast(deliver)))

        if dropped:
            text = "%d broadcast messages were lost: they arrive faster than the subscriber reads them"
            log.warning(text, dropped, extra={"action": "broadcasts_dropped"})
        return got

    def close(self) -> None:
        """Stop listening. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        wakeup = self._wakeup
        if wakeup is not None:
            # A receiver that is blocked on the socket notices this when the reply to the close below arrives.
            wakeup.resolve()
        channel = self._channel
        if channel is not None:
            with suppress(*STORE_ERRORS):
                channel.close()


def _is_undeclarable(exc: BaseException) -> bool:
    """Return whether a declaration failed because of different properties or missing permission."""
    has_other_properties = isinstance(exc, ChannelRefused) and exc.code == PRECONDITION_FAILED
    return has_other_properties or is_access_refused(exc)


def _is_locked(exc: BaseException) -> bool:
    """Return whether another connection owns the queue, possibly a dead one that the server has not noticed yet."""
    return isinstance(exc, ChannelRefused) and exc.code == RESOURCE_LOCKED
