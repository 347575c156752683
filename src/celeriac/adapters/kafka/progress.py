"""Which records of a partition are unfinished, in the form that is committed with an offset. No I/O.

Kafka keeps one offset for each group and partition, and up to 4,096 characters of metadata beside it. The offset is
that of the oldest unfinished record, which is all that Celery reads. The metadata describes the records after it.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

import msgspec

_CHARS_MAX = 4096
_T = TypeVar("_T")


class Unfinished(NamedTuple):
    """A record that was delivered and is not acknowledged."""

    deliveries: int
    holder: str
    """The id of the `Member` that claimed it last."""


class Span(msgspec.Struct, array_like=True):
    """Consecutive offsets in the same state."""

    first: int
    count: int
    deliveries: int = 0
    holder: str = ""

    def offsets(self) -> range:
        """Return the offsets."""
        return range(self.first, self.first + self.count)


@dataclass
class PartitionState:
    """The state of a partition. A record before `next` is finished unless it is in `unfinished`."""

    next: int = 0
    """The first offset that was never delivered."""
    unfinished: dict[int, Unfinished] = field(default_factory=dict)
    """In ascending order of offsets."""

    @classmethod
    def decode(cls, offset: int, metadata: str | None) -> PartitionState:
        """Return the state in a commit, which may also be Celery's. A negative offset means that there is none."""
        stored = _unpack(metadata, tuple[int, int, list[Span]])
        # A tool that moves the offset may keep the metadata, which then no longer applies.
        if stored is None or stored[0] != offset:
            return cls(max(0, offset))
        _, next_offset, spans = stored
        return cls(
            next_offset, {each: Unfinished(span.deliveries, span.holder) for span in spans for each in span.offsets()}
        )

    @property
    def oldest(self) -> int:
        """The offset to commit: nothing before it is unfinished."""
        return next(iter(self.unfinished), self.next)

    def spans(self) -> list[Span]:
        """Return the unfinished records as spans."""
        return _spans(self.unfinished.items())

    def encode(self) -> str:
        """Return the metadata. If it would be too long, the newest records are described as never delivered."""
        spans = self.spans()
        next_offset = self.next
        while len(text := _pack((self.oldest, next_offset, spans))) > _CHARS_MAX:
            kept = len(spans) * 3 // 4
            next_offset = spans[kept].first
            del spans[kept:]
        return text

    def wanted_from(self, offset: int) -> int:
        """Return the first offset from `offset` on whose record is not finished."""
        return next((each for each in self.unfinished if each >= offset), max(offset, self.next))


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

    def encode(self) -> str:
        """Return the metadata. If it would be too long, records are left out, and so are delivered again."""
        state = Unfinished(0, "")
        held = _spans((each, state) for each in sorted(self.held))
        finished = _spans((each, state) for each in sorted(self.finished))
        while len(text := _pack((self.until_at, held, finished))) > _CHARS_MAX:
            longer = max(held, finished, key=len)
            del longer[len(longer) * 3 // 4 :]
        return text


def _spans(records: Iterable[tuple[int, Unfinished]]) -> list[Span]:
    spans: list[Span] = []
    continuation = None
    for offset, state in records:
        if (offset, state) == continuation:
            spans[-1].count += 1
        else:
            spans.append(Span(offset, 1, *state))
        continuation = (offset + 1, state)
    return spans


def _offsets(spans: Iterable[Span]) -> frozenset[int]:
    return frozenset(offset for span in spans for offset in span.offsets())


def _pack(value: object) -> str:
    return base64.b64encode(zlib.compress(msgspec.json.encode(value))).decode()


def _unpack(text: str | None, kind: type[_T]) -> _T | None:
    try:
        return msgspec.json.decode(zlib.decompress(base64.b64decode(text or "")), type=kind)
    except (ValueError, zlib.error, msgspec.DecodeError):  # written by another program
        return None
