"""The state store of an app that signs or encrypts, which protects the stored values that workers act on.

A value is sealed together with its key in the store. Someone who can write to the store, but lacks the app's signing or
encryption key, can then neither change the value nor copy it to another key. A value that fails this check when it is
read is *refused*.

Only some values are sealed. `SEALED_FAMILIES` has the prefixes of their keys, such as ``unique:``. All other values
pass through unchanged.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.ports import AtomicKvStore, Broker
from celeriac._core.model.ports.markers import ScopeCheck
from celeriac._core.model.ports.stores import Addition, Subscriber
from celeriac._core.model.stores.state_keys import SEALED_FAMILIES
from celeriac._core.runtime.unreadable import warn_of_unreadable
from celeriac._core.wire.sealing import Purpose, Sealing, seal, unseal


class SealedKv(AtomicKvStore):
    """A wrapper of a key-value store that seals values when they are written, and unseals them when they are read.

    Sealing the same value twice may give different bytes. The methods that compare with a stored value therefore read
    it, compare its plain form, and then pass the bytes that they have read to the wrapped store.

    A value that is refused counts as absent, because whoever has written it could as well have deleted it.
    """

    def __init__(self, kv: AtomicKvStore, sealing: Sealing) -> None:
        self._kv = kv
        self._sealing = sealing

    def _sealed(self, key: str, value: bytes) -> bytes:
        return seal(self._sealing, _purpose(key), value) if key.startswith(SEALED_FAMILIES) else value

    def _opened(self, key: str, stored: bytes | None) -> bytes | None:
        if stored is None or not key.startswith(SEALED_FAMILIES):
            return stored
        try:
            return unseal(self._sealing, _purpose(key), stored)
        except DecodeError as error:
            warn_of_unreadable(key, error)
            return None

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """See `KvStore.get_many`."""
        return [self._opened(key, stored) for key, stored in zip(keys, self._kv.get_many(keys), strict=True)]

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """See `KvStore.set`."""
        self._kv.set(key, self._sealed(key, value), ttl_s)

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """See `KvStore.set_many`."""
        self._kv.set_many([(key, self._sealed(key, value)) for key, value in entries], ttl_s)

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """See `AtomicKvStore.add_if_absent`."""
        # A refused value counts as absent here, but not for the wrapped store. `compare_and_set` overwrites it.
        if key.startswith(SEALED_FAMILIES):
            return self.compare_and_set(key, None, value, ttl_s)
        return self._kv.add_if_absent(key, value, ttl_s)

    def add_and_notify(self, key: str, value: bytes, ttl_s: float | None, channel: str) -> Addition:
        """See `AtomicKvStore.add_and_notify`."""
        return self._kv.add_and_notify(key, value, ttl_s, channel)

    def subscribe(self, channel: str, subscriber: Subscriber) -> None:
        """See `AtomicKvStore.subscribe`."""
        self._kv.subscribe(channel, subscriber)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """See `AtomicKvStore.compare_and_set`. A sealed value is read first, because its bytes cannot be predicted."""
        if not key.startswith(SEALED_FAMILIES):
            return self._kv.compare_and_set(key, old, new, ttl_s)
        (stored,) = self._kv.get_many([key])
        if self._opened(key, stored) != old:
            return False
        # An unchanged value keeps its stored bytes. Sealing it again could give other bytes, and a concurrent
        # `compare_and_set` that has read the old ones would then fail.
        if new == old:
            return self._kv.compare_and_set(key, stored, stored, ttl_s)
        return self._kv.compare_and_set(key, stored, None if new is None else self._sealed(key, new), ttl_s)

    def renew_lease(self, key: str, value: bytes, ttl_s: float) -> bool:
        """See `AtomicKvStore.renew_lease`."""
        if not key.startswith(SEALED_FAMILIES):
            return self._kv.renew_lease(key, value, ttl_s)
        (stored,) = self._kv.get_many([key])
        return stored is not None and self._opened(key, stored) == value and self._kv.renew_lease(key, stored, ttl_s)

    def confirm(self, key: str, value: bytes | None) -> bool:
        """See `AtomicKvStore.confirm`."""
        if not key.startswith(SEALED_FAMILIES):
            return self._kv.confirm(key, value)
        (stored,) = self._kv.get_many([key])
        return self._opened(key, stored) == value and self._kv.confirm(key, stored)

    def renew_many(self, keys: Sequence[str], ttl_s: float) -> None:
        """See `KvStore.renew_many`."""
        self._kv.renew_many(keys, ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """See `KvStore.delete_many`."""
        self._kv.delete_many(keys)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """See `AtomicKvStore.incr`. No counter is sealed."""
        return self._kv.incr(key, by, ttl_s)

    def scan(self, prefix: str) -> Iterator[str]:
        """See `KvStore.scan`."""
        return self._kv.scan(prefix)

    def unscoped(self) -> AtomicKvStore:
        """Return the underlying store, which has the keys of all brokers that share it, and does not unseal values."""
        return self._kv.unscoped()

    def scope_name(self) -> str:
        """See `AtomicKvStore.scope_name`."""
        return self._kv.scope_name()

    def check_scope(self, broker: Broker | None) -> ScopeCheck:
        """See `AtomicKvStore.check_scope`."""
        return self._kv.check_scope(broker)


def _purpose(key: str) -> Purpose:
    """Return what a sealed value is bound to: a name for its purpose, and its key."""
    return "stored value", key
