"""Which records of a partition are unfinished, in the form that is committed with an offset. No I/O.

Kafka keeps one offset for each group and partition, and a few thousand characters of metadata beside it. The offset is
that of the oldest unfinished record, which is all that Celery reads. The metadata describes the records after it.

Only the member that owns a partition can commit its `PartitionState`. Two further values are stored as the metadata
of commits, in groups of their own: a `Report` and a `Demand`.
"""

from __future__ import annotations

import base64
import bisect
import math
import zlib
from collections.abc import Iterable, Iterator, MutableMapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple, TypeVar

import msgspec

METADATA_CHARS_MAX = 4096
"""The default of the server's ``offset.metadata.max.bytes``."""
_FIRST = attrgetter("first")
_T = TypeVar("_T")


class Unfinished(NamedTuple):
    """A record that was delivered and is not acknowledged."""

    deliveries: int
    claimant: str
    """The id of the `Member` that claimed it last."""


class Span(msgspec.Struct, array_like=True):
    """Consecutive offsets in the same state."""

    first: int
    count: int
    deliveries: int = 0
    claimant: str = ""

    def offsets(self) -> range:
        """Return the offsets."""
        return range(self.first, self.first + self.count)


class SpanMap(MutableMapping[int, Unfinished]):
    """Unfinished records by ascending offset. They are kept as spans, so that a commit does not visit each of them."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self.spans = list(spans)

    def __len__(self) -> int:
        return sum(span.count for span in self.spans)

    def __iter__(self) -> Iterator[int]:
        return (offset for span in self.spans for offset in span.offsets())

    def __getitem__(self, offset: int) -> Unfinished:
        span = self.spans[self._index_of(offset)]
        return Unfinished(span.deliveries, span.claimant)

    def __setitem__(self, offset: int, state: Unfinished) -> None:
        spans = self.spans
        index = len(spans)
        if spans and offset < spans[-1].first + spans[-1].count:
            self.pop(offset, None)
            index = bisect.bisect(spans, offset, key=_FIRST)
        before = spans[index - 1] if index else None
        if (
            before is not None
            and before.first + before.count == offset
            and (before.deliveries, before.claimant) == state
        ):
            before.count += 1
        else:
            spans.insert(index, Span(offset, 1, *state))

    def __delitem__(self, offset: int) -> None:
        index = self._index_of(offset)
        span = self.spans[index]
        if offset > span.first:
            self.spans.insert(index, Span(span.first, offset - span.first, span.deliveries, span.claimant))
            index += 1
        span.count -= offset + 1 - span.first
        span.first = offset + 1
        if not span.count:
            del self.spans[index]

    def _index_of(self, offset: int) -> int:
        index = bisect.bisect(self.spans, offset, key=_FIRST) - 1
        if index < 0 or offset >= self.spans[index].first + self.spans[index].count:
            raise KeyError(offset)
        return index


@dataclass
class PartitionState:
    """The state of a partition. A record before `next` is finished unless it is in `unfinished`."""

    next: int = 0
    """The first offset that was never delivered."""
    unfinished: SpanMap = field(default_factory=SpanMap)
    is_restored: bool = False
    """Whether this is a copy from the state store that is not committed yet."""

    @classmethod
    def decode(cls, offset: int, metadata: str | None) -> PartitionState:
        """Return the state in a commit, which may also be Celery's. A negative offset means that there is none."""
        stored = _unpack(metadata, tuple[int, int, list[Span]])
        # The metadata starts with the offset for which it was written. A tool that moves the offset may keep the
        # metadata, which then no longer applies.
        if stored is None or stored[0] != offset:
            return cls(max(0, offset))
        _, next_offset, spans = stored
        return cls(next_offset, SpanMap(spans))

    @property
    def oldest(self) -> int:
        """The offset to commit: nothing before it is unfinished."""
        return self.unfinished.spans[0].first if self.unfinished.spans else self.next

    def encode(self, chars_max: int = METADATA_CHARS_MAX) -> str:
        """Return the metadata. If it would be too long, the newest records are described as never delivered."""
        spans = self.unfinished.spans.copy()
        next_offset = self.next
        while len(text := _pack((self.oldest, next_offset, spans))) > chars_max:
            kept = len(spans) * 3 // 4
            next_offset = spans[kept].first
            del spans[kept:]
        return text

    def wanted_from(self, offset: int) -> int:
        """Return the first offset from `offset` on whose record is not finished."""
        starts = (span.first for span in self.unfinished.spans if span.first + span.count > offset)
        return max(offset, next(starts, self.next))

    def is_finished(self, offset: int) -> bool:
        """Return whether a record was delivered and acknowledged."""
        return offset < self.next and offset not in self.unfinished


class Report(NamedTuple):
    """What a member says about its claims in a partition that it no longer owns."""

    until_at: float = 0.0
    """When the lease of `held` ends, in POSIX seconds."""
    held: frozenset[int] = frozenset()
    finished: frozenset[int] = frozenset()

    @classmethod
    def decode(cls, metadata: str | None) -> Report:
        """Return the report in a commit, or an empty one."""
        until_at, held, finished = _unpack(metadata, tuple[float, list[Span], list[Span]]) or (0.0, [], [])
        return cls(until_at, _offsets(held), _offsets(finished))

    def encode(self, chars_max: int = METADATA_CHARS_MAX) -> str:
        """Return the metadata. If it would be too long, records are left out, and so are delivered again."""
        held = spans_of(self.held)
        finished = spans_of(self.finished)
        while len(text := _pack((self.until_at, held, finished))) > chars_max:
            longer = max(held, finished, key=len)
            del longer[len(longer) * 3 // 4 :]
        return text


class Demand(NamedTuple):
    """A member's announcement that it wants records. All members of a group overwrite the same one."""

    sent_at: float = 0.0
    """Makes each announcement differ from the one before, which is how other members recognize a new one."""
    busy_s: float = math.inf
    """A member that has been busy for this long should leave its partitions."""

    @classmethod
    def decode(cls, metadata: str | None) -> Demand:
        """Return the announcement in a commit, or one that asks for nothing."""
        return _unpack(metadata, cls) or cls()

    def encode(self) -> str:
        """Return the metadata."""
        return _pack(self)


def spans_of(offsets: Iterable[int]) -> list[Span]:
    """Return offsets as ascending spans."""
    spans: list[Span] = []
    continuation = None
    for offset in sorted(offsets):
        if offset == continuation:
            spans[-1].count += 1
        else:
            spans.append(Span(offset, 1))
        continuation = offset + 1
    return spans


def _offsets(spans: Iterable[Span]) -> frozenset[int]:
    return frozenset[int]().union(*map(Span.offsets, spans))


def _pack(value: object) -> str:
    return base64.b64encode(zlib.compress(msgspec.json.encode(value))).decode()


def _unpack(text: str | None, kind: type[_T]) -> _T | None:
    try:
        return msgspec.json.decode(zlib.decompress(base64.b64decode(text or "")), type=kind)
    except (ValueError, zlib.error, msgspec.DecodeError):  # written by another program
        return None
