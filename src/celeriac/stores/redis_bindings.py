"""Lookup of the exchange bindings that Celery and Celeriac store in Redis."""

from __future__ import annotations

from celeriac.stores.redis_keys import RedisKeys
from celeriac.stores.redis_line import SharedRedisConnection
from celeriac.wire.bindings import StoredBinding, decode_binding


class RedisBindings:
    """A cache of bindings that reads each exchange once. Create a new one for each operation."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys) -> None:
        self._shared = shared
        self._keys = keys
        self._bound: dict[str, list[StoredBinding]] = {}

    def of(self, exchange: str) -> list[StoredBinding]:
        """Return all bindings of an exchange."""
        bound = self._bound.get(exchange)
        if bound is None:
            members = self._shared.call("SMEMBERS", self._keys.binding(exchange))
            read = (decode_binding(member, self._keys.sep) for member in members)
            bound = self._bound[exchange] = [each for each in read if each is not None]
        return bound

    def queues_of(self, exchange: str, key: str) -> list[str]:
        """Return the queues that receive a message with this routing key from a direct or topic exchange."""
        return sorted({each.queue for each in self.of(exchange) if each.matches(key)}) if exchange else [key]
