"""An incremental frame parser that turns the bytes received from a server into batches of events.

A message is several frames on one channel: a method frame such as basic.deliver, a content header, and any number of
body frames. Frames of other channels may come in between, so the parser assembles one message for each channel.

Deliveries have a fast path. All deliveries to one consumer with the same exchange and routing key have the same
*delivery source*, and their method frames differ only in the delivery tag and the redelivered flag. The parser caches
the constant bytes of each source (`_Source`), and then takes a whole message with a few comparisons.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Any, Literal, NamedTuple, Union

import msgspec

from celeriac.adapters.amqp.codec.errors import ProtocolError

FRAME_MAX_DEFAULT = 131_072
"""Maximum size of a whole frame in bytes, until another is negotiated."""
BODY_BYTES_MAX = 512 * 1024 * 1024
"""Maximum total size of the bodies being received at once. No server accepts a larger message."""
OVERHEAD = 8
"""Size of a frame's header and end marker."""
FRAME_END = 0xCE

_METHOD = 1
_HEADER = 2
_BODY = 3
_KINDS = frozenset({1, 2, 3, 8})
_SOURCES_MAX = 1000
"""Maximum number of cached (consumer, destination) pairs. A connection normally sees few."""

_DELIVERY = b"\x00\x3c\x00\x3c"
"""This and the next four are the first bytes of a method's payload: the class id (60 for basic) and the method id."""
_GET_OK = b"\x00\x3c\x00\x47"
_RETURNED = b"\x00\x3c\x00\x32"
_ACK = b"\x00\x3c\x00\x50"
_NACK = b"\x00\x3c\x00\x78"

_frame_at = Struct(">BHI").unpack_from
_size_at = Struct(">Q").unpack_from
_pair_at = Struct(">HH").unpack_from
_CLASS_ID = 60
_CLASS = b"\x00\x3c"
_HEADER_BYTES_MIN = 14
_CONFIRM_BYTES = 13
_FRAME_HEAD_BYTES = 7
_HEAD_SEEN_BYTES = 12
"""Size of a content header up to its property flags."""

_between_at = Struct(">BBHI").unpack_from
"""Unpacks the end marker of one frame and the header of the next."""
_between = Struct(">BBH").pack
"""Packs the same fields, without the size."""
_frame = Struct(">BHI").pack

TAG_BYTES = 9
"""Size of a delivery tag and the flag byte that follows it."""

tag_at = Struct(">QB").unpack_from
_count_at = Struct(">I").unpack_from
_code_at = Struct(">H").unpack_from


class Method(NamedTuple):
    """A method without content. `celeriac.adapters.amqp.codec.replies.read_method` parses its arguments."""

    channel: int
    class_id: int
    method_id: int
    args: bytes


class Deliver(msgspec.Struct, frozen=True, gc=False):
    """A message delivered to a consumer (basic.deliver)."""

    channel: int
    consumer_tag: str
    delivery_tag: int
    redelivered: bool
    exchange: str
    routing_key: str
    header: bytes
    """The payload of the content header, to be parsed by `decode_properties`."""
    body: bytes


class GetOk(NamedTuple):
    """A message returned by basic.get (basic.get-ok)."""

    channel: int
    delivery_tag: int
    redelivered: bool
    exchange: str
    routing_key: str
    messages: int
    """Number of messages left in the queue."""
    header: bytes
    body: bytes


class BasicReturn(NamedTuple):
    """A mandatory message that could not be routed to any queue (basic.return). Its confirm follows."""

    channel: int
    code: int
    text: str
    exchange: str
    routing_key: str
    header: bytes
    body: bytes


class PublisherConfirm(NamedTuple):
    """A publisher confirm, positive if `ok`, for the message numbered `tag` on this channel.

    With `multiple` it covers all messages up to `tag`, or all outstanding messages if `tag` is 0.
    """

    channel: int
    tag: int
    multiple: bool
    ok: bool


class HeartbeatFrame(NamedTuple):
    """A heartbeat."""

    channel: Literal[0] = 0


Event = Union[Method, Deliver, GetOk, BasicReturn, PublisherConfirm, HeartbeatFrame]

_HEARTBEAT_EVENT = HeartbeatFrame()


class _PartialMessage:
    """A message whose method frame has arrived, and whose header and body frames are still expected on its channel."""

    __slots__ = ("chunks", "fields", "header", "kind", "received_bytes", "size_bytes")

    def __init__(self, kind: type, fields: tuple[Any, ...]) -> None:
        self.kind = kind
        """The class of the event to create: `Deliver`, `GetOk` or `BasicReturn`."""
        self.fields = fields
        """The fields of that event between the channel and the header, from the method frame."""
        self.header: bytes | None = None
        self.size_bytes = 0
        self.received_bytes = 0
        self.chunks: list[bytes] = []


