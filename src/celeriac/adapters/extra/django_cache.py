"""The result backend ``django-cache``: results in the Django cache that ``cache_backend`` names."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import KeyValueBackend, Stored


class DjangoCacheBackend(KeyValueBackend):
    """Results in a Django cache. Django's caches have no conditional write, so chords are polled."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self._alias = options.get("cache_backend", "default")
        self.facts = BackendFacts(
            "django-cache", shared=True, durability="none", expires=True, pushes=False, store_id=f"{url}#{self._alias}"
        )

    def _connect(self) -> None:
        if self._alias not in caches.settings:
            raise StoreMisconfigured(f"cache_backend={self._alias!r} is not in Django's CACHES; name one of its keys")

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return StoreMisconfigured if isinstance(exc, ImproperlyConfigured) else StoreUnavailable

    def _get(self, key: str) -> Stored | None:
        return self._get_many([key])[0]

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        found = caches[self._alias].get_many(keys)
        return [Stored(found[key]) if isinstance(found.get(key), bytes) else None for key in keys]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        caches[self._alias].set(key, value, None if ttl_s is None else math.ceil(ttl_s))

    def _delete(self, key: str) -> None:
        caches[self._alias].delete(key)
