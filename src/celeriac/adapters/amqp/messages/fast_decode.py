"""The fast path for decoding AMQP task messages with the usual header order (see `celeriac.adapters.amqp.messages.segments`).

Any other message yields None and is left to the general decoder in `celeriac.adapters.amqp.messages.tasks`.
"""

from __future__ import annotations

import re
import struct
from typing import NamedTuple

import msgspec

from celeriac.adapters.amqp.messages.marks import NO_MARKS, DeliveryMarks, parse_app_id
from celeriac.adapters.amqp.messages.segments import (
    CELERY_ORDER,
    SORTED_ORDER,
    HeaderOrder,
    Segment,
    SegmentCache,
    json_segment_caches,
)
from celeriac.model.message import Message
from celeriac.wire.headers import UNREADABLE

_TEXTS_MAX = 1000
_REPLY_TO = 0x02
_APP_ID = 0x08
_CLASS = b"\x00\x3c"
_FLAGS_AT = 12
_CONTENT_TYPE_AT = 14
_LENGTH_BYTES = 4
_MODES = {2: b"", 1: b'{"delivery_mode":1}'}
"""Maps a delivery mode to the corresponding `Message.properties`."""

_length_at = struct.Struct(">I").unpack_from
_needs_escaping = re.compile(rb'[\x00-\x1f"\\]').search
_encode = msgspec.json.Encoder().encode


class _ContentTypeCache(dict[bytes, tuple[str, str]]):
    """A cache from two consecutive encoded short strings to (content type, content encoding)."""

    def __missing__(self, raw: bytes) -> tuple[str, str]:
        size = raw[0]
        made = raw[1 : size + 1].decode(), raw[size + 2 :].decode()
        if len(self) >= _TEXTS_MAX:
            self.clear()
        self[raw] = made
        return made


class _TrailerCache(dict[bytes, "tuple[str, DeliveryMarks] | None"]):
    """A cache from the bytes after the correlation id to (reply_to, marks), for one set of property flags.

    None means that the general decoder is needed.
    """

    def __init__(self, flags: bytes) -> None:
        super().__init__()
        self._has_reply_to = flags[0] & _REPLY_TO != 0
        self._has_app_id = flags[1] & _APP_ID != 0

    def __missing__(self, raw: bytes) -> tuple[str, DeliveryMarks] | None:
        made = self._parse(raw)
        if len(self) >= _TEXTS_MAX:
            self.clear()
        self[raw] = made
        return made

    def _parse(self, raw: bytes) -> tuple[str, DeliveryMarks] | None:
        at = 0
        reply_to = ""
        marks = NO_MARKS
        if self._has_reply_to:
            at = 1 + raw[0]
            reply_to = raw[1:at].decode()
        if self._has_app_id:
            begin = at + 1
            at = begin + raw[at]
            found = parse_app_id(raw[begin:at].decode())
            if found is None:
                return None
            marks, has_extra = found
            if has_extra:
                return None
        return (reply_to, marks) if at == len(raw) else None


_types = _ContentTypeCache()
_trailers = {flags: _TrailerCache(flags) for flags in (b"\xfe\x00", b"\xfe\x08", b"\xfc\x00", b"\xfc\x08")}
"""One cache for each usual combination of property flags."""


class _SplitStep(NamedTuple):
    """How to find one variable header, and to convert the segment before it."""

    marker: bytes
    """The header's name and type, as a table encodes them."""
    to_value: int
    """The distance in bytes from the start of the marker to the value."""
    segments: SegmentCache


class _SplitPlan:
    """The steps for splitting a table whose headers are in a given order."""

    __slots__ = ("eta_position", "id_position", "last_segments", "steps", "task_position")

    def __init__(self, order: HeaderOrder) -> None:
        *caches, self.last_segments = json_segment_caches(order)
        self.steps: list[_SplitStep] = []
        for name, cache in zip(order.varied, caches, strict=True):
            marker = bytes((len(name),)) + name.encode() + b"S"
            self.steps.append(_SplitStep(marker, len(marker) + _LENGTH_BYTES, cache))
        self.id_position = order.varied.index("id")
        """The position of the task id among the variable values."""
        self.task_position = order.position_of("task")
        self.eta_position = order.position_of("eta")
        """The positions of the segments that contain these two headers."""


