"""Cached conversion of runs of headers between field table encoding and JSON.

Four headers of a task message vary from message to message: `id`, `root_id`, `argsrepr` and `kwargsrepr`. The runs of
headers before, between and after them are called segments. A segment must parse as a whole sequence of headers and may
contain only the names allowed at its position. No name can therefore occur twice, and joining the converted segments
with the four values gives the same result as converting all headers at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Any, NamedTuple

import msgspec

from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import decode_table
from celeriac.adapters.amqp.messages.headers import DELIVERY_COUNT, json_to_table_entries, table_to_json
from celeriac.model.errors import DecodeError, EncodeError
from celeriac.model.message import strip_broker_headers
from celeriac.wire.headers import parse_header_timestamp

_SEGMENTS_MAX = 1000
_SEGMENT_BYTES_MAX = 1024
"""Limits on the number of cached segments per position, and on the size of each."""
_COUNT_MAX = (1 << 31) - 1

_VARIED = {"id", "root_id", "argsrepr", "kwargsrepr"}
_length = Struct(">I").pack


class Segment(NamedTuple):
    """A segment in the target encoding, reaching from the preceding variable value to the next."""

    text: bytes
    task: str = ""
    eta_at: float | None = None
    delivery_count: int = 0


class HeaderOrder(NamedTuple):
    """An order of task headers that the fast paths recognize."""

    varied: tuple[str, str, str, str]
    allowed: tuple[frozenset[str], ...]
    """The names allowed before each of the four variable headers. Any other name may follow the last one."""

    def position_of(self, name: str) -> int:
        """Return the position of the segment that may contain a header."""
        return next((position for position, names in enumerate(self.allowed) if name in names), len(self.allowed))

    def fits(self, fields: dict[str, Any], position: int) -> bool:
        """Return whether all these headers belong at this position and at no other."""
        if position < len(self.allowed):
            return fields.keys() <= self.allowed[position]
        if fields.keys() & _VARIED.union(*self.allowed):
            return False
        return strip_broker_headers(fields).keys() == fields.keys() - {DELIVERY_COUNT}


CELERY_ORDER = HeaderOrder(
    ("id", "root_id", "argsrepr", "kwargsrepr"),
    (
        frozenset({"lang", "task"}),
        frozenset({"shadow", "eta", "expires", "group", "group_index", "retries", "timelimit"}),
        frozenset({"parent_id"}),
        frozenset(),
    ),
)
"""The order in which Celery and Celeriac write headers."""

SORTED_ORDER = HeaderOrder(
    ("argsrepr", "id", "kwargsrepr", "root_id"),
    (
        frozenset(),
        frozenset({"eta", "expires", "group", "group_index"}),
        frozenset({"ignore_result"}),
        frozenset({"lang", "origin", "parent_id", "replaced_task_nesting", "retries"}),
    ),
)
"""The order in which RabbitMQ delivers headers after adding one, such as the delivery count of a quorum queue."""


class SegmentCache(dict[bytes, "Segment | None"]):
    """A cache of the converted segments of one position. None marks an invalid segment."""

    def __init__(self, make: Callable[[bytes], Segment | None]) -> None:
        super().__init__()
        self._make = make

    def __missing__(self, raw: bytes) -> Segment | None:
        made = self._make(raw)
        if len(raw) <= _SEGMENT_BYTES_MAX:
            if len(self) >= _SEGMENTS_MAX:
                self.clear()
            self[raw] = made
        return made


def _segment(text: bytes, fields: dict[str, Any]) -> Segment | None:
    task = fields.get("task")
    eta = fields.get("eta")
    count = fields.get(DELIVERY_COUNT, 0)
    if (
        type(count) is not int
        or not 0 <= count <= _COUNT_MAX
        or ("task" in fields and not (task and type(task) is str))
    ):
        return None
    if eta is None:
        return Segment(text, task or "", None, count)
    if type(eta) is not str:
        return None
    try:
        return Segment(text, task or "", parse_header_timestamp(eta, "eta"), count)
    except DecodeError:
        return None


def _segment_to_json(order: HeaderOrder, position: int, raw: bytes) -> Segment | None:
    """Convert table entries to a JSON fragment."""
    try:
        fields, _ = decode_table(_length(len(raw)) + raw)
    except ProtocolError:
        return None
    if not order.fits(fields, position):
        return None
    text = table_to_json(strip_broker_headers(fields))[1:-1]
    before = b'"' if position else b"{"
    if position and text:
        before += b","
    if position == len(order.varied):
        return _segment(before + text + b"}", fields)
    if position or text:
        text += b","
    return _segment(b'%b%b"%b":"' % (before, text, order.varied[position].encode()), fields)


def _segment_to_table(order: HeaderOrder, position: int, raw: bytes) -> Segment | None:
    """Convert a JSON fragment, including its leading brace or comma, to table entries."""
    try:
        fields: dict[str, Any] = msgspec.json.decode(b"{" + raw[1:] + b"}") if raw else {}
        entries = json_to_table_entries(b"{" + raw[1:] + b"}") if raw else b""
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, EncodeError):
        return None
    if not order.fits(fields, position):
        return None
    if position < len(order.varied):
        name = order.varied[position].encode()
        entries += bytes((len(name),)) + name + b"S"
    return _segment(entries, fields)


def _bind_converter(
    make: Callable[[HeaderOrder, int, bytes], Segment | None], order: HeaderOrder, position: int
) -> Callable[[bytes], Segment | None]:
    return lambda raw: make(order, position, raw)


def json_segment_caches(order: HeaderOrder) -> Sequence[SegmentCache]:
    """Return one cache per position that converts segments from table encoding to JSON."""
    return [
        SegmentCache(_bind_converter(_segment_to_json, order, position)) for position in range(len(order.varied) + 1)
    ]


def table_segment_caches(order: HeaderOrder) -> Sequence[SegmentCache]:
    """Return one cache per position that converts segments from JSON to table encoding."""
    return [
        SegmentCache(_bind_converter(_segment_to_table, order, position)) for position in range(len(order.varied) + 1)
    ]
