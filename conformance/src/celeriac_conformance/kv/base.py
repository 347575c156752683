"""Base class and helpers for key-value store tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

import pytest

from celeriac._core.model.ports import AtomicKvStore, Backend, KvStore
from celeriac._core.model.stores.facts import BackendFacts
from celeriac_conformance.base import StoreTestBase


class KvTestBase(StoreTestBase):
    """Test base class that opens a backend with `kv` on a fresh store."""

    def setup_method(self) -> None:
        """Open a backend on a fresh store."""
        super().setup_method()
        self.open_backend()

    def open_backend(self) -> None:
        """Open a backend that is closed after the test, and make it the one under test."""
        self.backend: Backend = self.open_adapter(self.adapter, self.url)
        self.kv = cast("KvStore", self.backend.kv)

    def open_kv(self, url: str | None = None) -> KvStore:
        """Return the `kv` of another open backend, which is closed after the test."""
        return cast("KvStore", self.open_adapter(self.adapter, url or self.url).kv)

    def make_backend(self, url: str) -> Backend:
        """Return a backend that is not open yet."""
        return cast("Backend", self.adapter(url, self.options_with(30.0, url)))

    @property
    def facts(self) -> BackendFacts:
        """The facts of the backend under test."""
        return self.backend.facts

    @property
    def atomic(self) -> AtomicKvStore:
        """The store as an `AtomicKvStore`. Skips the test if it is none."""
        if not isinstance(self.kv, AtomicKvStore):
            pytest.skip(f"{self.adapter.__name__}: does not implement AtomicKvStore")
        return self.kv

    def scan(self, prefix: str) -> Iterator[str]:
        """Scan the store. Skips the rest of the test if it cannot list its keys."""
        try:
            return self.kv.scan(prefix)
        except NotImplementedError as exc:
            pytest.skip(str(exc))

    def value(self, key: str) -> bytes | None:
        """Return the value of one key, or None if it is absent."""
        return self.kv.get_many([key])[0]
