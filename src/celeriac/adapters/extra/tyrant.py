"""The Tokyo Tyrant result backend: ``tyrant://host:1978``, by the server's memcached protocol, on pymemcache."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

from pymemcache.client.base import PooledClient

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.key_value import KeyValueBackend, Stored


class TyrantBackend(KeyValueBackend):
    """Results in Tokyo Tyrant, which has no ``cas`` command and ignores lifetimes.

    Each value therefore starts with its expiry. An expired value is hidden, but stays until it is forgotten.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        self._server = host, port = parsed.host or "localhost", parsed.port or 1978
        self._client: Any = None
        store_id = f"tyrant://{host}:{port}/{self.prefix}"
        self.facts = BackendFacts(
            "tyrant", shared=True, durability="none", expires=False, pushes=False, store_id=store_id
        )

    def _connect(self) -> None:
        self._client = PooledClient(
            self._server, connect_timeout=self.timeout_s, timeout=self.timeout_s, no_delay=True, default_noreply=False
        )
        self._get("celeriac-probe")

    def _disconnect(self) -> None:
        self._client.close()

    def _get(self, key: str) -> Stored | None:
        found = self._client.get(key)
        if found is None:
            return None
        expiry, _, value = found.partition(b" ")
        try:
            return Stored(value, None, float(expiry))
        except ValueError:  # another program wrote it
            return Stored(found)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._client.set(key, b"%.3f %b" % (math.inf if ttl_s is None else time.time() + ttl_s, value))

    def _delete(self, key: str) -> None:
        self._client.delete(key)