class _Source(NamedTuple):
    """The cached data shared by all deliveries to one consumer with the same exchange and routing key."""

    layout: Callable[[bytes, int], tuple[Any, ...]]
    """Unpacks the method frame and the content header up to its flags.

    The fields are `begin`, the delivery tag, the flag byte, `middle`, and the content header's size, class and body
    size.
    """
    size_bytes: int
    """Number of bytes that `layout` consumes."""
    begin: bytes
    """The bytes before the delivery tag: the head of the method frame, the method's ids and the consumer tag."""
    middle: bytes
    """The bytes after the flag byte: exchange, routing key, end marker, and the next frame's kind and channel."""
    channel: int
    consumer_tag: str
    exchange: str
    routing_key: str


def _build_source(channel: int, consumer_tag: bytes, destination: bytes) -> _Source:
    """Build a `_Source` from the encoded exchange and routing key in `destination`. Raises ProtocolError."""
    exchange, routing_key = parse_destination(destination)

    method = b"".join((_DELIVERY, bytes((len(consumer_tag),)), consumer_tag))
    begin = _frame(_METHOD, channel, len(method) + TAG_BYTES + len(destination)) + method
    middle = destination + _between(FRAME_END, _HEADER, channel)
    # In the format, "Q?" is the delivery tag and the flag. "IHxxQ" is the payload size of the header frame, the class
    # id, two unused bytes and the size of the body.
    layout = Struct(f">{len(begin)}sQ?{len(middle)}sIHxxQ")

    return _Source(
        layout=layout.unpack_from,
        size_bytes=layout.size,
        begin=begin,
        middle=middle,
        channel=channel,
        consumer_tag=decode_short_string(consumer_tag),
        exchange=exchange,
        routing_key=routing_key,
    )


