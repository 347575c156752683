"""Frames: from the bytes that a server sends to events, as many as a read has brought at once."""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Any, Literal, NamedTuple, Union, cast

from celeriac.wire.amqp.contents import TAG_BYTES, got_of, place_of, returned_of, tag_at, text_of
from celeriac.wire.amqp.errors import ProtocolError

FRAME_MAX_DEFAULT = 131_072
"""Bytes of a whole frame, if nobody has agreed on something else."""
BODY_BYTES_MAX = 512 * 1024 * 1024
"""Of all bodies that are on their way at once; no server takes larger messages."""
OVERHEAD = 8
"""What a frame has around its payload."""
FRAME_END = 0xCE

_METHOD, _HEADER, _BODY, _BEAT = 1, 2, 3, 8
_KINDS = frozenset({1, 2, 3, 8})
_SOURCES_MAX = 1000
"""So many pairs of a consumer and a place are remembered; a connection sees few."""

_DELIVERY = b"\x00\x3c\x00\x3c"
_GOT = b"\x00\x3c\x00\x47"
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
"""Of a content header, up to its flags."""

_between_at = Struct(">BBHI").unpack_from
"""The end of a frame, and the begin of the next one."""
_between = Struct(">BBH").pack
"""The same without its size."""
_frame = Struct(">BHI").pack


class Method(NamedTuple):
    """A method without content; `read_method` says what its arguments mean."""

    channel: int
    class_id: int
    method_id: int
    args: bytes


class Deliver(NamedTuple):
    """A message that a consumer gets."""

    channel: int
    consumer_tag: str
    delivery_tag: int
    redelivered: bool
    exchange: str
    routing_key: str
    header: bytes
    """The content header's payload, which `decode_properties` reads."""
    body: bytes


class Got(NamedTuple):
    """The answer to basic.get where there was a message."""

    channel: int
    delivery_tag: int
    redelivered: bool
    exchange: str
    routing_key: str
    messages: int
    """How many are left in the queue."""
    header: bytes
    body: bytes


class Returned(NamedTuple):
    """A mandatory message that no queue took; its confirm comes behind it."""

    channel: int
    code: int
    text: str
    exchange: str
    routing_key: str
    header: bytes
    body: bytes


class Confirmed(NamedTuple):
    """What the server has taken, or has not: the message with this number on this channel; with `multiple` all up to
    it, and with 0 all there are."""

    channel: int
    tag: int
    multiple: bool
    ok: bool


class Beat(NamedTuple):
    """A heartbeat."""

    channel: Literal[0] = 0


Event = Union[Method, Deliver, Got, Returned, Confirmed, Beat]

_BEAT_EVENT = Beat()
_new = cast("Callable[[type, tuple[Any, ...]], Event]", tuple.__new__)
"""Half the price of a named tuple's own constructor."""


class _Content:
    """A message on its way: its method was here, the rest follows in frames of this channel."""

    __slots__ = ("chunks", "fields", "got_bytes", "header", "kind", "size_bytes")

    def __init__(self, kind: type, fields: tuple[Any, ...]) -> None:
        self.kind = kind
        self.fields = fields
        self.header: bytes | None = None
        self.size_bytes = 0
        self.got_bytes = 0
        self.chunks: list[bytes] = []


class _Source(NamedTuple):
    """What the messages have in common that one consumer gets from one place."""

    layout: Callable[[bytes, int], tuple[Any, ...]]
    """Cuts the method's frame, and the next one up to its flags: what stands before the delivery tag, the tag, the byte
    of bits, what stands behind it, and the content header's size, class and body size."""
    size_bytes: int
    """Of what `layout` cuts."""
    begin: bytes
    middle: bytes
    channel: int
    consumer_tag: str
    exchange: str
    routing_key: str


def _source(channel: int, consumer_tag: bytes, place: bytes) -> _Source:
    """`place` is exchange and routing key, as the method has them. Raises ProtocolError."""
    exchange, routing_key = place_of(place)
    method = b"".join((_DELIVERY, bytes((len(consumer_tag),)), consumer_tag))
    begin = _frame(_METHOD, channel, len(method) + TAG_BYTES + len(place)) + method
    middle = place + _between(FRAME_END, _HEADER, channel)
    layout = Struct(f">{len(begin)}sQB{len(middle)}sIHxxQ")
    return _Source(
        layout.unpack_from, layout.size, begin, middle, channel, text_of(consumer_tag), exchange, routing_key
    )


