"""The scope that separates the keys of several brokers in one state store (docs/design/state.md).

Some keys, such as those of limits, are common to all brokers. Others belong to one broker, and together are its scope.
`celeriac._core.model.stores.state_keys` says by their prefixes which keys those are. `ScopedKv` appends to them a
digest of the broker's identity (`celeriac.adapters.base.identity`). Because the digest is at the end, scans and
permissions by prefix still work.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from functools import lru_cache

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, BrokerUnavailable
from celeriac._core.model.ports import AtomicKvStore, Broker, StateBackend
from celeriac._core.model.ports.markers import ScopeCheck
from celeriac._core.model.ports.stores import Addition, Subscriber, Swap
from celeriac._core.model.stores.state_keys import KEY_FAMILIES, SharedBy, lasting_prefixes
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.identity import BrokerIdentity, short_digest
from celeriac.adapters.base.lasting import LastingState
from celeriac.adapters.base.left_behind import LeftBehind

_SCOPED_PREFIXES = tuple(prefix for prefix, owner in KEY_FAMILIES.items() if owner is SharedBy.BROKER)


def identity_in(
    store: StateBackend, make_broker: Callable[[], Broker], namespace: str | None, default_queue: str, app_name: str
) -> BrokerIdentity:
    """Return the identity of a broker that is not open. It raises the errors of a backend, also for the broker.

    Args:
        store: The state store, without a scope. It must be open at the first use.
        make_broker: Returns the broker, unopened.
        namespace: The setting ``state_namespace``.
        default_queue: The setting ``task_default_queue``.
        app_name: The app's name.
    """

    def read_address() -> str:
        try:
            return make_broker().facts.queues_id
        except BrokerMisconfigured as exc:
            raise StoreMisconfigured(str(exc)) from exc

    @contextmanager
    def open_broker() -> Iterator[Broker]:
        context = f"the identity of the broker {identity.address} in the state store cannot be determined"
        try:
            with closing(make_broker()) as broker:
                broker.open()
                yield broker
        except BrokerUnavailable as exc:
            raise StoreUnavailable(f"{context}: {exc}") from exc
        except (BrokerMisconfigured, BrokerRejected) as exc:
            raise StoreMisconfigured(f"{context}: {exc}") from exc

    kv = store.kv  # read now, because the caller is about to replace `store.kv` with a `ScopedKv`
    identity = BrokerIdentity(
        lambda: nullcontext(kv), store.facts.store_id, read_address, open_broker, namespace, default_queue, app_name
    )
    return identity


@lru_cache(maxsize=16)
def _suffix_of(identity: str) -> str:
    """Return the ending of a broker's scoped keys, such as ``@0a7651f82b16``."""
    return f"@{short_digest(identity)}"


class ScopedKv(AtomicKvStore):
    """The keys of a state store as the apps on one broker see them.

    Args:
        kv: The keys as they are stored.
        identity: The identity of the broker.
        schedule_prefix: The beginning of the keys of the app's periodic tasks.
        is_store_named: Whether ``state_backend`` is set.
    """

    def __init__(
        self, kv: AtomicKvStore, identity: BrokerIdentity, schedule_prefix: str, *, is_store_named: bool
    ) -> None:
        self._kv = kv
        self._identity = identity
        self._lasting_prefixes = lasting_prefixes(schedule_prefix)
        self._lasting = LastingState(identity, schedule_prefix)
        self._left_behind = LeftBehind(identity, schedule_prefix, is_store_named=is_store_named)

    def _keys(self, keys: Sequence[str]) -> Sequence[str]:
        if not any(key.startswith(_SCOPED_PREFIXES) for key in keys):
            return keys
        suffix = _suffix_of(self._identity.name())
        return [key + suffix if key.startswith(_SCOPED_PREFIXES) else key for key in keys]

    def _key(self, key: str) -> str:
        return key + _suffix_of(self._identity.name()) if key.startswith(_SCOPED_PREFIXES) else key

    def unscoped(self) -> AtomicKvStore:
        """See `AtomicKvStore.unscoped`."""
        return self._kv

    def scope_name(self) -> str:
        """See `AtomicKvStore.scope_name`. Only the first call may make a request."""
        return short_digest(self._identity.last_name or self._identity.name())

    def check_scope(self, broker: Broker | None) -> ScopeCheck:
        """See `AtomicKvStore.check_scope`."""
        return self._left_behind.check(broker)

    def scan(self, prefix: str) -> Iterator[str]:
        """Iterate over the keys of all brokers, as `unscoped` has them."""
        return self._kv.scan(prefix)

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """See `KvStore.get_many`."""
        return self._kv.get_many(self._keys(keys))

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """See `KvStore.set`."""
        self._kv.set(self._key(key), value, ttl_s)

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """See `KvStore.set_many`."""
        self._kv.set_many([(self._key(key), value) for key, value in entries], ttl_s)

    def renew_many(self, keys: Sequence[str], ttl_s: float) -> None:
        """See `KvStore.renew_many`."""
        self._kv.renew_many(self._keys(keys), ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """See `KvStore.delete_many`."""
        self._kv.delete_many(self._keys(keys))

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """See `AtomicKvStore.add_if_absent`."""
        return self._kv.add_if_absent(self._key(key), value, ttl_s)

    def add_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> Sequence[bool]:
        """See `AtomicKvStore.add_many`."""
        return self._kv.add_many([(self._key(key), value) for key, value in entries], ttl_s)

    def add_and_notify(self, key: str, value: bytes, ttl_s: float | None, channel: str) -> Addition:
        """See `AtomicKvStore.add_and_notify`."""
        return self._kv.add_and_notify(self._key(key), value, ttl_s, channel)

    def subscribe(self, channel: str, subscriber: Subscriber) -> None:
        """See `AtomicKvStore.subscribe`."""
        self._kv.subscribe(channel, subscriber)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """See `AtomicKvStore.incr`."""
        return self._kv.incr(self._key(key), by, ttl_s)

    def renew_lease(self, key: str, value: bytes, ttl_s: float) -> bool:
        """See `AtomicKvStore.renew_lease`."""
        return self._kv.renew_lease(self._key(key), value, ttl_s)

    def confirm(self, key: str, value: bytes | None) -> bool:
        """See `AtomicKvStore.confirm`."""
        return self._kv.confirm(self._key(key), value)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """See `AtomicKvStore.compare_and_set`."""
        stored_key = self._key(key)
        if not key.startswith(self._lasting_prefixes):
            return self._kv.compare_and_set(stored_key, old, new, ttl_s)

        # Nobody writes a lasting key, such as a stored periodic task, a second time. It is noted, so that an app that
        # changes its broker or state store can be warned that the key was left behind.
        self._lasting.before_write(stored_key, old, new)
        is_stored = self._kv.compare_and_set(stored_key, old, new, ttl_s)
        if is_stored:
            self._lasting.after_write(stored_key, old, new)
        return is_stored

    def swap_many(self, swaps: Sequence[Swap]) -> Sequence[bool]:
        """See `AtomicKvStore.swap_many`."""
        return self._kv.swap_many([swap._replace(key=self._key(swap.key)) for swap in swaps])