_celery_plan = _SplitPlan(CELERY_ORDER)
_sorted_plan = _SplitPlan(SORTED_ORDER)


def decode_message_fast(header: bytes, body: bytes, queue: str) -> tuple[Message, DeliveryMarks, int] | None:
    """Return a delivery's (message, marks, delivery count), or None if it needs the general decoder."""
    if not header.startswith(_CLASS):
        return None
    try:
        return _decode(header, body, queue)
    except (IndexError, KeyError, struct.error, UnicodeDecodeError):
        return None


def _decode(header: bytes, body: bytes, queue: str) -> tuple[Message, DeliveryMarks, int] | None:
    # The properties, in order: content type, content encoding, header table, delivery mode, priority, correlation id
    # and the trailer. A short string starts with its length in one byte.
    trailers = _trailers[header[_FLAGS_AT:_CONTENT_TYPE_AT]]
    encoding_at = _CONTENT_TYPE_AT + 1 + header[_CONTENT_TYPE_AT]
    table_at = encoding_at + 1 + header[encoding_at]
    entries_at = table_at + _LENGTH_BYTES
    mode_at = entries_at + _length_at(header, table_at)[0]
    priority_at = mode_at + 1
    id_at = priority_at + 1
    trailer_at = id_at + 1 + header[id_at]

    content_type, content_encoding = _types[header[_CONTENT_TYPE_AT:table_at]]
    properties = _MODES.get(header[mode_at])
    message_id = header[id_at + 1 : trailer_at]
    trailer = trailers[header[trailer_at:]]
    if trailer is None or properties is None or content_type == UNREADABLE or not message_id:
        return None
    reply_to, marks = trailer

    plan = _celery_plan if header.startswith(b"\x04lang", entries_at) else _sorted_plan
    split = _split_table(plan, header, entries_at, mode_at)
    if split is None:
        return None
    segments, values = split
    task = segments[plan.task_position].task
    if not task or values[plan.id_position] != message_id:
        return None
    message = Message(
        id=message_id.decode(),
        task=task,
        queue=queue,
        headers=_join_as_json(segments, values),
        body=body,
        content_type=content_type or "application/json",
        content_encoding=content_encoding or "utf-8",
        priority=header[priority_at] or None,
        eta_at=segments[plan.eta_position].eta_at,
        reply_to=reply_to,
        properties=properties,
    )
    return message, marks, segments[-1].delivery_count


def _split_table(plan: _SplitPlan, data: bytes, at: int, end: int) -> tuple[list[Segment], list[bytes]] | None:
    """Split the table entries in ``data[at:end]`` into five segments and the four values between them."""
    segments = []
    values = []
    for marker, to_value, cache in plan.steps:
        marker_at = data.find(marker, at, end)
        if marker_at < 0:
            return None
        segment = cache[data[at:marker_at]]
        if segment is None:
            return None
        value_at = marker_at + to_value
        at = value_at + _length_at(data, value_at - _LENGTH_BYTES)[0]
        segments.append(segment)
        values.append(data[value_at:at])
    last = plan.last_segments[data[at:end]]
    if last is None or at > end:
        return None
    segments.append(last)
    return segments, values


def _join_as_json(segments: list[Segment], values: list[bytes]) -> bytes:
    """Return the headers as JSON. Raises UnicodeDecodeError if a value is not UTF-8."""
    if _needs_escaping(b"".join(values)):
        values = [_encode(value.decode())[1:-1] for value in values]
    first, second, third, fourth, last = segments
    one, two, three, four = values
    headers = b"".join((first.text, one, second.text, two, third.text, three, fourth.text, four, last.text))
    if not headers.isascii():
        headers.decode()  # validates each value too, because ASCII separates them
    return headers