class FrameParser:
    """The parser for the incoming bytes of one connection, from the first byte on. Not thread-safe.

    The caller updates `frame_max` once it has been negotiated.
    """

    __slots__ = (
        "_buffered_bytes",
        "_failure",
        "_have",
        "_need",
        "_partial",
        "_pieces",
        "_sources",
        "body_bytes_max",
        "frame_max",
        "header_bytes_max",
        "made_progress",
    )

    def __init__(self, frame_max: int = FRAME_MAX_DEFAULT, body_bytes_max: int = BODY_BYTES_MAX) -> None:
        self.frame_max = frame_max
        self.body_bytes_max = body_bytes_max
        self.header_bytes_max = 0
        """Maximum size of a content header, if headers may exceed `frame_max`."""
        self.made_progress = False
        """Whether the last `feed` completed a frame. Bytes that complete no frame do not show that the peer is alive.
        """

        self._pieces: list[bytes] = []
        """The input that has not been parsed, because it is no complete frame."""
        self._have = 0
        """The number of bytes in `_pieces`."""
        self._need = OVERHEAD
        """The number of bytes that `_pieces` must reach before parsing can go on."""
        self._partial: dict[int, _PartialMessage] = {}
        """By channel, the message that is being received."""
        self._buffered_bytes = 0
        """The total size of the body frames that those messages have received."""
        self._sources: dict[tuple[int, bytes, bytes], _Source] = {}
        """By channel, consumer tag, and encoded exchange and routing key."""
        self._failure: ProtocolError | None = None

    def feed(self, data: bytes) -> list[Event]:
        """Consume `data` and return the events that it completes, in order.

        Raises:
            ProtocolError: The input is invalid. Events earlier in the same `data` are lost, and every later call raises
                too.
        """
        if self._failure is not None:
            raise ProtocolError(str(self._failure))

        self._have += len(data)
        if self._have < self._need:
            self._pieces.append(data)
            self.made_progress = False
            return []

        if self._pieces:
            self._pieces.append(data)
            data = b"".join(self._pieces)
            self._pieces = []

        events: list[Event] = []
        try:
            at = self._parse(data, events)
        except ProtocolError as exc:
            self._failure = exc
            self._partial.clear()
            raise

        self._have = len(data) - at
        self.made_progress = at > 0
        if self._have:
            self._pieces = [data[at:]]
        return events

    def _parse(self, data: bytes, events: list[Event]) -> int:
        """Parse all complete frames and return the offset of the remainder. Set `_need` to the size it must reach."""
        at = 0
        end = len(data)
        partial = self._partial
        size_max = self.frame_max - OVERHEAD

        while end - at >= OVERHEAD:
            kind, channel, size = _frame_at(data, at)
            # A frame is its kind (1 byte), channel (2), payload size (4), payload and end marker (1).
            # A heartbeat is b"\x08" + b"\x00\x00" + b"\x00\x00\x00\x00" + b"\xce".
            start = at + 7
            stop = start + size

            is_too_large = size > size_max and (kind != _HEADER or size > self.header_bytes_max)
            if is_too_large or kind not in _KINDS:
                raise _invalid_frame_error(data, at, self.frame_max)
            if stop >= end:
                self._need = size + OVERHEAD
                return at
            if data[stop] != FRAME_END:
                raise ProtocolError(f"a frame of {size} bytes lacks its end marker")
            at = stop + 1

            if kind == _METHOD:
                if partial and channel in partial:
                    raise ProtocolError(f"a method frame arrived in the middle of a message on channel {channel}")
                if data.startswith(_DELIVERY, start):
                    at = self._deliver(data, start, stop, channel, events)
                else:
                    self._method(data[start:stop], channel, events)
            elif kind == _BODY:
                self._body(data[start:stop], channel, events)
            elif kind == _HEADER:
                self._header(data[start:stop], channel, events)
            else:
                events.append(_parse_heartbeat(channel, size))

        self._need = OVERHEAD
        return at

    def _deliver(self, data: bytes, start: int, stop: int, channel: int, events: list[Event]) -> int:
        """Parse the basic.deliver at `start:stop`, plus any frames the fast path can take. Return the end offset."""
        # The payload is the method's ids (4 bytes), the length of the consumer tag (1), that tag from `name`, the
        # delivery tag and flag from `at`, and the exchange and routing key from `begin`.
        name = start + 5
        at = name + data[start + 4]
        begin = at + TAG_BYTES
        if begin > stop:
            raise ProtocolError("a basic.deliver is truncated")

        cache_key = channel, data[name:at], data[begin:stop]
        source = self._sources.get(cache_key)
        if source is None:
            if len(self._sources) >= _SOURCES_MAX:
                self._sources.clear()
            source = _build_source(*cache_key)
            self._sources[cache_key] = source

        first = start - _FRAME_HEAD_BYTES
        at = self._parse_deliveries_fast(source, data, first, events)
        if at == first:
            # The fast path took nothing, so the header and the body follow frame by frame.
            number, redelivered = tag_at(data, begin - TAG_BYTES)
            fields = (source.consumer_tag, number, redelivered != 0, source.exchange, source.routing_key)
            self._partial[channel] = _PartialMessage(Deliver, fields)
            at = stop + 1
        return at

    def _parse_deliveries_fast(self, source: _Source, data: bytes, at: int, events: list[Event]) -> int:
        """Parse consecutive deliveries from `source` and return the end offset.

        This fast path handles only complete, valid messages with a single body frame. It stops at anything else, which
        is then parsed frame by frame.
        """
        layout, size_bytes, begin, middle, channel, consumer_tag, exchange, routing_key = source
        data_bytes = len(data)
        last = data_bytes - size_bytes
        to_header = size_bytes - _HEAD_SEEN_BYTES
        size_max = self.frame_max - OVERHEAD
        body_max = min(size_max, self.body_bytes_max - self._buffered_bytes)

        while at <= last:
            head, number, redelivered, between, size, class_id, body_bytes = layout(data, at)
            if head != begin or between != middle:
                break

            # The content header is at `start:stop`. It must be followed by one complete body frame with the whole body.
            start = at + to_header
            stop = start + size
            body_at = stop + OVERHEAD
            end: int = body_at + body_bytes
            if (
                end >= data_bytes
                or data[end] != FRAME_END
                or _between_at(data, stop) != (FRAME_END, _BODY, channel, body_bytes)
                or class_id != _CLASS_ID
                or not _HEADER_BYTES_MIN <= size <= size_max
                or not 0 < body_bytes <= body_max
            ):
                break

            header = data[start:stop]
            body = data[body_at:end]
            events.append(Deliver(channel, consumer_tag, number, redelivered, exchange, routing_key, header, body))
            at = end + 1
        return at

    def _method(self, payload: bytes, channel: int, events: list[Event]) -> None:
        begin = payload[:4]
        if begin in (_ACK, _NACK):
            if len(payload) != _CONFIRM_BYTES:
                raise ProtocolError(f"a confirm has an invalid size of {len(payload)} bytes")
            tag, bits = tag_at(payload, 4)
            events.append(PublisherConfirm(channel, tag, bits & 1 != 0, begin == _ACK))
        elif begin == _GET_OK:
            self._partial[channel] = _PartialMessage(GetOk, parse_get_ok(payload))
        elif begin == _RETURNED:
            self._partial[channel] = _PartialMessage(BasicReturn, parse_return(payload))
        elif len(begin) == len(_ACK):
            class_id, method_id = _pair_at(payload)
            events.append(Method(channel, class_id, method_id, payload[4:]))
        else:
            raise ProtocolError(f"a method of {len(payload)} bytes is too short")

    def _header(self, payload: bytes, channel: int, events: list[Event]) -> None:
        content = self._partial.get(channel)
        if content is None or content.header is not None:
            raise ProtocolError(f"a content header arrived without its method on channel {channel}")
        if len(payload) < _HEADER_BYTES_MIN or not payload.startswith(_CLASS):
            raise ProtocolError("a content header is not a valid message header")
        size = int(_size_at(payload, 4)[0])
        if size + self._buffered_bytes > self.body_bytes_max:
            raise ProtocolError(f"a message of {size} bytes exceeds the limit of {self.body_bytes_max}")
        content.header = payload
        content.size_bytes = size
        if not size:
            self._complete(content, payload, channel, events)

    def _body(self, payload: bytes, channel: int, events: list[Event]) -> None:
        content = self._partial.get(channel)
        if content is None or content.header is None:
            raise ProtocolError(f"a body arrived without its content header on channel {channel}")
        content.received_bytes += len(payload)
        self._buffered_bytes += len(payload)
        if content.received_bytes > content.size_bytes or self._buffered_bytes > self.body_bytes_max:
            raise ProtocolError(f"a message declared as {content.size_bytes} bytes exceeds that size or the body limit")
        if payload:
            content.chunks.append(payload)
        if content.received_bytes == content.size_bytes:
            self._complete(content, content.header, channel, events)

    def _complete(self, content: _PartialMessage, header: bytes, channel: int, events: list[Event]) -> None:
        del self._partial[channel]
        self._buffered_bytes -= content.received_bytes
        events.append(content.kind(channel, *content.fields, header, b"".join(content.chunks)))


