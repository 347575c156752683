"""The Consul result backend: ``consul://host:8500/PREFIX``, with Celery's keys and values.

The flags of a key hold its expiry in POSIX milliseconds. Celery ties each key to a session instead, but a session lasts
for at most a day, and its keys are deleted when the agent that created it fails.

A few keys have two names, because newer versions of Consul refuse the first (`celeriac.adapters.extra.consul.names`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.extra.consul.client import VALUE_BYTES_MAX, ConsulClient, Pair
from celeriac.adapters.extra.consul.names import KeyNames

_EXPIRED = 1
"""The flags of a key that has expired long ago."""


class _Version(NamedTuple):
    """Where a conditional write goes, and what it expects there."""

    key: str
    modify_index: int
    """0 if the key must not exist."""


def _stored(key: str, pair: Pair | None) -> Stored | None:
    return None if pair is None else Stored(pair.value, _Version(key, pair.modify_index), pair.flags / 1000 or None)


def _is_live(pair: Pair | None) -> bool:
    return pair is not None and (not pair.flags or pair.flags / 1000 > time.time())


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
        self._names = KeyNames(self._client, self.prefix)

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
        if not self._names.is_contested(key):
            return _stored(key, self._client.get(key))

        alias = self._names.alias(key)
        if (pair := self._client.get(alias)) is not None:
            return _stored(alias, pair)

        stored = _stored(key, self._names.get_contested(key))
        if stored is not None and self._names.are_contested_refused():
            return stored._replace(version=_Version(alias, 0))  # it cannot be changed, so a new alias hides it
        return stored

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        plain = [key for key in keys if not self._names.is_contested(key)]
        pairs = dict(zip(plain, self._client.get_many(plain), strict=True))
        return [_stored(key, pairs[key]) if key in pairs else self._get(key) for key in keys]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        if self._names.is_contested(key):
            self._update(key, lambda _: (value, ttl_s), probably_absent=False)  # this finds the name that is in use
        else:
            self._client.put(key, value, flags=_flags(ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        if version is None and self._names.is_contested(key):
            # The server's condition covers only one of the two names.
            if self._get(key) is not None:
                return False
            if self._names.are_contested_refused():
                version = _Version(self._names.alias(key), 0)

        target, modify_index = version or _Version(key, 0)
        return self._client.put(target, value, flags=_flags(ttl_s), cas=modify_index)

    def _delete(self, key: str) -> None:
        if not self._names.is_contested(key):
            self._client.delete(key)
            return

        alias = self._names.alias(key)
        if not self._names.are_contested_refused():
            self._client.delete(key)
            self._client.delete(alias)
        elif _is_live(self._names.get_contested(key)):
            self._client.put(alias, b"", flags=_EXPIRED)  # it cannot be deleted, so an expired alias hides it
        else:
            self._client.delete(alias)

    def _keys(self, prefix: str) -> Iterable[str]:
        return self._names.keys(prefix)
