"""The fast path for decoding AMQP task messages, which reads in full only the first message of each shape.

A content header consists of values that vary between messages, and the constant bytes between them. The values are the
ids, the task's name, the arguments, the sender, the custom headers and the like. Messages with the same constants have
one *header shape*. If their values also have the same lengths, they have one *header layout*, and one call cuts all
values out.

Any other message yields None and is left to the general decoder in `celeriac.adapters.amqp.messages.tasks`.

The decoder tries the known layouts first. If none fits, it walks a tree of the known shapes, matching one constant and
skipping one value at a time. If that fails too, it may learn the shape, by decoding this message in full.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, count, pairwise
from operator import itemgetter
from typing import Any

import msgspec
from msgspec import Struct, field

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.message import OWN_NAME_START, Head, Message, strip_broker_headers
from celeriac._core.wire.headers import STANDARD_HEADERS, UNREADABLE, parse_header_timestamp
from celeriac._core.wire.protocol2 import NO_LINKS, decode_head, decode_head_fields
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import VALUE_BYTES, decode_table
from celeriac.adapters.amqp.codec.properties import decode_properties
from celeriac.adapters.amqp.messages.headers import DELIVERY_COUNT, parse_count, table_to_json, to_json_value
from celeriac.adapters.amqp.messages.marks import NO_MARKS, DeliveryMarks, parse_app_id

_CACHED_MAX = 512
"""The most shapes, and the most header sizes with layouts. Beyond that all are forgotten."""
_LAYOUTS_PER_SIZE = 2
_LEARN_STRIDE = 31
"""After `_LEARN_FIRST` misses only one in this many is learned from, since that does not pay if all messages differ."""
_LEARN_FIRST = 128
_TIME_LIMITS_MAX = 32
"""With more distinct time limits than this, they seem to be computed for each call, and become a value."""
_CONSTANT_BYTES_MAX = 2048
_HEADER_BYTES_MAX = 128 * 1024
"""Even if all of these bytes are escaped, the JSON stays below the size that `decode_head` refuses."""

_CLASS_BYTES = 2
_FLAGS_AT = 12
_CONTENT_TYPE_AT = 14
_LENGTH_BYTES = 4
_TEXT = ord("S")
_TYPE_NAME = b"__type__"
"""Marks a typed value of extended JSON, which can make `decode_head` fail."""
_UNDERSCORE = ord("_")
"""Part of both names that `_has_special_value` looks for, and much quicker to find."""
_BACKSLASH = ord("\\")
_SIGNED_INTEGERS = b"bsIlL"
_LAST_PROPERTIES = {
    b"\xfe\x00": (True, True, False),
    b"\xfe\x08": (True, True, True),
    b"\xfc\x00": (True, False, False),
    b"\xfc\x08": (True, False, True),
}
"""For the usual property flags, whether there is a correlation id, a reply address and an app id."""
_IN_TABLE = slice(-4)
_AFTER_TABLE = slice(-4, None)
"""The last values of every message are its priority and those three, which are empty if absent."""
_MODES: dict[int | None, bytes] = {2: b"", 1: b'{"delivery_mode":1}'}
"""Maps a delivery mode to the corresponding `Message.properties`."""

_FIELDS = ("id", "task", "shadow", "eta", "expires", "root_id", "parent_id", "group", "argsrepr", "kwargsrepr")
"""The text headers that a `Message` or a `Head` has as fields."""
_COUNTS = {DELIVERY_COUNT, "x-acquired-count"}
_VALUE_TAGS = {
    **dict.fromkeys(STANDARD_HEADERS | _COUNTS, b""),
    **dict.fromkeys((*_FIELDS, "origin", "cancel_scope"), b"S"),
    "group_index": _SIGNED_INTEGERS,
    "stamps": b"F",
}
"""By standard header, the AMQP type tags with which it counts as a value. With any other tag it is a constant, so b""
means always. A custom header is not listed, and is a value with any type.
"""
_LINKS = slice(-len(NO_LINKS), None)
_PLACEHOLDER = "\x00"

_length = struct.Struct(">I").pack
_length_at = struct.Struct(">I").unpack_from
_encode = msgspec.json.Encoder().encode
_read_text = bytes.decode


class _Shape(Struct, frozen=True, gc=False):
    """What the general decoders have found in the constants of a message."""

    template: bytes
    """The headers as JSON, with ``%b`` for each value."""
    text_template: bytes
    """The same with ``"%b"``. If all values are text that needs no escapes, their bytes can be inserted as they are."""
    readers: Sequence[Callable[[bytes], Any]] | None
    """The function that decodes each value of the table, or None if all are text."""
    pick_fields: Callable[[list[Any]], tuple[Any, ...]]
    """Selects `_FIELDS` from the values. The last item of its list stands for an absent header."""
    content_type: str
    content_encoding: str
    properties: bytes
    delivery_count: int
    head: Head
    """The head of a message with empty values and no links."""
    has_varied_limits: bool
    """Whether the header ``timelimit`` is a value. The time limits in `head` then do not apply to each message."""


class _Layout(Struct, frozen=True, gc=False):
    """The positions of the values in a content header."""

    shape: _Shape
    constants: tuple[bytes, ...]
    """The bytes between the values, including all length prefixes."""
    cut_constants: Callable[[bytes], tuple[bytes, ...]]
    """Returns the bytes at the positions of the constants. A header has this layout if they equal `constants`."""
    cut_values: Callable[[bytes], tuple[bytes, ...]]


class _Prefix(Struct):
    """A value in the tree of known shapes, whose edges are the constants."""

    value_bytes: int | None = None
    """None for a value with a length prefix."""
    children: dict[bytes, _Prefix] = field(default_factory=dict)
    constant_sizes: Sequence[int] = ()
    """The distinct lengths of the keys of `children`, longest first."""
    shape: _Shape | None = None
    """Set in a leaf, whose value is the priority."""

    def add(self, constant: bytes, value_bytes: int | None) -> _Prefix:
        """Return the child behind a constant, which is created if necessary."""
        self.constant_sizes = sorted({*self.constant_sizes, len(constant)}, reverse=True)
        return self.children.setdefault(constant, _Prefix(value_bytes))


class FastDecoder:
    """A decoder that remembers a bounded number of shapes and layouts. Not thread-safe."""

    def __init__(self) -> None:
        self._roots: dict[bytes, _Prefix] = {}
        """A tree for each combination of the constants before the header table."""
        self._layouts: dict[int, tuple[_Layout, ...]] = {}
        """By the size of a content header, the latest layouts of that size."""
        self._value_tags = dict(_VALUE_TAGS)
        """A copy of `_VALUE_TAGS`, in which ``timelimit`` becomes a value after too many distinct `_time_limits`."""
        self._time_limits: set[tuple[float | None, float | None]] = set()
        self._shape_count = 0
        self._shape_misses = count()
        self._layout_misses = count()

    def decode(self, header: bytes, body: bytes, queue: str) -> tuple[Message, DeliveryMarks, int, Head] | None:
        """Return a delivery's (message, marks, delivery count, head), or None if it needs the general decoder."""
        # A known layout is tried first, and then a known shape, which `_match` may learn from this message.
        try:
            for layout in self._layouts.get(len(header), ()):
                if layout.cut_constants(header) == layout.constants:
                    return _assemble(layout.shape, layout.cut_values(header), body, queue)

            found = self._match(header)
            if found is None:
                return None
            shape, spans = found
            if _should_learn(next(self._layout_misses)):
                self._learn_layout(header, shape, spans)
            return _assemble(shape, tuple([header[start:end] for start, end in spans]), body, queue)
        except (IndexError, struct.error, UnicodeDecodeError, ProtocolError, DecodeError):
            return None

    def _match(self, header: bytes) -> tuple[_Shape, list[tuple[int, int]]] | None:
        """Return the shape of a content header, and the start and end of each value."""
        # The properties, in order: content type, content encoding, header table, delivery mode, priority and
        # `_LAST_PROPERTIES`. A short string starts with its length in one byte.
        last_properties = _LAST_PROPERTIES.get(header[_FLAGS_AT:_CONTENT_TYPE_AT])
        if last_properties is None or len(header) > _HEADER_BYTES_MAX:
            return None

        encoding_at = _CONTENT_TYPE_AT + 1 + header[_CONTENT_TYPE_AT]
        table_at = encoding_at + 1 + header[encoding_at]
        entries_at = table_at + _LENGTH_BYTES
        priority_at = entries_at + _length_at(header, table_at)[0] + 1

        root_key = header[:_CLASS_BYTES] + header[_FLAGS_AT:table_at]
        found = _follow(self._roots.get(root_key), header, entries_at, priority_at)
        if found is None and _should_learn(next(self._shape_misses)):
            self._learn_shape(root_key, header, entries_at, priority_at)
            found = _follow(self._roots.get(root_key), header, entries_at, priority_at)
        if found is None:
            return None

        # Add the spans of the three last properties. A present one starts after its length byte; an absent one is
        # empty.
        _, spans = found
        at = priority_at + 1
        for is_present in last_properties:
            start = at + is_present
            at = start + header[at] if is_present else start
            spans.append((start, at))
        return found if at == len(header) else None

    def _learn_shape(self, root_key: bytes, header: bytes, entries_at: int, priority_at: int) -> None:
        constants, tags = _split_table(header[entries_at:priority_at], self._value_tags)
        shape = _build_shape(header, tags)
        if shape is None or sum(map(len, constants)) > _CONSTANT_BYTES_MAX:
            return

        self._time_limits.add((shape.head.time_limit_s, shape.head.soft_time_limit_s))
        if len(self._time_limits) > _TIME_LIMITS_MAX:
            self._value_tags["timelimit"] = b"A"

        self._shape_count += 1
        # A full cache is emptied, and the shapes that are still in use are learned again.
        if self._shape_count % _CACHED_MAX == 0:
            self._roots.clear()

        prefix = self._roots.setdefault(root_key, _Prefix())
        for constant, tag in zip(constants[:-1], tags.values(), strict=True):
            prefix = prefix.add(constant, VALUE_BYTES.get(tag))
        prefix.add(constants[-1], value_bytes=1).shape = shape

    def _learn_layout(self, header: bytes, shape: _Shape, spans: list[tuple[int, int]]) -> None:
        # The sizes alternate between a constant and a value. Each format reads one kind ("s") and skips the other
        # ("x").
        sizes = tuple(end - start for start, end in pairwise(chain([_FLAGS_AT], *spans)))
        # The size of the body, before the flags, is neither a constant nor a value.
        cut_constants = struct.Struct((b"2s10x" + b"%ds%dx" * len(spans)) % sizes).unpack
        cut_values = struct.Struct((b"12x" + b"%dx%ds" * len(spans)) % sizes).unpack
        layout = _Layout(shape, cut_constants(header), cut_constants, cut_values)
        if len(self._layouts) >= _CACHED_MAX:
            self._layouts.clear()
        self._layouts[len(header)] = (layout, *self._layouts.get(len(header), ()))[:_LAYOUTS_PER_SIZE]


