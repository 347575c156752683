"""The Riak KV result backend: ``riak://host:8098/BUCKET``, on Riak's HTTP interface, with httpx."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import netloc, parse_url
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.key_value import KeyValueBackend, Stored
from celeriac.adapters.simple.http import HttpClient
from celeriac.adapters.simple.stored_fields import EXPIRY, expiry_fields


def _path(key: str) -> str:
    return f"keys/{quote(key, safe='')}"


class RiakBackend(KeyValueBackend):
    """Results in a bucket of the default type, in which the last write wins."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        address = netloc(parsed.host or "localhost", parsed.port or 8098)
        self._base = f"http://{address}/buckets/{quote(parsed.path or 'celery', safe='')}/"
        self._client: Any = None
        self.facts = BackendFacts(
            "riak", shared=True, durability="replicas", expires=False, pushes=False, store_id=self._base + self.prefix
        )

    def _connect(self) -> None:
        self._client = HttpClient(self._base, {}, self.timeout_s)
        if self._client.request("GET", "props").json()["props"].get("allow_mult"):
            raise StoreMisconfigured(f"{self._base} keeps siblings; set its property allow_mult to false")

    def _disconnect(self) -> None:
        self._client.close()

    def _get(self, key: str) -> Stored | None:
        found = self._client.request("GET", _path(key), {404})
        if found.status_code == 404:
            return None
        expiry = found.headers.get(f"X-Riak-Meta-{EXPIRY}")
        return Stored(found.content, None, float(expiry) if expiry else None)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        headers = {f"X-Riak-Meta-{name}": text for name, text in expiry_fields(ttl_s).items()}
        headers["Content-Type"] = "application/octet-stream"
        self._client.request("PUT", _path(key), content=value, headers=headers)

    def _delete(self, key: str) -> None:
        self._client.request("DELETE", _path(key), {404})

    def _keys(self, prefix: str) -> Iterable[str]:
        keys = self._client.request("GET", "keys", params={"keys": "true"}).json()["keys"]
        return (key for key in keys if key.startswith(prefix))
