"""Base class and helpers for chord store (`ChordStore`) tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from celeriac._core.model.ports import Backend, ChordStore
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.workflows.chords import ChordHeader, CompletedHeader
from celeriac_conformance.base import StoreTestBase
from celeriac_conformance.chords.loops import entry_of, header_result

HOUR_S = 3600.0


def entries_of(tasks: Sequence[str]) -> tuple[bytes, ...]:
    """Return the expected entries for the given header tasks."""
    return tuple(map(entry_of, tasks))


class ChordTestBase(StoreTestBase):
    """Test base class that opens a backend with `chords` on a fresh store."""

    def setup_method(self) -> None:
        """Open a backend on a fresh store."""
        super().setup_method()
        self.open_backend()

    def open_backend(self) -> None:
        """Open a backend that is closed after the test, and make it the one under test."""
        self.backend: Backend = self.open_adapter(self.adapter, self.url)
        self.store = cast("ChordStore", self.backend.chords)

    def open_store(self, url: str | None = None) -> ChordStore:
        """Return the `chords` of another open backend, which is closed after the test."""
        return cast("ChordStore", self.open_adapter(self.adapter, url or self.url).chords)

    def make_backend(self, url: str) -> Backend:
        """Return a backend that is not open yet."""
        return cast("Backend", self.adapter(url, self.options_with(30.0, url)))

    @property
    def facts(self) -> BackendFacts:
        """The facts of the backend under test."""
        return self.backend.facts

    def register_chords(self, group: str, size: int, saved: bytes = b"", expires_s: float | None = HOUR_S) -> None:
        """Register one chord."""
        self.store.register_chords([ChordHeader(group, size, saved, expires_s)])

    def add_result(
        self, group: str, task: str, index: int | None, expires_s: float | None = HOUR_S
    ) -> CompletedHeader | None:
        """Record the result of one header task."""
        return self.store.add_result(header_result(group, task, index, expires_s))
