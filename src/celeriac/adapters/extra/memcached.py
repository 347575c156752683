"""The memcached result backend: ``cache+memcached://host:11211;other:11211/``, on pymemcache."""

from __future__ import annotations

import inspect
import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from operator import methodcaller
from typing import Any, TypeVar

from pymemcache.client.base import PooledClient
from pymemcache.client.rendezvous import RendezvousHash
from pymemcache.exceptions import MemcacheIllegalInputError, MemcacheServerError, MemcacheUnexpectedCloseError

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Record
from celeriac._core.model.states import FAILURE
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_urls
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.key_value import KV_PREFIX, AtomicKeyValueBackend, Stored
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.adapters.base.records import value_of

T = TypeVar("T")

_RELATIVE_S_MAX = 30 * 86400
"""memcached reads a longer lifetime as a POSIX time."""
_TIME_MAX = 2**31 - 1
_VALUE_BYTES_MAX = 1024 * 1024 - 1024
"""The server's default item size, less the key and the item's header."""
_KEYS_PER_GET = 500
_NO_ANSWER = (OSError, MemcacheUnexpectedCloseError)
_PAUSE_FACTOR = 10
"""A lost server is left alone for this multiple of the time that the last attempt took."""


class _ServerLost(StoreRejected):
    """A server is lost (see `MemcachedBackend`). `substitute` names another server, which has just answered."""

    substitute = ""