def _should_learn(misses: int) -> bool:
    return misses < _LEARN_FIRST or misses % _LEARN_STRIDE == 0


def _follow(
    prefix: _Prefix | None, header: bytes, at: int, priority_at: int
) -> tuple[_Shape, list[tuple[int, int]]] | None:
    """Follow a tree through a header table. Return the shape, and the start and end of each value up to the priority."""
    spans = []
    while prefix is not None:
        children = prefix.children
        for constant_bytes in prefix.constant_sizes:
            start = at + constant_bytes
            if prefix := children.get(header[at:start]):
                break
        else:
            return None

        size = prefix.value_bytes
        if size is None:
            (size,) = _length_at(header, start)
            if not size and header[start - 1] != _TEXT:
                return None  # an empty table is a constant, of a shape that is quicker to read
            start += _LENGTH_BYTES
        at = start + size
        spans.append((start, at))

        if prefix.shape is not None:
            return (prefix.shape, spans) if start == priority_at else None
    return None


def _assemble(
    shape: _Shape, pieces: tuple[bytes, ...], body: bytes, queue: str
) -> tuple[Message, DeliveryMarks, int, Head] | None:
    """Combine a shape with the encoded values of one message."""
    encoded = pieces[_IN_TABLE]
    priority, correlation_id, reply_to, app_id = pieces[_AFTER_TABLE]
    values: list[Any] = [*map(_read_text, encoded)] if shape.readers is None else _read_all(shape.readers, encoded)
    values_json = _encode(values)
    if shape.readers is None and _BACKSLASH not in values_json:
        headers = shape.text_template % encoded
    else:
        headers = shape.template % tuple(map(_encode, values))

    # A field that the shape lacks has the position -1, and so picks this None.
    values.append(None)
    task_id, task, shadow, eta, expires, root_id, parent_id, group, argsrepr, kwargsrepr = shape.pick_fields(values)
    marks = _read_marks(app_id) if app_id else NO_MARKS
    if marks is None or not task:
        return None
    has_consistent_id = task_id and task_id == correlation_id.decode()
    if not has_consistent_id:
        return None

    eta_at = None if eta is None else parse_header_timestamp(eta, "eta")
    # Both are built in the order of their fields, because keywords take several times as long.
    message = Message(
        task_id,
        task,
        queue,
        headers,
        body,
        shape.content_type,
        shape.content_encoding,
        priority[0] or None,
        eta_at,
        reply_to.decode(),
        shape.properties,
    )

    # The fields of the head that come from constants, such as the retries, are taken from the shape. If the time
    # limits are a value, they have to be decoded from this message.
    shared = decode_head(message) if shape.has_varied_limits else shape.head
    expires_at = None if expires is None else parse_header_timestamp(expires, "expires")
    is_linked = shared.linked or body[_LINKS] != NO_LINKS
    has_special_headers = shared.has_special_headers
    if not has_special_headers and _UNDERSCORE in values_json:
        has_special_headers = _has_special_value(values_json, headers)
    head = Head(
        task_id,
        task,
        shadow,
        expires_at,
        shared.retries,
        shared.time_limit_s,
        shared.soft_time_limit_s,
        shared.ignore_result,
        root_id,
        parent_id,
        group,
        argsrepr or "",
        kwargsrepr or "",
        is_linked,
        has_special_headers,
    )
    return message, marks, shape.delivery_count, head