class Parser:
    """What one connection says, from its first byte on. Not for several threads.

    `frame_max` is set anew when both sides have agreed on it.
    """

    __slots__ = (
        "_failure",
        "_have",
        "_held_bytes",
        "_need",
        "_opened",
        "_pieces",
        "_sources",
        "body_bytes_max",
        "frame_max",
        "header_bytes_max",
        "is_moving",
    )

    def __init__(self, frame_max: int = FRAME_MAX_DEFAULT, body_bytes_max: int = BODY_BYTES_MAX) -> None:
        self.frame_max = frame_max
        self.body_bytes_max = body_bytes_max
        self.header_bytes_max = 0
        """So large a content header may be, where that is more than a frame holds."""
        self.is_moving = False
        """Whether the last bytes have completed a frame; who sends bytes and no frames says nothing."""
        self._pieces: list[bytes] = []
        self._have = 0
        self._need = OVERHEAD
        self._opened: dict[int, _Content] = {}
        self._held_bytes = 0
        self._sources: dict[tuple[int, bytes, bytes], _Source] = {}
        self._failure: ProtocolError | None = None

    def feed(self, data: bytes) -> list[Event]:
        """The events that these bytes complete, in their order.

        Raises ProtocolError, from then on at each call; what the same bytes brought before the mistake is lost.
        """
        if self._failure is not None:
            raise ProtocolError(str(self._failure))
        self._have += len(data)
        if self._have < self._need:
            self._pieces.append(data)
            self.is_moving = False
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
            self._opened.clear()
            raise
        self._have = len(data) - at
        self.is_moving = at > 0
        if self._have:
            self._pieces = [data[at:]]
        return events

    def _parse(self, data: bytes, events: list[Event]) -> int:
        """Where the first frame begins that is not here as a whole; notes how many bytes there must be of it."""
        at, end, opened, size_max = 0, len(data), self._opened, self.frame_max - OVERHEAD
        while end - at >= OVERHEAD:
            kind, channel, size = _frame_at(data, at)
            start = at + 7
            stop = start + size
            if (size > size_max and (kind != _HEADER or size > self.header_bytes_max)) or kind not in _KINDS:
                raise _no_frame(data, at, self.frame_max)
            if stop >= end:
                self._need = size + OVERHEAD
                return at
            if data[stop] != FRAME_END:
                raise ProtocolError(f"a frame of {size} bytes does not end where it says")
            at = stop + 1
            if kind == _METHOD:
                if opened and channel in opened:
                    raise ProtocolError(f"channel {channel} says something else in the middle of a message")
                if data.startswith(_DELIVERY, start):
                    at = self._deliver(data, start, stop, channel, events)
                else:
                    self._method(data[start:stop], channel, events)
            elif kind == _BODY:
                self._body(data[start:stop], channel, events)
            elif kind == _HEADER:
                self._header(data[start:stop], channel, events)
            else:
                events.append(_beat(channel, size))
        self._need = OVERHEAD
        return at

    def _deliver(self, data: bytes, start: int, stop: int, channel: int, events: list[Event]) -> int:
        """Reads the basic.deliver whose payload stands there; with it the rest of the message, and those behind it, as
        far as `_alike` can. Returns the place behind what was read."""
        name = start + 5
        at = name + data[start + 4]
        begin = at + TAG_BYTES
        if begin > stop:
            raise ProtocolError("a basic.deliver is cut short")
        known_by = channel, data[name:at], data[begin:stop]
        source = self._sources.get(known_by)
        if source is None:
            if len(self._sources) >= _SOURCES_MAX:
                self._sources.clear()
            self._sources[known_by] = source = _source(*known_by)
        first = start - _FRAME_HEAD_BYTES
        at = self._alike(source, data, first, events)
        if at == first:
            number, redelivered = tag_at(data, begin - TAG_BYTES)
            fields = (source.consumer_tag, number, redelivered != 0, source.exchange, source.routing_key)
            self._opened[channel] = _Content(Deliver, fields)
            at = stop + 1
        return at

    def _alike(self, source: _Source, data: bytes, at: int, events: list[Event]) -> int:
        """Reads the messages that stand there, as long as they are of this source, each is a content header and one
        body frame, both are here, and nothing is wrong with them. Anything else is left to those who read frame by
        frame. Returns the place behind what was read."""
        layout, size_bytes, begin, middle, channel, consumer_tag, exchange, routing_key = source
        last, size_max = len(data) - size_bytes, self.frame_max - OVERHEAD
        body_max = min(size_max, self.body_bytes_max - self._held_bytes)
        while at <= last:
            head, number, redelivered, between, size, class_id, body_bytes = layout(data, at)
            if head != begin or between != middle:
                break
            start = at + size_bytes - _HEAD_SEEN_BYTES
            stop = start + size
            body_at = stop + OVERHEAD
            end: int = body_at + body_bytes
            if (
                end >= len(data)
                or data[end] != FRAME_END
                or _between_at(data, stop) != (FRAME_END, _BODY, channel, body_bytes)
                or class_id != _CLASS_ID
                or not _HEADER_BYTES_MIN <= size <= size_max
                or not 0 < body_bytes <= body_max
            ):
                break
            fields = (channel, consumer_tag, number, redelivered != 0, exchange, routing_key)
            events.append(_new(Deliver, (*fields, data[start:stop], data[body_at:end])))
            at = end + 1
        return at

    def _method(self, payload: bytes, channel: int, events: list[Event]) -> None:
        begin = payload[:4]
        if begin in (_ACK, _NACK):
            if len(payload) != _CONFIRM_BYTES:
                raise ProtocolError(f"a confirm of {len(payload)} bytes")
            tag, bits = tag_at(payload, 4)
            events.append(Confirmed(channel, tag, bits & 1 != 0, begin == _ACK))
        elif begin == _GOT:
            self._opened[channel] = _Content(Got, got_of(payload))
        elif begin == _RETURNED:
            self._opened[channel] = _Content(Returned, returned_of(payload))
        elif len(begin) == len(_ACK):
            class_id, method_id = _pair_at(payload)
            events.append(Method(channel, class_id, method_id, payload[4:]))
        else:
            raise ProtocolError(f"a method of {len(payload)} bytes")

    def _header(self, payload: bytes, channel: int, events: list[Event]) -> None:
        content = self._opened.get(channel)
        if content is None or content.header is not None:
            raise ProtocolError(f"a content header without its method on channel {channel}")
        if len(payload) < _HEADER_BYTES_MIN or not payload.startswith(_CLASS):
            raise ProtocolError("a content header is none of a message")
        size = int(_size_at(payload, 4)[0])
        if size + self._held_bytes > self.body_bytes_max:
            raise ProtocolError(f"a message of {size} bytes; at most {self.body_bytes_max} are taken")
        content.header = payload
        content.size_bytes = size
        if not size:
            self._complete(content, payload, channel, events)

    def _body(self, payload: bytes, channel: int, events: list[Event]) -> None:
        content = self._opened.get(channel)
        if content is None or content.header is None:
            raise ProtocolError(f"a body without its content header on channel {channel}")
        content.got_bytes += len(payload)
        self._held_bytes += len(payload)
        if content.got_bytes > content.size_bytes or self._held_bytes > self.body_bytes_max:
            raise ProtocolError(f"a message of {content.size_bytes} bytes brings more")
        if payload:
            content.chunks.append(payload)
        if content.got_bytes == content.size_bytes:
            self._complete(content, content.header, channel, events)

    def _complete(self, content: _Content, header: bytes, channel: int, events: list[Event]) -> None:
        del self._opened[channel]
        self._held_bytes -= content.got_bytes
        events.append(_new(content.kind, (channel, *content.fields, header, b"".join(content.chunks))))


def _no_frame(data: bytes, at: int, frame_max: int) -> ProtocolError:
    begin = data[at : at + OVERHEAD]
    if begin.startswith(b"AMQP"):
        return ProtocolError(f"the server speaks another protocol than AMQP 0-9-1: {begin!r}")
    kind, _, size = _frame_at(data, at)
    if kind in _KINDS:
        return ProtocolError(f"a frame of {size + OVERHEAD} bytes; at most {frame_max} were agreed on")
    return ProtocolError(f"no frame of AMQP 0-9-1 begins with {begin!r}")


def _beat(channel: int, size: int) -> Beat:
    if channel or size:
        raise ProtocolError(f"a heartbeat on channel {channel} with {size} bytes")
    return _BEAT_EVENT
