"""The in-process result backend: ``memory://`` or ``memory://name``. It shares a store with the broker of that name."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from celeriac._core.model.message import Record
from celeriac.adapters.memory.store import store_of_url
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.results import expire_results

_WRITES_PER_EXPIRY = 256
_EXPIRE_FOR_S = 0.1


class MemoryBackend(SqliteBackend):
    """The SQLite result backend on a database in memory.

    Args:
        url: A ``memory://`` URL, whose host names the store.
        options: ``clock``, for tests that control time.
    """

    handles_tls_options = True  # nothing leaves the process, and tests may keep the settings of production
    _get_store = staticmethod(store_of_url)

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self.make_broker = None
        self.facts = replace(self.facts, name="memory", durability="none", shared=False, is_movable=False)
        self._writes = 0

    def write(self, records: Sequence[Record]) -> None:
        """Store records, and now and then remove expired ones, because the store may have no broker that sweeps it."""
        super().write(records)
        self._writes += 1
        if self._writes % _WRITES_PER_EXPIRY == 0:
            expire_results(self._store.main, until=time.monotonic() + _EXPIRE_FOR_S)
