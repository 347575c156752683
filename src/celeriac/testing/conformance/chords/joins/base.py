"""Base class and helpers for chord store (`ChordStore`) tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from celeriac.model.chords import ChordHeader, CompletedHeader
from celeriac.model.facts import BackendFacts
from celeriac.model.ports import Backend, ChordStore
from celeriac.testing.conformance.base import StoreTestBase
from celeriac.testing.conformance.joins.loops import entry_of, part

HOUR_S = 3600.0


def entries_of(tasks: Sequence[str]) -> tuple[bytes, ...]:
    """Return the expected entries for the given header tasks."""
    return tuple(map(entry_of, tasks))


class JoinsTestBase(StoreTestBase):
    """Test base class that opens a backend implementing `ChordStore` on a fresh store."""

    def setup_method(self) -> None:
        """Open a chord store on a fresh store."""
        super().setup_method()
        self.joins = self.open_joins()

    def open_joins(self, url: str | None = None) -> ChordStore:
        """Return another open instance that is closed after the test."""
        return cast("ChordStore", self.open_adapter(self.adapter, url or self.url))

    def make_joins(self, url: str) -> Any:
        """Return an instance that is not open yet. It implements both `ChordStore` and `Backend`."""
        return self.adapter(url, self.options_with(30.0, url))

    @staticmethod
    def close(joins: ChordStore) -> None:
        """Close a chord store. Every `ChordStore` under test is also a `Backend`."""
        cast("Backend", joins).close()

    @property
    def facts(self) -> BackendFacts:
        """The facts of the backend under test."""
        return cast("Backend", self.joins).facts

    def register_chords(self, group: str, size: int, saved: bytes = b"", expires_s: float | None = HOUR_S) -> None:
        """Register one chord."""
        self.joins.register_chords([ChordHeader(group, size, saved, expires_s)])

    def add_part(
        self, group: str, task: str, index: int | None, expires_s: float | None = HOUR_S
    ) -> CompletedHeader | None:
        """Record the result of one header task."""
        return self.joins.add_result(part(group, task, index, expires_s))
