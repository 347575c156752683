"""The fast path for decoding AMQP task messages with the usual header order (see `celeriac.adapters.amqp.messages.segments`).

Any other message yields None and is left to the general decoder in `celeriac.adapters.amqp.messages.tasks`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

import msgspec

from celeriac.adapters.amqp.messages.marks import NO_MARKS, DeliveryMarks, parse_app_id
from celeriac.adapters.amqp.messages.segments import (
    CELERY_ORDER,
    SORTED_ORDER,
    HeaderOrder,
    Segment,
    json_segment_caches,
)
from celeriac.model.message import Message
from celeriac.wire.headers import UNREADABLE

_TEXTS_MAX = 1000
_QUEUES_MAX = 1000
_TEMPLATES_MAX = 4
"""Number of templates tried per queue. Most queues carry one or two kinds of message."""
_LAYOUTS_MAX = 4096
_ID_BYTES = 36
"""Length of the task ids that clients generate."""
_REPLY_TO, _APP_ID = 0x02, 0x08
_CLASS = b"\x00\x3c"
_FLAGS_AT = 12
_MODES = {2: b"", 1: b'{"delivery_mode":1}'}
"""Maps a delivery mode to the corresponding `Message.properties`."""

_length = struct.Struct(">I").pack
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
        at, reply_to, marks = 0, "", NO_MARKS
        if self._has_reply_to:
            at = 1 + raw[0]
            reply_to = raw[1:at].decode()
        if self._has_app_id:
            begin = at + 1
            at = begin + raw[at]
            found = parse_app_id(raw[begin:at].decode())
            if found is None or found[1]:
                return None
            marks = found[0]
        return (reply_to, marks) if at == len(raw) else None


_types = _ContentTypeCache()
_trailers = {flags: _TrailerCache(flags) for flags in (b"\xfe\x00", b"\xfe\x08", b"\xfc\x00", b"\xfc\x08")}
"""One cache for each usual combination of property flags."""


class _SharedFields(NamedTuple):
    """The fields of a message other than its id, `argsrepr`, `kwargsrepr` and body."""

    task: str
    content_type: str
    content_encoding: str
    priority: int | None
    eta_at: float | None
    properties: bytes
    delivery_count: int


class _Template(NamedTuple):
    """The common parts of messages that differ only in their id, `argsrepr` and `kwargsrepr`."""

    number: int
    is_sorted: bool
    begin: bytes
    """The property flags, content type and content encoding."""
    pieces: tuple[bytes, ...]
    """The bytes before, between and after the four variable values, up to the correlation id, without their lengths."""
    texts: tuple[bytes, ...]
    """The same pieces as JSON."""
    table_bytes: int
    """Size of the header table without `argsrepr` and `kwargsrepr`."""
    size_bytes: int
    """Size of the content header without those two values and the bytes after the correlation id."""
    args_at: int
    """Offset of the length prefix of `argsrepr`."""
    to_kwargs: int
    """Distance from `args_at` to the length prefix of `kwargsrepr` if `argsrepr` is empty."""
    trailers: _TrailerCache
    shared: _SharedFields


class _Layout(NamedTuple):
    """A template specialized for given lengths of `argsrepr` and `kwargsrepr`, so that all offsets are fixed."""

    cut: Callable[[bytes], tuple[bytes, ...]]
    """Splits a content header into five fixed pieces, the four values between them, and the correlation id."""
    fixed: tuple[bytes, ...]


_templates: dict[str, list[_Template]] = {}
_NO_TEMPLATES: list[_Template] = []
_layouts: dict[tuple[int, int, int], _Layout] = {}
"""Keyed by the template number and the lengths of `argsrepr` and `kwargsrepr`."""
_numbers = count()


def decode_message_fast(header: bytes, body: bytes, queue: str) -> tuple[Message, DeliveryMarks, int] | None:
    """Return a delivery's (message, marks, delivery count), or None if it needs the general decoder."""
    if not header.startswith(_CLASS):
        return None
    try:
        for template in _templates.get(queue, _NO_TEMPLATES):
            found = _decode_by_template(template, header, body, queue)
            if found is not None:
                return found
        return _decode_by_segments(header, body, queue)
    except (IndexError, KeyError, struct.error, UnicodeDecodeError):
        return None


