"""Base class and helpers for result backend tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import pytest
from msgspec.structs import replace

from celeriac._core.model.message import Record
from celeriac._core.model.ports import Backend, ResultWaits
from celeriac._core.model.stores.facts import BackendFacts
from celeriac_conformance.base import LONG_WAIT_S, StoreTestBase, prompt_s
from celeriac_conformance.clients import BackgroundCall, scale, sleep_for

_IN_TRANSIT_S = 0.1
"""Time for a notification to arrive, before asserting that it woke no waiter."""


class BackendTestBase(StoreTestBase):
    """Test base class that opens a backend on a fresh store."""

    def setup_method(self) -> None:
        """Open a backend on a fresh store."""
        super().setup_method()
        self.backend = self.open_backend()

    def make(self, url: str) -> Backend:
        """Return a backend that is not open yet."""
        return cast("Backend", self.adapter(url, self.options_with(30.0, url)))

    def open_backend(self, url: str | None = None) -> Backend:
        """Return an open backend that is closed after the test."""
        return cast("Backend", self.open_adapter(self.adapter, url or self.url))

    @property
    def facts(self) -> BackendFacts:
        """The facts of the backend under test."""
        return self.backend.facts

    @property
    def waiter(self) -> ResultWaits:
        """The backend's `waits`. Skips the test if it has none."""
        if self.backend.waits is None:
            pytest.skip(f"{self.facts.name} cannot wait")
        self.backend.waits.declare_reply_queue()
        return self.backend.waits

    def write(self, id: str, state: str = "SUCCESS", payload: bytes = b"1", **fields: Any) -> None:  # noqa: A002 - matches the field name
        """Write one record that this process can read."""
        self.write_all([Record(id, state, payload, **fields)])

    def write_all(self, records: Sequence[Record]) -> None:
        """Write records that this process can read."""
        self.backend.write([replace(each, reply_to=each.reply_to or self.reply_to) for each in records])

    @property
    def reply_to(self) -> str:
        """The `reply_to` that makes a record readable by this process, or "" if none is needed."""
        return self.waiter.address if self.facts.addressed else ""

    def states(self, *ids: str) -> list[str | None]:
        """Return the state of each record, or None for a missing record."""
        return [each.state if each is not None else None for each in self.backend.read(ids)]

    def payload(self, id: str) -> bytes | None:  # noqa: A002 - matches the field name
        """Return the payload of a record, or None if it is missing."""
        found = self.backend.read([id])[0]
        return None if found is None else found.payload

    def blocked_wait(self, *ids: str, waits: ResultWaits | None = None) -> BackgroundCall[Sequence[Record]]:
        """Start a wait on another thread, with a timeout so long that only a wakeup ends it during the test."""
        waiter = waits or self.waiter
        call: BackgroundCall[Sequence[Record]] = BackgroundCall(lambda: waiter.wait(ids, LONG_WAIT_S * scale()))
        call.allow_to_block()
        return call

    def assert_woken_or_unaddressed(self, call: BackgroundCall[Sequence[Record]], id: str) -> None:  # noqa: A002 - as above
        """Assert that a record for `id` without this process's `reply_to` woke the blocked wait.

        If the backend is `addressed`, assert instead that the wait continues until an addressed record is written.
        """
        if self.facts.addressed:
            sleep_for(_IN_TRANSIT_S)
            assert call.running, "the backend is declared addressed, but an unaddressed record ended the wait"
            self.write(id)
        self.assert_woken(call, id)

    def assert_woken(self, call: BackgroundCall[Sequence[Record]], *ids: str) -> None:
        """Assert that the blocked wait returns promptly with the records of `ids`."""
        got = sorted(each.id for each in call.result(prompt_s()))
        assert got == sorted(ids), f"the waiter got {got}, not {sorted(ids)}"
