"""Headers that stand in a row, as a table has them and as JSON has them: translated once, and remembered.

Of the headers of a task message, four differ from message to message: `id`, `root_id`, `argsrepr` and `kwargsrepr`.
What stands before, between and behind them is a segment. It is read as a whole sequence of headers, and it may hold
only names that belong to its place; so no name can be there twice, and what is put together of segments and the four
texts is what reading all of it would give.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Any, NamedTuple

import msgspec

from celeriac.model.errors import DecodeError, EncodeError
from celeriac.model.message import without_brokers
from celeriac.wire.amqp.errors import ProtocolError
from celeriac.wire.amqp.fields import decode_table
from celeriac.wire.amqp_headers import DELIVERY_COUNT, entries_of, text_of
from celeriac.wire.times import posix_of

_SEGMENTS_MAX = 1000
_SEGMENT_BYTES_MAX = 1024
"""So many segments are remembered of each place, and none that is longer."""
_COUNT_MAX = (1 << 31) - 1

_VARIED = {"id", "root_id", "argsrepr", "kwargsrepr"}
_length = Struct(">I").pack


class Segment(NamedTuple):
    """A segment as the other side has it: from the value before it to the value behind it."""

    text: bytes
    task: str = ""
    eta_at: float | None = None
    delivery_count: int = 0


class Order(NamedTuple):
    """In which order the headers stand."""

    varied: tuple[str, str, str, str]
    places: tuple[frozenset[str], ...]
    """What may stand before each of the four; behind the last one may be anything else."""

    def fits(self, told: dict[str, Any], place: int) -> bool:
        """Whether these are headers that belong there, and nowhere else."""
        if place < len(self.places):
            return told.keys() <= self.places[place]
        if told.keys() & _VARIED.union(*self.places):
            return False
        return without_brokers(told).keys() == told.keys() - {DELIVERY_COUNT}


CELERYS = Order(
    ("id", "root_id", "argsrepr", "kwargsrepr"),
    (
        frozenset({"lang", "task"}),
        frozenset({"shadow", "eta", "expires", "group", "group_index", "retries", "timelimit"}),
        frozenset({"parent_id"}),
        frozenset(),
    ),
)
"""As Celery and we write them."""

SORTED = Order(
    ("argsrepr", "id", "kwargsrepr", "root_id"),
    (
        frozenset(),
        frozenset({"eta", "expires", "group", "group_index"}),
        frozenset({"ignore_result"}),
        frozenset({"lang", "origin", "parent_id", "replaced_task_nesting", "retries"}),
    ),
)
"""As RabbitMQ hands them over when it has added one: on quorum queues, the count of deliveries."""


class Segments(dict[bytes, "Segment | None"]):
    """What the segments of one place were translated to; None stands for one that is none."""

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


def _segment(text: bytes, told: dict[str, Any]) -> Segment | None:
    task, eta, count = told.get("task"), told.get("eta"), told.get(DELIVERY_COUNT, 0)
    if type(count) is not int or not 0 <= count <= _COUNT_MAX or ("task" in told and not (task and type(task) is str)):
        return None
    if eta is None:
        return Segment(text, task or "", None, count)
    try:
        return Segment(text, task or "", posix_of(eta, "eta"), count) if type(eta) is str else None
    except DecodeError:
        return None


def _in_json(order: Order, place: int, raw: bytes) -> Segment | None:
    """Entries of a table as a piece of JSON."""
    try:
        told, _ = decode_table(_length(len(raw)) + raw)
    except ProtocolError:
        return None
    if not order.fits(told, place):
        return None
    text = text_of(without_brokers(told))[1:-1]
    before = b'"' if place else b"{"
    if place and text:
        before += b","
    if place == len(order.varied):
        return _segment(before + text + b"}", told)
    if place or text:
        text += b","
    return _segment(b'%b%b"%b":"' % (before, text, order.varied[place].encode()), told)


def _in_table(order: Order, place: int, raw: bytes) -> Segment | None:
    """A piece of JSON, with the brace or comma that it begins with, as entries of a table."""
    try:
        told: dict[str, Any] = msgspec.json.decode(b"{" + raw[1:] + b"}") if raw else {}
        entries = entries_of(b"{" + raw[1:] + b"}") if raw else b""
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, EncodeError):
        return None
    if not order.fits(told, place):
        return None
    if place < len(order.varied):
        name = order.varied[place].encode()
        entries += bytes((len(name),)) + name + b"S"
    return _segment(entries, told)


def _maker(
    make: Callable[[Order, int, bytes], Segment | None], order: Order, place: int
) -> Callable[[bytes], Segment | None]:
    return lambda raw: make(order, place, raw)


def segments_in_json(order: Order) -> Sequence[Segments]:
    """For each place, its segments from table to JSON."""
    return [Segments(_maker(_in_json, order, place)) for place in range(len(order.varied) + 1)]


def segments_in_table(order: Order) -> Sequence[Segments]:
    """For each place, its segments from JSON to table."""
    return [Segments(_maker(_in_table, order, place)) for place in range(len(order.varied) + 1)]