# -------------------------------------------------------------------------------------------------------- by template


def _decode_by_template(
    template: _Template, header: bytes, body: bytes, queue: str
) -> tuple[Message, DeliveryMarks, int] | None:
    """Decode the message if it matches `template`, else return None."""
    number, is_sorted, _, _, texts, _, size_bytes, args_at, to_kwargs, trailers, shared = template
    spare_bytes = len(header) - size_bytes
    if spare_bytes < 0:
        return None
    args_bytes = _length_at(header, args_at)[0]
    if args_bytes > spare_bytes:
        return None
    kwargs_bytes = _length_at(header, args_at + args_bytes + to_kwargs)[0]
    varied_bytes = args_bytes + kwargs_bytes
    if varied_bytes > spare_bytes:
        return None
    layout = _layouts.get((number, args_bytes, kwargs_bytes)) or _build_layout(template, args_bytes, kwargs_bytes)
    begin, one, second, two, third, three, fourth, four, last, message_id = layout[0](header)
    if (begin, second, third, fourth, last) != layout[1] or not message_id == two == (four if is_sorted else one):
        return None
    trailer = trailers[header[size_bytes + varied_bytes :]]
    if trailer is None or _needs_escaping(b"".join((one, three, four))):
        return None
    headers = b"".join((texts[0], one, texts[1], two, texts[2], three, texts[3], four, texts[4]))
    if not headers.isascii():
        headers.decode()  # validates each piece too, because ASCII separates them
    return _build_message(message_id, headers, body, queue, shared, trailer)


def _build_layout(template: _Template, args_bytes: int, kwargs_bytes: int) -> _Layout:
    sizes = (args_bytes, _ID_BYTES, kwargs_bytes, _ID_BYTES)
    if not template.is_sorted:
        sizes = (_ID_BYTES, _ID_BYTES, args_bytes, kwargs_bytes)
    *before, last = template.pieces
    fixed = [piece + _length(size) for piece, size in zip(before, sizes, strict=True)]
    fixed[0] = template.begin + _length(template.table_bytes + args_bytes + kwargs_bytes) + fixed[0]
    between = "".join(f"{len(piece)}s{size}s" for piece, size in zip(fixed, sizes, strict=True))
    made = _Layout(struct.Struct(f"{_FLAGS_AT}x{between}{len(last)}s{_ID_BYTES}s").unpack_from, (*fixed, last))
    if len(_layouts) >= _LAYOUTS_MAX:
        _layouts.clear()
    _layouts[template.number, args_bytes, kwargs_bytes] = made
    return made


def _build_message(
    message_id: bytes,
    headers: bytes,
    body: bytes,
    queue: str,
    shared: _SharedFields,
    trailer: tuple[str, DeliveryMarks],
) -> tuple[Message, DeliveryMarks, int]:
    task, content_type, content_encoding, priority, eta_at, properties, delivery_count = shared
    reply_to, marks = trailer
    message = Message(
        message_id.decode(),
        task,
        queue,
        headers,
        body,
        content_type,
        content_encoding,
        priority,
        eta_at,
        reply_to,
        properties,
    )
    return message, marks, delivery_count


# -------------------------------------------------------------------------------------------------------- by segments


class _SplitPlan:
    """The steps for splitting a table whose headers are in a given order."""

    __slots__ = ("id_at", "is_sorted", "last", "steps")

    def __init__(self, order: HeaderOrder) -> None:
        *before, self.last = json_segment_caches(order)
        marks = [bytes((len(name),)) + name.encode() + b"S" for name in order.varied]
        self.steps = [(mark, len(mark) + 4, known) for mark, known in zip(marks, before, strict=True)]
        self.id_at = order.varied.index("id")
        self.is_sorted = order is SORTED_ORDER


_celery_plan, _sorted_plan = _SplitPlan(CELERY_ORDER), _SplitPlan(SORTED_ORDER)


