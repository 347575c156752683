"""The IronCache result backend: ``ironcache://PROJECT:TOKEN@[host]/CACHE``, on the service's REST API, with httpx."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import netloc, parse_url
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.key_value import KeyValueBackend, Stored
from celeriac.adapters.simple.http import HttpClient

_TTL_S_MAX = 30 * 86400
_VALUE_BYTES_MAX = 480 * 1024
"""An item has at most 1 MB, and a byte outside ASCII is stored as a character of two bytes."""


class IronCacheBackend(KeyValueBackend):
    """Results in a cache. ``IRON_PROJECT_ID`` and ``IRON_TOKEN`` stand in for credentials that the URL lacks.

    The transport option ``is_secure=False`` selects plain HTTP.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        project = parsed.user or os.environ.get("IRON_PROJECT_ID")
        self._token = parsed.password or os.environ.get("IRON_TOKEN")
        if not (project and self._token):
            raise StoreMisconfigured("result_backend: write ironcache://PROJECT:TOKEN@")

        scheme = "https" if options.get("is_secure", True) else "http"
        address = netloc(parsed.host or "cache-aws-us-east-1.iron.io", parsed.port)
        cache = quote(parsed.path or "Celery", safe="")
        self._base = f"{scheme}://{address}/1/projects/{quote(project, safe='')}/caches/{cache}/items/"

        self._client: Any = None
        self.facts = BackendFacts(
            "ironcache",
            shared=True,
            durability="none",
            expires=True,
            pushes=False,
            store_id=self._base + self.prefix,
            value_bytes_max=_VALUE_BYTES_MAX,
        )

    def _connect(self) -> None:
        self._client = HttpClient(self._base, {"Authorization": f"OAuth {self._token}"}, self.timeout_s)
        self._get("celeriac-probe")

    def _disconnect(self) -> None:
        self._client.close()

    def _get(self, key: str) -> Stored | None:
        found = self._client.request("GET", quote(key, safe=""), {404})
        return None if found.status_code == 404 else Stored(found.json()["value"].encode("latin-1"))

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        # Values are text. Latin-1 maps every byte to a character and leaves JSON results readable.
        item: dict[str, Any] = {"value": value.decode("latin-1")}
        if ttl_s is not None and ttl_s <= _TTL_S_MAX:
            item["expires_in"] = math.ceil(ttl_s)
        self._client.request("PUT", quote(key, safe=""), json=item)

    def _delete(self, key: str) -> None:
        self._client.request("DELETE", quote(key, safe=""), {404})