class MemcachedBackend(AtomicKeyValueBackend):
    """Results in memcached. Keys are spread over the servers as pymemcache's `HashClient` does it for Celery.

    ``cache_backend_options`` are passed to the client. The transport option ``value_bytes_max`` raises the size limit
    for a server that was started with ``-I``.

    A server counts as lost if it has not answered for the connection timeout while another one did. Writes of its keys
    are then rejected. Only a task's FAILURE is stored on another server, the *substitute*, where readers look for it
    too. Callers thus learn of the failure, and stop waiting.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        # `tls_context` is the only TLS option that the client applies, so it is left out of the check.
        given = {**options.get("cache_backend_options", {}), "tls_context": None}
        refuse_tls_options("", given, "memcached", "put an ssl.SSLContext into cache_backend_options as tls_context")

        servers = {(each.host or "localhost", each.port or 11211) for each in parse_urls(url)}
        self._servers = {f"{host}:{port}": (host, port) for host, port in sorted(servers)}
        self._ring = RendezvousHash(list(self._servers))
        self._clients: dict[str, Any] = {}
        self._down_since: dict[str, float] = {}
        """For each server that does not answer while another one does, the monotonic time of its first failure."""
        self._retry_at: dict[str, float] = {}
        """For each lost server, the monotonic time before which it is not asked again."""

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
        # Options of other clients, such as pylibmc's behaviors, are left out.
        known = inspect.signature(PooledClient).parameters
        given = {name: value for name, value in self.options.get("cache_backend_options", {}).items() if name in known}
        settings: dict[str, Any] = {
            "connect_timeout": self.timeout_s,
            "timeout": self.timeout_s,
            "no_delay": True,
            **given,
        }
        # These two cannot be overridden, because they would hide errors, and a hidden error would lose a result.
        settings |= {"default_noreply": False, "ignore_exc": False}
        self._clients = {name: PooledClient(server, **settings) for name, server in self._servers.items()}
        self._first_answering(list(self._servers))

    def _disconnect(self) -> None:
        for client in self._clients.values():
            client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        if "unauthenticated" in str(exc):
            return StoreMisconfigured
        is_too_large = isinstance(exc, MemcacheServerError) and "too large" in str(exc)
        return StoreRejected if is_too_large or isinstance(exc, MemcacheIllegalInputError) else StoreUnavailable

    def _server_of(self, key: str) -> str:
        # Hashing is slow, so it is skipped for a single server. The hash is made from the key's repr. Celery's keys are
        # bytes, so ours must be too, or the two would choose different servers.
        return next(iter(self._servers)) if len(self._servers) == 1 else str(self._ring.get_node(key.encode()))

    def _first_answering(self, servers: Sequence[str]) -> str:
        """Return the first of `servers` that answers, or raise the error of the last."""
        for server in servers[:-1]:
            with suppress(*_NO_ANSWER):
                self._clients[server].get("celeriac-probe")
                return server
        self._clients[servers[-1]].get("celeriac-probe")
        return servers[-1]

    def _request(self, server: str, send: Callable[[Any], T]) -> T:
        """Call `send` with the client of a server. Raises `_ServerLost`, or the driver's error during an outage."""
        began = time.monotonic()
        if began >= self._retry_at.get(server, 0.0):
            try:
                reply = send(self._clients[server])
            except _NO_ANSWER:
                if len(self._servers) == 1:
                    raise
                now = time.monotonic()
                if now < self._down_since.setdefault(server, now) + self.timeout_s:
                    # It is too early to call the server lost. If no other one answers either, this resets its time.
                    self._substitute(server)
                    raise
                self._retry_at[server] = now + _PAUSE_FACTOR * (now - began)
            else:
                self._down_since.pop(server, None)
                return reply

        # The server is lost: it has just failed again after the timeout, or it is not yet due for another attempt.
        lost = _ServerLost(f"the memcached server {server} is lost; restart it, or remove it from result_backend")
        lost.substitute = self._substitute(server)
        raise lost

    def _substitute(self, server: str) -> str:
        """Return another server that answers. If there is none, the whole store is down, and no server is lost."""
        others = sorted(self._servers.keys() - {server}, key=lambda each: (each in self._down_since, each))
        try:
            return self._first_answering(others)
        except _NO_ANSWER:
            self._down_since = {}
            self._retry_at = {}
            raise

    def _for_key(self, command: str, key: str, *arguments: Any) -> Any:
        return self._request(self._server_of(key), methodcaller(command, key, *arguments))

    def _write(self, record: Record) -> None:
        try:
            super()._write(record)
        except _ServerLost as lost:
            if record.state != FAILURE:
                raise
            key = self._record_key(record.id)
            value = value_of(record, self.formats)
            with self._calling():
                self._clients[lost.substitute].set(key, value, _expiry(record.expires_s))

    def _get(self, key: str) -> Stored | None:
        value, version = self._for_key("gets", key)
        return None if value is None else Stored(value, version)

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        by_server: dict[str, list[str]] = defaultdict(list)
        for key in keys:
            by_server[self._server_of(key)].append(key)

        found: dict[str, bytes] = {}
        for server, names in by_server.items():
            for some in batched(names, _KEYS_PER_GET):
                read = methodcaller("get_many", some)
                try:
                    found |= self._request(server, read)
                except (_ServerLost, *_NO_ANSWER):
                    # Results are looked for on the substitute: one that seems to be missing only makes its caller wait.
                    # The other keys, such as those of chords, decide what runs, so they must not seem to be missing.
                    if len(self._servers) == 1 or names[0].startswith(self.prefix + KV_PREFIX):
                        raise
                    found |= read(self._clients[self._substitute(server)])
        return [Stored(found[key]) if key in found else None for key in keys]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._for_key("set", key, value, _expiry(ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        if version is None:
            return bool(self._for_key("add", key, value, _expiry(ttl_s)))
        return bool(self._for_key("cas", key, value, version, _expiry(ttl_s)))

    def _delete(self, key: str) -> None:
        self._for_key("delete", key)


def _expiry(ttl_s: float | None) -> int:
    if ttl_s is None:
        return 0
    seconds = math.ceil(ttl_s) + 1  # the server's clock ticks once per second
    return seconds if seconds <= _RELATIVE_S_MAX else min(int(time.time()) + seconds, _TIME_MAX)