def _invalid_frame_error(data: bytes, at: int, frame_max: int) -> ProtocolError:
    begin = data[at : at + OVERHEAD]
    if begin.startswith(b"AMQP"):
        return ProtocolError(f"the server uses a protocol other than AMQP 0-9-1: {begin!r}")
    kind, _, size = _frame_at(data, at)
    if kind in _KINDS:
        return ProtocolError(f"a frame of {size + OVERHEAD} bytes exceeds the negotiated maximum of {frame_max}")
    return ProtocolError(f"the bytes {begin!r} are not the start of an AMQP 0-9-1 frame")


def _parse_heartbeat(channel: int, size: int) -> HeartbeatFrame:
    if channel or size:
        raise ProtocolError(f"an invalid heartbeat arrived on channel {channel} with {size} bytes")
    return _HEARTBEAT_EVENT


def decode_short_string(raw: bytes) -> str:
    """Decode a short string, replacing invalid UTF-8."""
    return raw.decode("utf-8", "replace")


def _read_short_strings(raw: bytes, at: int, count: int) -> tuple[tuple[str, ...], int]:
    """Read `count` short strings at offset `at` and return them with their end offset."""
    found: list[str] = []
    for _ in range(count):
        start = at + 1
        if start > len(raw):
            raise ProtocolError("a method frame is truncated")
        at = start + raw[at]
        found.append(decode_short_string(raw[start:at]))
    if at > len(raw):
        raise ProtocolError("a string is longer than the method that contains it")
    return tuple(found), at


def parse_destination(raw: bytes) -> tuple[str, str]:
    """Parse an exchange name and a routing key. Raises ProtocolError."""
    (exchange, key), end = _read_short_strings(raw, 0, 2)
    if end != len(raw):
        raise ProtocolError("unexpected bytes follow the routing key")
    return exchange, key


def parse_get_ok(payload: bytes) -> tuple[int, bool, str, str, int]:
    """Parse basic.get-ok into (delivery tag, redelivered, exchange, routing key, messages left). Raises ProtocolError."""
    at = 4 + TAG_BYTES
    if len(payload) < at:
        raise ProtocolError("a basic.get-ok is truncated")
    tag, redelivered = tag_at(payload, 4)
    (exchange, key), end = _read_short_strings(payload, at, 2)
    if len(payload) != end + 4:
        raise ProtocolError("a basic.get-ok does not end with a message count")
    return tag, redelivered != 0, exchange, key, _count_at(payload, end)[0]


def parse_return(payload: bytes) -> tuple[int, str, str, str]:
    """Parse basic.return into (reply code, reply text, exchange, routing key). Raises ProtocolError."""
    at = 4 + 2
    if len(payload) < at:
        raise ProtocolError("a basic.return is truncated")
    (text, exchange, key), end = _read_short_strings(payload, at, 3)
    if end != len(payload):
        raise ProtocolError("unexpected bytes follow the routing key")
    return _code_at(payload, 4)[0], text, exchange, key
