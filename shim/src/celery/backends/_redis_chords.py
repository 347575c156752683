"""Chords in Celery's keys on Redis, for a result backend that extends `RedisBackend`."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Collection, Sequence
from typing import Any

from celeriac._core.model.ports import Backend, ChordStore
from celeriac._core.model.workflows.chords import ChordHeader, CompletedHeader, HeaderResult
from celeriac._settings.adapters import make_built_in_backend
from celery._overrides.origin import has_foreign

_LOCATING = ("__init__", "_params_from_url", "client", "connparams", "get_key_for_group", "group_keyprefix", "redis")
"""The attributes by which a class can put chords elsewhere than its URL says."""


def counts_on_redis(cls: type, url: str) -> bool:
    """Return whether Celery's workers count the chords of this backend class where the built-in store would."""
    module = sys.modules.get("celery.backends.redis")
    if module is None or not issubclass(cls, module.RedisBackend) or not url.startswith(("redis://", "rediss://")):
        return False
    is_inherited = all(
        inspect.getattr_static(cls, name) is inspect.getattr_static(module.RedisBackend, name) for name in _LOCATING
    )
    return is_inherited and not has_foreign(cls, _LOCATING)


class RedisChords(ChordStore):
    """Counts chords with the built-in store, except those that were registered in `unshared`."""

    def __init__(self, app: Any, url: str, unshared: ChordStore) -> None:
        self._app = app
        self._unshared = unshared
        self._url = url
        self._backend: Backend | None = None

    def close(self) -> None:
        """Close the connection, which opens again on demand."""
        if self._backend is not None:
            self._backend.close()

    def _shared(self) -> ChordStore:
        backend = self._backend or make_built_in_backend(self._app.conf, self._url)
        self._backend = backend
        backend.open()
        assert backend.chords is not None
        return backend.chords

    def _store_of(self, group_id: str) -> ChordStore:
        return self._unshared if self._unshared.is_counting(group_id) else self._shared()

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        store = self._shared() if self._app.conf["result_chord_interop"] else self._unshared
        store.register_chords(headers)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        self._store_of(group_id).add_header_task(group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        return self._store_of(part.group_id).add_result(part)

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        return self._store_of(group_id).seal(group_id, task_ids, dry_run)
