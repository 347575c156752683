"""Pure mapping from bus topics to the RabbitMQ exchanges and routing keys that Celery uses.

Control requests go to ``<name>.pidbox`` (fanout), replies to ``reply.<name>.pidbox`` (direct, keyed by the requester),
and events to ``celeryev`` (topic, keyed by event type). Any other topic is a routing key on Celeriac's own exchange.
The topic ``*`` matches all of those other topics and none of Celery's.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from celeriac.stores.faults import StoreRejected

TOPICS_EXCHANGE = "celeriac.topics"
"""The exchange for topics that Celery does not have."""
_PIDBOX = re.compile(r"(?!reply\.)[^/*]+\.pidbox")
_REPLIES = re.compile(r"(reply\.[^/*]+\.pidbox)/(.+)", re.DOTALL)
_KEY_BYTES_MAX = 255
_WILD = frozenset({"*", "#"})
_EVERYTHING = "#"


class BusExchange(Struct, frozen=True):
    """An exchange, with the properties that Celery declares for it."""

    name: str
    kind: str
    durable: bool


class BusDestination(Struct, frozen=True):
    """The exchange and routing key to which a topic is published."""

    exchange: BusExchange
    routing_key: str


class BusBinding(Struct, frozen=True):
    """A binding of a subscriber's queue. It may match more than the topic; `SubscriptionPlan.topic_of` filters."""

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
    node: str = ""
    """The name of the listening node, if known. It becomes part of the control queue's name."""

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
            str(options.get("node_name") or ""),
        )


def destination_of(topic: str, names: BusOptions) -> BusDestination:
    """Return the destination for a topic. Raises StoreRejected if the topic is too long."""
    found = _REPLIES.fullmatch(topic)
    if found is not None:
        destination = BusDestination(BusExchange(found[1], "direct", False), found[2])
    elif _PIDBOX.fullmatch(topic) is not None:
        destination = BusDestination(BusExchange(topic, "fanout", False), "")
    else:
        exchange, slash, key = topic.partition("/")
        if slash and exchange in names.event_exchanges:
            destination = BusDestination(BusExchange(exchange, "topic", True), key)
        else:
            destination = BusDestination(BusExchange(TOPICS_EXCHANGE, "topic", True), topic)
    if max(len(destination.exchange.name.encode()), len(destination.routing_key.encode())) > _KEY_BYTES_MAX:
        raise StoreRejected(f"topic {topic[:40]!r}... is too long: AMQP allows {_KEY_BYTES_MAX} bytes")
    return destination


class SubscriptionPlan:
    """The queue, bindings and filter that implement a subscription to a set of topics."""

    def __init__(self, topics: Sequence[str], names: BusOptions) -> None:
        self._exact = {topic for topic in topics if not topic.endswith("*")}
        self._prefixes = tuple({topic[:-1] for topic in topics if topic.endswith("*")})
        bindings = [_binding(topic, names) for topic in topics]
        self.bindings = tuple(dict.fromkeys(bindings))
        first = bindings[0].exchange if bindings else BusExchange(TOPICS_EXCHANGE, "topic", True)
        is_for_events = first.name in names.event_exchanges
        self.arguments = (names.events if is_for_events else names.control).table()
        self._name, self._parts = _queue_name(first, topics[0] if topics else "", names, is_for_events)

    def queue(self, random: str, is_taken: bool) -> str:
        """Return the queue name that Celery expects, or one containing `random` if there is none or it is taken."""
        return self._name if self._name and not is_taken else random.join(self._parts)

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
    """Return Celery's name for the queue ("" if random), and the prefix and suffix for a random name."""
    if is_for_events:
        return "", (f"{names.event_prefix}.", "")
    owner = topic.partition("/")[2] if exchange.kind == "direct" else names.node if exchange.kind == "fanout" else ""
    if owner:
        return f"{owner}.{exchange.name}", (f"{owner}.", f".{exchange.name}")
    return "", ("", f".{exchange.name}")


def _binding(topic: str, names: BusOptions) -> BusBinding:
    if not topic.endswith("*"):
        destination = destination_of(topic, names)
        key = destination.routing_key
        if destination.exchange.kind == "topic" and not _WILD.isdisjoint(key.split(".")):
            key = _EVERYTHING  # the key is literal, but the exchange would read it as a pattern
        return BusBinding(destination.exchange, key)
    exchange, slash, prefix = topic[:-1].partition("/")
    if slash and exchange in names.event_exchanges:
        return BusBinding(BusExchange(exchange, "topic", True), _pattern(prefix))
    return BusBinding(BusExchange(TOPICS_EXCHANGE, "topic", True), _pattern(topic[:-1]))


def _pattern(prefix: str) -> str:
    """Return the narrowest binding pattern for all keys with this prefix. Patterns match whole segments only."""
    segments, dot, _ = prefix.rpartition(".")
    if not dot or not _WILD.isdisjoint(segments.split(".")):
        return _EVERYTHING
    return f"{segments}.{_EVERYTHING}"
