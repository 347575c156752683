"""The wire format of events: a mapping with Celery's fields, or a list of them, in a broadcast message.

The topic is ``celeryev/<type>``, with dots in place of hyphens. Lists have the type ``task.multi``.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

import msgspec
from msgspec import Struct

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.ports import Bus
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac._core.wire.broadcast import decode_broadcast_envelope, encode_broadcast_envelope
from celeriac._core.wire.serialization.serializers import ACCEPT_DEFAULT, JSON

EXCHANGE = "celeryev"
EVERYTHING = "#"
"""The routing key that matches all events."""
MULTI = "task.multi"
"""The routing key of event lists."""
EVENT_BYTES_MAX = 16 << 20
"""Larger messages are refused, because decoding one would block all threads of the process."""
_EVENTS_MAX = 10_000
"""The maximum number of events in one message."""

_NUMBER_MAX = 1e18
"""Larger numbers are implausible, and very large integers cannot be converted to floats."""
_NUMBERS = frozenset({"active", "clock", "freq", "pid", "processed", "retries", "runtime", "timestamp", "utcoffset"})
_TEXTS = frozenset({"client", "exchange", "name", "parent_id", "root_id", "routing_key"})

Event = dict[str, Any]


class EventApp(Protocol):
    """The parts of an app that both a sender and a receiver of events need."""

    def bus(self) -> Bus:
        """Return the open event bus.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            NotImplementedError: The broker does not support broadcasts.
        """
        ...

    @property
    def clock(self) -> LogicalClock:
        """The logical clock of this process."""
        ...

    @property
    def exchange(self) -> str:
        """The name of the event exchange."""
        ...


class Origin(Struct, frozen=True):
    """The sender of events."""

    hostname: str
    pid: int

    def event(self, kind: str, at: float, clock: int, fields: Mapping[str, Any]) -> Event:
        """Return an event of type `kind` that happened at `at` (POSIX seconds)."""
        return self.events([(kind, at, fields)], clock)[0]

    def events(self, notes: Sequence[tuple[str, float, Mapping[str, Any]]], last_clock: int) -> list[Event]:
        """Return an event for each (type, POSIX time, fields), with consecutive clock values up to `last_clock`."""
        # Copying a dict that has its keys is much faster than building one.
        blank: Event = {
            "hostname": self.hostname,
            "utcoffset": 0,
            "pid": self.pid,
            "clock": 0,
            "timestamp": 0,
            "type": "",
        }

        events: list[Event] = []
        second = next_second = 0.0
        for clock, (kind, at, fields) in enumerate(notes, last_clock - len(notes) + 1):
            # Looking up the UTC offset is skipped for an event in the same second as the previous one.
            if not second <= at < next_second:
                second = at // 1
                next_second = second + 1
                blank["utcoffset"] = utcoffset_h(at)

            event = blank.copy()
            event["clock"] = clock
            event |= fields
            event["timestamp"] = at
            event["type"] = kind
            events.append(event)
        return events


def utcoffset_h(at: float) -> float:
    """Return the hours by which local time is behind UTC. New York has 5.0 in winter."""
    try:
        return -time.localtime(at).tm_gmtoff / 3600.0
    except (OverflowError, OSError, ValueError):  # the timestamp is out of range
        return 0.0


def topic_of(routing_key: str, exchange: str = EXCHANGE) -> str:
    """Return the topic for events with this routing key, such as ``celeryev/task.failed``."""
    return f"{exchange}/{routing_key}"


def routing_key_of(kind: str) -> str:
    """Return the routing key of an event type, such as ``task.failed`` for ``task-failed``."""
    return kind.replace("-", ".")


def encode_events(
    events: Event | Sequence[Event], exchange: str = EXCHANGE, *, plain: bool = False
) -> tuple[str, bytes]:
    """Encode an event or a list of events as (topic, data).

    With `plain`, the caller guarantees that all fields are numbers, strings or None.

    Raises:
        EncodeError: A field cannot be serialized.
    """
    if isinstance(events, dict):
        hostname = events["hostname"]
        key = routing_key_of(str(events["type"]))
    else:
        hostname = events[0]["hostname"]
        key = MULTI
    data = _plain_json(events) if plain else JSON.dumps(events)
    return topic_of(key, exchange), encode_broadcast_envelope(
        data, {"hostname": hostname}, exchange=exchange, routing_key=key
    )


def _plain_json(events: Event | Sequence[Event]) -> bytes:
    try:
        return msgspec.json.encode(events)
    except ValueError:  # a lone surrogate
        return JSON.dumps(events)


def decode_events(data: bytes, accept: Collection[str] = ACCEPT_DEFAULT) -> list[Event]:
    """Return the valid events in a broadcast message.

    Raises:
        DecodeError: The message cannot be decoded or is too large.
    """
    if len(data) > EVENT_BYTES_MAX:
        raise DecodeError(f"an event message of {len(data):,} bytes is too large: at most {EVENT_BYTES_MAX:,} are read")
    body: Any = decode_broadcast_envelope(data, accept).body
    items: list[Any] = list(body) if isinstance(body, (list, tuple)) else [body]
    if len(items) > _EVENTS_MAX:
        raise DecodeError(f"an event message with {len(items):,} events; at most {_EVENTS_MAX:,} are read")
    events = [_checked(item) for item in items]
    return [event for event in events if event is not None]


def _checked(item: Any) -> Event | None:
    """Return the item as an event whose common fields have the expected types, or None if it is not an event."""
    if not isinstance(item, dict):
        return None
    event: Event = {str(name): value for name, value in item.items() if _fits(str(name), value)}
    if not isinstance(event.get("type"), str) or not isinstance(event.get("hostname"), str):
        return None
    if not _is_number(event.get("timestamp")):
        return None
    clock = event.get("clock")
    if not isinstance(clock, int):
        event["clock"] = 0
    return event


def _fits(name: str, value: Any) -> bool:
    """Return False for a field in `_NUMBERS` or `_TEXTS` whose value has the wrong type. Such a field is dropped."""
    if name in _NUMBERS:
        return value is None or _is_number(value)
    return name not in _TEXTS or value is None or isinstance(value, str)


def _is_number(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and -_NUMBER_MAX < value < _NUMBER_MAX


def topics_for(routing_key: str, exchange: str = EXCHANGE) -> list[str]:
    """Return the topics to subscribe to for a routing key.

    They may deliver other events too, because task events arrive in lists of mixed types. For example,
    ``task.failed`` gives ``celeryev/task.*``.
    """
    group = routing_key.split(".", maxsplit=1)[0]
    return [topic_of("*" if group in {EVERYTHING, "*"} else f"{group}.*", exchange)]