def _decode_by_segments(header: bytes, body: bytes, queue: str) -> tuple[Message, DeliveryMarks, int] | None:
    trailers = _trailers[header[_FLAGS_AT : _FLAGS_AT + 2]]
    begin = 16 + header[14]
    begin += header[begin - 1]
    content_type, content_encoding = _types[header[14:begin]]
    start = begin + 4
    end = start + int(_length_at(header, begin)[0])
    # The headers are followed by the delivery mode, the priority, the correlation id and the trailer.
    at = end + 3 + header[end + 2]
    message_id = header[end + 3 : at]
    properties = _MODES.get(header[end])
    trailer = trailers[header[at:]]
    if trailer is None or properties is None or content_type == UNREADABLE or not message_id:
        return None
    cut = _split_table(header, start, end)
    if cut is None or cut.values[cut.plan.id_at] != message_id:
        return None
    last = cut.segments[-1]
    task = last.task if cut.plan.is_sorted else cut.segments[0].task
    if not task:
        return None
    shared = _SharedFields(
        task,
        content_type or "application/json",
        content_encoding or "utf-8",
        header[end + 1] or None,
        cut.segments[1].eta_at,
        properties,
        last.delivery_count,
    )
    texts = tuple(segment.text for segment in cut.segments)
    one, two, three, four = cut.values
    if _needs_escaping(b"".join(cut.values)):
        one, two, three, four = [_encode(value.decode())[1:-1] for value in cut.values]
    elif cut.is_known and len(message_id) == _ID_BYTES:
        _cache_template(cut, header[_FLAGS_AT:begin], header[end : end + 3], texts, shared, queue)
    headers = b"".join((texts[0], one, texts[1], two, texts[2], three, texts[3], four, texts[4]))
    if not headers.isascii():
        headers.decode()  # validates UTF-8, as above
    return _build_message(message_id, headers, body, queue, shared, trailer)


class _SplitTable(NamedTuple):
    """A table split into segments and the four values between them."""

    plan: _SplitPlan
    segments: list[Segment]
    values: list[bytes]
    pieces: list[bytes]
    """The segments in their table encoding."""
    is_known: bool
    """Whether all segments were already cached."""


def _split_table(data: bytes, at: int, limit: int) -> _SplitTable | None:
    plan = _celery_plan if data.startswith(b"\x04lang", at) else _sorted_plan
    segments, values, pieces, is_known = [], [], [], True
    for mark, size, known in plan.steps:
        found = data.find(mark, at, limit)
        if found < 0:
            return None
        raw = data[at:found]
        is_known = is_known and raw in known
        segment = known[raw]
        if segment is None:
            return None
        begin = found + size
        pieces.append(data[at : begin - 4])
        at = begin + _length_at(data, begin - 4)[0]
        segments.append(segment)
        values.append(data[begin:at])
    raw = data[at:limit]
    is_known = is_known and raw in plan.last
    last = plan.last[raw]
    if last is None or at > limit:
        return None
    return _SplitTable(plan, [*segments, last], values, [*pieces, raw], is_known)


def _cache_template(
    cut: _SplitTable, begin: bytes, modes: bytes, texts: tuple[bytes, ...], shared: _SharedFields, queue: str
) -> None:
    """Cache a template for this message if its id equals its root id."""
    one, two, _, four = cut.values
    is_sorted = cut.plan.is_sorted
    if two != (four if is_sorted else one):
        return
    pieces = (*cut.pieces[:-1], cut.pieces[-1] + modes)
    first, second, third, fourth, _ = (len(piece) for piece in pieces)
    value_bytes = 4 + _ID_BYTES
    args_at = _FLAGS_AT + len(begin) + 4 + first
    to_kwargs = 4 + (second + value_bytes + third if is_sorted else fourth)
    if not is_sorted:
        args_at += value_bytes + second + value_bytes + third
    table_bytes = sum(map(len, cut.pieces)) + 4 * len(cut.values) + 2 * _ID_BYTES
    size_bytes = _FLAGS_AT + len(begin) + 4 + table_bytes + len(modes) + _ID_BYTES
    template = _Template(
        next(_numbers),
        is_sorted,
        begin,
        pieces,
        texts,
        table_bytes,
        size_bytes,
        args_at,
        to_kwargs,
        _trailers[begin[:2]],
        shared,
    )
    if len(_templates) >= _QUEUES_MAX:
        _templates.clear()
    _templates[queue] = [template, *_templates.get(queue, _NO_TEMPLATES)[: _TEMPLATES_MAX - 1]]
