"""Base class and helpers for key-value store tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

import pytest

from celeriac.model.facts import BackendFacts
from celeriac.model.ports import AtomicKvStore, Backend, KvStore
from celeriac_conformance.base import StoreTestBase


class KvTestBase(StoreTestBase):
    """Test base class that opens a backend implementing `KvStore` on a fresh store."""

    def setup_method(self) -> None:
        """Open a key-value store on a fresh store."""
        super().setup_method()
        self.kv = self.open_kv()

    def open_kv(self, url: str | None = None) -> KvStore:
        """Return another open instance that is closed after the test."""
        return cast("KvStore", self.open_adapter(self.adapter, url or self.url))

    def make_kv(self, url: str) -> Any:
        """Return an instance that is not open yet. It implements both `KvStore` and `Backend`."""
        return self.adapter(url, self.options_with(30.0, url))

    @staticmethod
    def close(kv: KvStore) -> None:
        """Close a key-value store. Every `KvStore` under test is also a `Backend`."""
        cast("Backend", kv).close()

    @property
    def facts(self) -> BackendFacts:
        """The facts of the backend under test."""
        return cast("Backend", self.kv).facts

    @property
    def atomic(self) -> AtomicKvStore:
        """The store as a `AtomicKvStore`. Skips the test if it does not implement that protocol."""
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
