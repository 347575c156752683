"""The scope that separates the keys of several brokers in one state store (ADR 84).

The first broker to write to a *section* of the keys uses them as they are. Those of every other broker end with a digest
of its identity.

| Key | Value |
|---|---|
| ``scope:first:SECTION`` | The identity of that first broker. |
| ``scope:warned:SECTION@DIGEST`` | Exists once a further broker was told that it does not have the keys of the first. |
| ``scope:identity:DIGEST`` | The identity for an address or a name, so that only one process has to ask the broker. |
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import cached_property
from typing import NamedTuple

from celeriac._core.model.errors import (
    BackendMisconfigured,
    BackendRejected,
    BackendUnavailable,
    BrokerMisconfigured,
    BrokerRejected,
    BrokerUnavailable,
)
from celeriac._core.model.ports import AtomicKvStore, Broker, StateBackend
from celeriac._core.model.ports.markers import KeyMarkers
from celeriac._core.model.ports.stores import KvEntry
from celeriac._core.model.state_keys import KEY_FAMILIES, SCOPE_PREFIX, Owner
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.identity import RECHECK_S, short_digest
from celeriac.adapters.base.state import StateStore

log = logging.getLogger("celeriac.broker")

_OWN_STORE = "state-store"
"""The name of a broker that is the state store itself, at any address."""
_BROKER_SECTION = "broker"
_BROKER_PREFIXES = tuple(prefix for prefix, owner in KEY_FAMILIES.items() if owner is Owner.BROKER)
_NOT_SHARED = (
    "The state store keeps the %s of %r, which this app does not share, because its broker or state_namespace is %r. "
    "If they are this app's, set state_namespace to %r"
)


class _Suffix(NamedTuple):
    text: str
    recheck_at: float
    """On the monotonic clock. After a store was emptied, another broker may be the first."""


class BrokerScope:
    """The scope of one broker in an open state store. Threads agree in the same way as processes.

    All methods raise the errors of a backend, also if it is the broker that cannot be reached.

    Args:
        store: The state store, without a scope.
        make_store: Returns another such store, unopened.
        make_broker: Returns the broker, unopened. It is opened only if the store does not know its address.
        namespace: The setting ``state_namespace``.
    """

    def __init__(
        self,
        store: StateBackend,
        make_store: Callable[[], StateBackend],
        make_broker: Callable[[], Broker],
        namespace: str | None = None,
    ) -> None:
        self._kv = store.kv
        self._store_id = store.facts.store_id
        self._make_store = make_store
        self._make_broker = make_broker
        self._fixed_identity = namespace
        self._suffixes: dict[str, _Suffix] = {}

    def make_kv(self, schedule_prefixes: Sequence[str]) -> AtomicKvStore:
        """Return the store's keys in this scope; see `ScopedKv`."""
        return ScopedKv(self._kv, self, schedule_prefixes)

    def suffix(self, section: str, *, for_writing: bool) -> str:
        """Return the ending of this broker's keys in a section. Only a writer becomes the first of a section."""
        suffix = self._suffixes.get(section)
        if suffix is not None and time.monotonic() < suffix.recheck_at:
            return suffix.text
        key = f"{SCOPE_PREFIX}first:{section}"
        first, identity = self._read([key, _identity_key(self._aliases[0])])
        if first is None and not for_writing:
            return ""
        identity = self._fixed_identity or identity or self._register()
        first = first or self._agree(key, identity)
        text = "" if identity == first else f"@{short_digest(identity)}"
        if text and suffix is None:
            self._warn_once(section, identity, first)
        self._suffixes[section] = _Suffix(text, time.monotonic() + RECHECK_S)
        return text

    def known_identity(self) -> str | None:
        """Return the identity that the broker has by its address, or None if it would have to be asked."""
        return self._lookup(self._aliases) or (_OWN_STORE if self.is_own_store else None)

    def take_over(self, identity: str, *, replace: bool) -> bool:
        """Give this broker the identity of another. Without `replace`, return False if it has one of its own."""
        names = self._names()
        if not replace and self._lookup(names) not in {None, identity}:
            return False
        for name in names:
            self._kv.set(_identity_key(name), identity.encode(), None)
        return True

    @cached_property
    def _address(self) -> str:
        try:
            return self._make_broker().facts.queues_id
        except BrokerMisconfigured as exc:
            raise StoreMisconfigured(str(exc)) from exc

    @property
    def is_own_store(self) -> bool:
        """Whether the broker has the address of the state store."""
        return self._address == self._store_id

    @property
    def _aliases(self) -> list[str]:
        """The names that the broker has without being asked."""
        return [_OWN_STORE, self._address] if self.is_own_store else [self._address]

    def _warn_once(self, section: str, identity: str, first: str) -> None:
        """Warn, unless another process has. A replaced broker cannot be told from that of a second site."""
        contents = "paused tasks and unique calls" if section == _BROKER_SECTION else "periodic tasks"
        with suppress(BackendRejected, BackendMisconfigured):  # the process may only read the store
            if self._kv.add_if_absent(f"{SCOPE_PREFIX}warned:{section}@{short_digest(identity)}", b"1", None):
                log.warning(_NOT_SHARED, contents, first, identity, first, extra={"action": "broker_identity"})

    def _register(self) -> str:
        """Find the identity of a broker whose address the store does not know, and record it."""
        names = self._names()
        identity = self._lookup(names) or names[0]
        try:
            for name in dict.fromkeys((names[0], self._aliases[0])):
                identity = self._agree(_identity_key(name), identity)
        except BackendUnavailable:
            raise
        except (BackendRejected, BackendMisconfigured):  # the process may only read the store
            self._fixed_identity = identity
        return identity

    def _names(self) -> list[str]:
        """Return all names of the broker, beginning with the one that is equal at every address."""
        if self.is_own_store:
            return self._aliases
        context = f"the state store does not know the broker {self._address} yet, and cannot ask it"
        try:
            with closing(self._make_broker()) as broker:
                broker.open()
                return [*self._ask(broker), self._address]
        except BrokerUnavailable as exc:
            raise StoreUnavailable(f"{context}: {exc}") from exc
        except (BrokerMisconfigured, BrokerRejected) as exc:
            raise StoreMisconfigured(f"{context}: {exc}") from exc

    def _ask(self, broker: Broker) -> Sequence[str]:
        markers = broker.markers()
        if markers is None:
            return [broker.default_identity()]
        backend = self._make_store()
        with closing(StateStore(backend, broker, markers.key_prefix)) as store:
            names = store.identity.names()
            # The settings may spell one server in two ways.
            is_own_store = backend.facts.is_movable and KeyMarkers(backend.transfer()).has(store.identity.marker())
        return [_OWN_STORE, *names] if is_own_store else names

    def _lookup(self, names: Sequence[str]) -> str | None:
        identities = self._read([_identity_key(name) for name in names])
        return next(filter(None, identities), None)

    def _agree(self, key: str, proposal: str) -> str:
        """Return the value that the first process has proposed for a key."""
        if self._kv.add_if_absent(key, proposal.encode(), None):
            return proposal
        (value,) = self._read([key])
        return value or proposal

    def _read(self, keys: Sequence[str]) -> list[str | None]:
        return [None if value is None else value.decode(errors="replace") for value in self._kv.get_many(keys)]