def _has_special_value(values_json: bytes, headers: bytes) -> bool:
    """Return whether the values make `Head.has_special_headers` true."""
    if values_json.find(OWN_NAME_START) < 0 and values_json.find(_TYPE_NAME) < 0:
        return False
    _, has_special_headers = decode_head_fields(headers)
    return has_special_headers


def _read_all(readers: Sequence[Callable[[bytes], Any]], encoded: Sequence[bytes]) -> list[Any]:
    return [readers[position](value) for position, value in enumerate(encoded)]


def _read_marks(app_id: bytes) -> DeliveryMarks | None:
    """Return the delivery marks (attempts, crashes and copy id) that Celeriac has stored in an `app_id`.

    Returns None if the general decoder is needed: another producer wrote the `app_id`, or it announces the header
    ``x-celeriac``.
    """
    marks, has_extra = parse_app_id(app_id.decode()) or (None, False)
    return None if has_extra else marks


def _read_integer(value: bytes) -> int:
    return int.from_bytes(value, "big", signed=True)


def _read_other(tag: int, value: bytes) -> Any:
    """Decode a value that is neither text nor an integer, as the only entry of a table, with an empty name."""
    prefix = b"" if tag in VALUE_BYTES else _length(len(value))
    entry = b"\x00%c%b%b" % (tag, prefix, value)
    table, _ = decode_table(_length(len(entry)) + entry)
    if _encode(table).find(_TYPE_NAME) >= 0:
        raise DecodeError("the value may be an invalid typed value")
    return to_json_value(table[""])


