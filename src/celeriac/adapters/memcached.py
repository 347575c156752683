"""The memcached result backend: ``cache+memcached://host:11211;other:11211/``, on pymemcache."""

from __future__ import annotations

import inspect
import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from pymemcache.client.base import PooledClient
from pymemcache.client.rendezvous import RendezvousHash
from pymemcache.exceptions import MemcacheIllegalInputError, MemcacheServerError

from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.model.errors import CeleriacError
from celeriac.model.facts import BackendFacts
from celeriac.model.urls import parse_urls

_RELATIVE_S_MAX = 30 * 86400
"""memcached reads a longer lifetime as a POSIX time."""
_TIME_MAX = 2**31 - 1
_VALUE_BYTES_MAX = 1024 * 1024 - 1024
"""The server's default item size, less the key and the item's header."""
_KEYS_PER_GET = 500


class MemcachedBackend(AtomicKeyValueBackend):
    """Results in memcached. Keys are spread over the servers as pymemcache's `HashClient` does it for Celery.

    ``cache_backend_options`` are passed to the client. The transport option ``value_bytes_max`` raises the size limit
    for a server that was started with ``-I``.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        given = {**options.get("cache_backend_options", {}), "tls_context": None}
        refuse_tls_options("", given, "memcached", "put an ssl.SSLContext into cache_backend_options as tls_context")
        servers = {(each.host or "localhost", each.port or 11211) for each in parse_urls(url)}
        self._servers = {f"{host}:{port}": (host, port) for host, port in sorted(servers)}
        self._ring = RendezvousHash(list(self._servers))
        self._clients: dict[str, Any] = {}
        self.facts = BackendFacts(
            "memcached",
            shared=True,
            durability="none",
            expires=True,
            pushes=False,
            store_id=f"memcached://{';'.join(self._servers)}/{self.prefix}",
            value_bytes_max=int(options.get("value_bytes_max", _VALUE_BYTES_MAX)),
        )

    def _connect(self) -> None:
        # Options of other clients, such as pylibmc's behaviors, are left out. A hidden error would lose a result.
        known = inspect.signature(PooledClient).parameters
        given = {name: value for name, value in self.options.get("cache_backend_options", {}).items() if name in known}
        settings: dict[str, Any] = {
            "connect_timeout": self.timeout_s,
            "timeout": self.timeout_s,
            "no_delay": True,
            **given,
        }
        settings |= {"default_noreply": False, "ignore_exc": False}
        self._clients = {name: PooledClient(server, **settings) for name, server in self._servers.items()}
        self._get("celeriac-probe")

    def _disconnect(self) -> None:
        for client in self._clients.values():
            client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        if "unauthenticated" in str(exc):
            return StoreMisconfigured
        is_too_large = isinstance(exc, MemcacheServerError) and "too large" in str(exc)
        return StoreRejected if is_too_large or isinstance(exc, MemcacheIllegalInputError) else StoreUnavailable

    def _server_of(self, key: str) -> str:
        # Hashing is slow. Celery's keys are bytes, whose repr is what gets hashed.
        return next(iter(self._servers)) if len(self._servers) == 1 else str(self._ring.get_node(key.encode()))

    def _client(self, key: str) -> Any:
        return self._clients[self._server_of(key)]

    def _get(self, key: str) -> Stored | None:
        value, version = self._client(key).gets(key)
        return None if value is None else Stored(value, version)

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        by_server: dict[str, list[str]] = defaultdict(list)
        for key in keys:
            by_server[self._server_of(key)].append(key)
        found: dict[str, bytes] = {}
        for server, names in by_server.items():
            for start in range(0, len(names), _KEYS_PER_GET):
                found |= self._clients[server].get_many(names[start : start + _KEYS_PER_GET])
        return [Stored(found[key]) if key in found else None for key in keys]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._client(key).set(key, value, _expiry(ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        if version is None:
            return bool(self._client(key).add(key, value, _expiry(ttl_s)))
        return bool(self._client(key).cas(key, value, version, _expiry(ttl_s)))

    def _delete(self, key: str) -> None:
        self._client(key).delete(key)


def _expiry(ttl_s: float | None) -> int:
    if ttl_s is None:
        return 0
    seconds = math.ceil(ttl_s) + 1  # the server's clock ticks once per second
    return seconds if seconds <= _RELATIVE_S_MAX else min(int(time.time()) + seconds, _TIME_MAX)