def _identity_key(name: str) -> str:
    return f"{SCOPE_PREFIX}identity:{short_digest(name)}"


class ScopedKv(AtomicKvStore):
    """The keys of a state store as the apps on one broker see them.

    Args:
        kv: The keys as they are stored.
        scope: The broker's scope.
        schedule_prefixes: The beginnings of the keys of periodic tasks that get the scope. Each is a section of its own,
            and so has its own first broker.
    """

    def __init__(self, kv: AtomicKvStore, scope: BrokerScope, schedule_prefixes: Sequence[str]) -> None:
        self._kv = kv
        self._scope = scope
        self._schedule_prefixes = schedule_prefixes
        self._prefixes = (*_BROKER_PREFIXES, *schedule_prefixes)

    def _keys(self, keys: Sequence[str], *, for_writing: bool) -> Sequence[str]:
        sections = {key: self._section_of(key) for key in keys if key.startswith(self._prefixes)}
        if not sections:
            return keys
        suffixes = {section: self._scope.suffix(section, for_writing=for_writing) for section in set(sections.values())}
        return [key + suffixes[sections[key]] if key in sections else key for key in keys]

    def _key(self, key: str) -> str:
        if not key.startswith(self._prefixes):
            return key
        return key + self._scope.suffix(self._section_of(key), for_writing=True)

    def _section_of(self, key: str) -> str:
        return next(filter(key.startswith, self._schedule_prefixes), _BROKER_SECTION)

    def unscoped(self) -> AtomicKvStore:
        """See `AtomicKvStore.unscoped`."""
        return self._kv

    def scan(self, prefix: str) -> Iterator[str]:
        """Iterate over the keys of all brokers, as `unscoped` has them."""
        return self._kv.scan(prefix)

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """See `KvStore.get_many`."""
        return self._kv.get_many(self._keys(keys, for_writing=False))

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """See `KvStore.set`."""
        self._kv.set(self._key(key), value, ttl_s)

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """See `KvStore.set_many`."""
        self._kv.set_many([(self._key(key), value) for key, value in entries], ttl_s)

    def renew_many(self, keys: Sequence[str], ttl_s: float) -> None:
        """See `KvStore.renew_many`."""
        self._kv.renew_many(self._keys(keys, for_writing=True), ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """See `KvStore.delete_many`."""
        self._kv.delete_many(self._keys(keys, for_writing=True))

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """See `AtomicKvStore.add_if_absent`."""
        return self._kv.add_if_absent(self._key(key), value, ttl_s)

    def add_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> Sequence[bool]:
        """See `AtomicKvStore.add_many`."""
        return self._kv.add_many([(self._key(key), value) for key, value in entries], ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """See `AtomicKvStore.incr`."""
        return self._kv.incr(self._key(key), by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """See `AtomicKvStore.compare_and_set`."""
        return self._kv.compare_and_set(self._key(key), old, new, ttl_s)

    def get_then_incr(self, keys: Sequence[str], counter: str) -> tuple[Sequence[bytes | None], int]:
        """See `AtomicKvStore.get_then_incr`."""
        return self._kv.get_then_incr(self._keys(keys, for_writing=True), self._key(counter))

    def replace_then_set(self, old: bytes, entry: KvEntry, others: Sequence[KvEntry]) -> bool:
        """See `AtomicKvStore.replace_then_set`."""
        scoped_entry, *scoped_others = [(self._key(key), value, ttl_s) for key, value, ttl_s in (entry, *others)]
        return self._kv.replace_then_set(old, scoped_entry, scoped_others)