def _split_table(data: bytes, value_tags: dict[str, bytes]) -> tuple[list[bytes], dict[str, int]]:
    """Split the entries of a header table into constants and values.

    Args:
        data: The encoded entries, followed by the one byte of the delivery mode.
        value_tags: Which headers count as values, in the form of `_VALUE_TAGS`.

    Returns:
        The constants, and the type tag of each value by its header's name. Each constant ends with the type tag of the
            value that follows it, except for the last one, which ends with the delivery mode.
    """
    constants = []
    tags = {}
    names = set()
    at = constant_at = 0

    while at < len(data) - 1:
        tag_at = at + 1 + data[at]
        name = data[at + 1 : tag_at].decode()
        if name in names:
            raise ProtocolError("a header is repeated")
        names.add(name)

        tag = data[tag_at]
        at = tag_at + 1
        size = VALUE_BYTES.get(tag)
        if size is None:
            (size,) = _length_at(data, at)
            at += _LENGTH_BYTES
        at += size

        can_vary = size or tag == _TEXT
        if can_vary and (name not in value_tags or tag in value_tags[name]):
            constants.append(data[constant_at : tag_at + 1])
            tags[name] = tag
            constant_at = at
    return [*constants, data[constant_at:]], tags


def _build_shape(header: bytes, tags: dict[str, int]) -> _Shape | None:
    """Decode the constants of a content header. `tags` has the type of each header that is a value."""
    _, sent = decode_properties(header)
    table = sent.table()
    task_headers = strip_broker_headers(table)
    placeholder = _encode(_PLACEHOLDER)
    text = table_to_json(task_headers | dict.fromkeys(tags, _PLACEHOLDER))

    # A shape cannot represent these cases, in order: an unusual delivery mode, an unreadable message, a broker's header
    # other than the counts, no task name among the values, a typed value, a field of the message among the constants,
    # and placeholders that do not match the values.
    if (
        sent.delivery_mode not in _MODES
        or sent.content_type == UNREADABLE
        or table.keys() - task_headers.keys() - _COUNTS
        or "task" not in tags
        or _TYPE_NAME in text
        or any(table.get(name) is not None for name in _FIELDS if name not in tags)
        or text.count(placeholder) != len(tags)
    ):
        return None

    escaped = text.replace(b"%", b"%%")
    template = escaped.replace(placeholder, b"%b")
    readers = [*map(_reader_of, tags.values())]
    empty_values = tuple(b'""' if tag == _TEXT else b"null" for tag in tags.values())
    positions = {name: position for position, name in enumerate(tags)}

    return _Shape(
        template=template,
        text_template=escaped.replace(placeholder, b'"%b"'),
        readers=None if set(readers) == {_read_text} else readers,
        pick_fields=itemgetter(*[positions.get(name, -1) for name in _FIELDS]),
        content_type=sent.content_type or "application/json",
        content_encoding=sent.content_encoding or "utf-8",
        properties=_MODES[sent.delivery_mode],
        delivery_count=parse_count(table.get(DELIVERY_COUNT)),
        head=decode_head(Message("id", "", "", template % empty_values, NO_LINKS)),
        has_varied_limits="timelimit" in tags,
    )


def _reader_of(tag: int) -> Callable[[bytes], Any]:
    if tag == _TEXT:
        return _read_text
    return _read_integer if tag in _SIGNED_INTEGERS else partial(_read_other, tag)
