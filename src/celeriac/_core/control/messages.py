"""Control requests and replies, and their encoding as broadcast messages in Celery's format on every broker.

A request is broadcast to all nodes, and each node checks whether it is addressed. A reply goes to the topic that the
request names. Only this module and `celeriac._core.control.client` depend on the format.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase
from typing import Any

import msgspec
from msgspec import Struct

from celeriac._core.model.errors import ContentDisallowed, DecodeError, MissingDependency
from celeriac._core.wire.broadcast import BroadcastMessage, decode_broadcast_envelope, encode_broadcast_envelope
from celeriac._core.wire.patterns import matches
from celeriac._core.wire.serialization.serializers import ACCEPT_DEFAULT, preferred_serializer

SHOWN_MAX = 2000
"""The most tasks that a reply lists in each category, so that frequent requests do not cost megabytes."""
CONTROL_NAME = "celery"
"""The default prefix of request and reply topics."""
REQUEST_BYTES_MAX = 1 << 20
"""Larger requests are refused, because decoding one would block all threads of a node."""
PATTERN_CHARS_MAX = 255
_TOPIC_CHARS_MAX = 255
_LATE_S = 2.0
"""How long after its expiry a request is still accepted, to allow for clock skew."""
_TIME_MAX = 1e18
_EXPIRES_ON_BUS = "celeriac_expires"
_MATCHERS = ("glob", "pcre")
_REPLY_TOPIC = re.compile(r"reply\.[^/\x00-\x1f]+\.pidbox/[^/\x00-\x1f]+")


def control_topic(name: str = CONTROL_NAME) -> str:
    """Return the topic that every node subscribes to, by default ``celery.pidbox``."""
    return f"{name}.pidbox"


def reply_topic(key: str, name: str = CONTROL_NAME) -> str:
    """Return the reply topic for a requester's key. Nodes reply only to topics of this form.

    In ``reply.celery.pidbox/0b5d7c1e-3f62-4a89-9c41-7e2a6d8f1b30``, the slash separates Celery's exchange from its
    routing key.
    """
    return f"reply.{name}.pidbox/{key}"


CONTROL_TOPIC = control_topic()


class MalformedMessage(ValueError):
    """A control message cannot be decoded. The text gives the reason."""


class Request(Struct, frozen=True, omit_defaults=True):
    """A command with its arguments and its destination."""

    command: str
    arguments: Mapping[str, Any] = {}
    destination: tuple[str, ...] | None = None
    """The names of the addressed nodes. None addresses all nodes, or those that match `pattern`."""
    pattern: str | None = None
    matcher: str | None = None
    """The syntax of `pattern`: `glob` (the default, with ``*`` and ``?``) or `pcre` (a regular expression)."""
    ticket: str = ""
    """The id that matches replies to this request."""
    reply_to: str = ""
    """The topic for replies, or "" if none are wanted."""
    expires_at: float | None = None
    """The time in POSIX seconds after which nodes ignore the request."""
    expires_at_on_bus: float | None = None
    """The same time by the clock of the broker's server (`Bus.clock`), if the sender has read that clock.

    Unlike `expires_at`, it holds even if the clocks of the sender and the node differ. Celery does not send it.
    """
    clock: int = 0
    """The sender's logical clock."""

    def concerns(self, node: str) -> bool:
        """Return whether the request addresses the node with this name.

        Raises:
            MalformedMessage: The pattern takes too long to match, or this node lacks the package for its matcher.
        """
        if self.destination is not None:
            return node in self.destination
        if self.pattern is None:
            return True
        if self.matcher == "pcre":
            try:
                return matches(self.pattern, node)
            except (ValueError, MissingDependency) as exc:
                raise MalformedMessage(f"its pattern cannot be used: {exc}") from exc
        return fnmatchcase(node, self.pattern)

    def is_late(self, wall: float) -> bool:
        """Return whether the request has expired at POSIX time `wall`."""
        return self.expires_at is not None and wall > self.expires_at + _LATE_S


class Reply(Struct, frozen=True):
    """One node's reply to a request."""

    ticket: str
    node: str
    answer: Any = None
    clock: int = 0
    """The node's logical clock."""
    unread_queues: tuple[str, ...] = ()
    """The queues whose waiting tasks belong in the answer, but which the node cannot read. It is sent as a header, so
    that the answer keeps the form that Celery's clients expect.
    """


class _Address(Struct):
    exchange: str
    routing_key: str


class _Body(Struct):
    """The body of a request message."""

    method: str
    arguments: dict[str, Any] | None = None
    destination: tuple[str, ...] | None = None
    pattern: str | None = None
    matcher: str | None = None
    ticket: str | None = None
    reply_to: _Address | None = None


def encode_request(request: Request, topic: str = CONTROL_TOPIC, accept: Collection[str] = ACCEPT_DEFAULT) -> bytes:
    """Encode a request with one of the serializers in `accept`.

    Raises:
        EncodeError: An argument cannot be serialized.
    """
    body: dict[str, Any] = {
        "method": request.command,
        "arguments": request.arguments,
        "destination": request.destination,
        "pattern": request.pattern,
        "matcher": None if request.pattern is None else request.matcher or "glob",
    }
    if request.reply_to:
        exchange, _, key = request.reply_to.partition("/")
        body["ticket"] = request.ticket
        body["reply_to"] = {"exchange": exchange, "routing_key": key}

    headers = {"clock": request.clock, "expires": request.expires_at or 0}
    if request.expires_at_on_bus is not None:
        headers[_EXPIRES_ON_BUS] = request.expires_at_on_bus
    return encode_broadcast_envelope(
        body, headers, exchange=topic, persistent=True, serializer=preferred_serializer(accept)
    )


