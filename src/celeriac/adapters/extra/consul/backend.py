"""The Consul result backend: ``consul://host:8500/PREFIX``, with Celery's keys and values.

The flags of a key hold its expiry in POSIX milliseconds. Celery ties each key to a session instead, but a session lasts
for at most a day, and its keys are deleted when the agent that created it fails.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.extra.consul.client import VALUE_BYTES_MAX, ConsulClient, Pair


def _stored(pair: Pair | None) -> Stored | None:
    return None if pair is None else Stored(pair.value, pair.modify_index, pair.flags / 1000 or None)


def _flags(ttl_s: float | None) -> int:
    return 0 if ttl_s is None else math.ceil(min((time.time() + ttl_s) * 1000, 2**63))


class ConsulBackend(AtomicKeyValueBackend):
    """Results below a prefix. The option ``value_bytes_max`` is for a server with another ``kv_max_value_size``.

    Args:
        folder: Replaces the prefix in the URL.
    """

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any], folder: str = "") -> None:
        super().__init__(url, options)
        folder = folder or parse_url(url).path.strip("/")
        self.prefix = f"{folder}/{self.prefix}" if folder else self.prefix
        self._client = ConsulClient(url, options)

        self.facts = BackendFacts(
            "consul",
            shared=True,
            durability="power",
            expires=False,
            pushes=False,
            store_id=f"{self._client.endpoint.origin}/{self.prefix}",
            value_bytes_max=int(options.get("value_bytes_max", VALUE_BYTES_MAX)),
        )

    def _connect(self) -> None:
        self._client.connect(self.prefix, self.timeout_s)

    def _disconnect(self) -> None:
        self._client.close()

    def _get(self, key: str) -> Stored | None:
        return _stored(self._client.get(key))

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        return [_stored(pair) for pair in self._client.get_many(keys)]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._client.put(key, value, flags=_flags(ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        return self._client.put(key, value, flags=_flags(ttl_s), cas=version or 0)

    def _delete(self, key: str) -> None:
        self._client.delete(key)

    def _keys(self, prefix: str) -> Iterable[str]:
        return self._client.keys(prefix)