def decode_request(data: bytes, accept: Collection[str] = ACCEPT_DEFAULT) -> Request:
    """Decode a request that uses one of the serializers in `accept`.

    Raises:
        MalformedMessage: The data is not a valid request.
    """
    message = _decode(data, accept)
    try:
        body = msgspec.convert(message.body, _Body)
    except (msgspec.MsgspecError, RecursionError) as exc:
        raise MalformedMessage(str(exc)) from exc

    expires_at = _time_in(message.headers, "expires")
    expires_at_on_bus = _time_in(message.headers, _EXPIRES_ON_BUS)
    clock = message.headers.get("clock")

    matcher = None if body.pattern is None else body.matcher or "glob"
    if body.pattern is not None:
        _check_pattern(body.pattern, matcher)

    reply_to = ""
    if body.reply_to is not None:
        reply_to = f"{body.reply_to.exchange}/{body.reply_to.routing_key}"
        if len(reply_to) > _TOPIC_CHARS_MAX or _REPLY_TOPIC.fullmatch(reply_to) is None:
            raise MalformedMessage(f"reply_to {reply_to[:80]!r} is not a reply topic")

    return Request(
        command=body.method,
        arguments=body.arguments or {},
        destination=body.destination,
        pattern=body.pattern,
        matcher=matcher,
        ticket=body.ticket or "",
        reply_to=reply_to,
        expires_at=expires_at,
        expires_at_on_bus=expires_at_on_bus,
        clock=clock if isinstance(clock, int) else 0,
    )


def _time_in(headers: Mapping[str, Any], name: str) -> float | None:
    """Return the POSIX time in a header, or None if the header is missing or is 0, which stands for no expiry."""
    value = headers.get(name)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise MalformedMessage(f"its header {name!r} is not a number")
    if not -_TIME_MAX < value < _TIME_MAX:
        raise MalformedMessage(f"its header {name!r} is not a valid time")
    return float(value) or None


def _check_pattern(pattern: str, matcher: str | None) -> None:
    if len(pattern) > PATTERN_CHARS_MAX:
        raise MalformedMessage(f"its pattern has more than {PATTERN_CHARS_MAX} characters")
    if matcher not in _MATCHERS:
        raise MalformedMessage(f"its matcher {str(matcher)[:80]!r} is unknown; known are {', '.join(_MATCHERS)}")
    if matcher == "pcre":
        try:
            re.compile(pattern)
        except (re.error, RecursionError, OverflowError) as exc:
            raise MalformedMessage(f"its pattern is not a regular expression: {exc}") from exc


def encode_reply(reply: Reply, reply_to: str, accept: Collection[str] = ACCEPT_DEFAULT) -> bytes:
    """Encode a reply for the topic `reply_to` with one of the serializers in `accept`.

    Raises:
        TypeError, ValueError: The answer cannot be serialized.
    """
    exchange, _, key = reply_to.partition("/")
    # The answer passes through msgspec's JSON before the chosen serializer encodes it. Only that first pass converts
    # unsupported values to text and refuses invalid text.
    body = msgspec.json.decode(msgspec.json.encode({reply.node: reply.answer}, enc_hook=_as_text))
    headers: dict[str, Any] = {"ticket": reply.ticket, "clock": reply.clock}
    if reply.unread_queues:
        headers["unread_queues"] = list(reply.unread_queues)
    return encode_broadcast_envelope(
        body, headers, exchange=exchange, routing_key=key, serializer=preferred_serializer(accept)
    )


def decode_reply(data: bytes, accept: Collection[str] = ACCEPT_DEFAULT) -> Reply:
    """Decode a reply that uses one of the serializers in `accept`.

    Raises:
        MalformedMessage: The data is not a valid reply.
    """
    message = _decode(data, accept, bytes_max=None)
    body = message.body
    ticket = message.headers.get("ticket")
    clock = message.headers.get("clock")
    if not isinstance(body, dict) or len(body) != 1 or not isinstance(ticket, str):
        raise MalformedMessage("it is not a reply: expected an object with one node name and the header 'ticket'")

    ((node, answer),) = body.items()
    queues = message.headers.get("unread_queues")
    unread_queues = tuple(map(str, queues)) if isinstance(queues, list) else ()
    return Reply(ticket, str(node), answer, clock if isinstance(clock, int) else 0, unread_queues)


def _decode(data: bytes, accept: Collection[str], bytes_max: int | None = REQUEST_BYTES_MAX) -> BroadcastMessage:
    if bytes_max is not None and len(data) > bytes_max:
        raise MalformedMessage(f"it has {len(data):,} bytes, more than {bytes_max:,}")
    try:
        return decode_broadcast_envelope(data, accept)
    except (DecodeError, ContentDisallowed) as exc:
        raise MalformedMessage(str(exc)) from exc


def _as_text(value: Any) -> str:
    """Return the repr of a value that JSON cannot represent, such as a class, a function or a path."""
    return value if isinstance(value, str) else repr(value)


def queue_of_task(task: Mapping[str, Any]) -> str | None:
    """Return the queue of a task in a reply to ``inspect``. Celery's workers report only the routing key."""
    info = task.get("delivery_info") or {}
    queue = info.get("queue") or info.get("routing_key")
    return None if queue is None else str(queue)
