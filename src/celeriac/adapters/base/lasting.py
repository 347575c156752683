"""The notes that a state store has stored periodic tasks or pauses (docs/design/state.md).

Nobody writes such lasting state again, so `celeriac.adapters.base.left_behind` reports it if an app changes to another
broker or state store. For that, a lasting key is noted in two places before it is first written:

- The key ``scope:lasting`` of the state store lists it under the broker's identity. An app that uses the same store
  with another broker finds it there without a scan. A ``state_namespace`` is no concern of other apps, so it has an
  empty list there, and its keys are listed in ``scope:lasting:DIGEST``.
- The broker itself gets two markers. The first says that some state store has had lasting state for this broker, and the
  second says which store. Neither is added if the first exists. An app that finds the first marker, but not the one of
  its own store, has a different state store or none. Both markers also depend on the app's default queue, because apps
  with different default queues may share a broker and each have a store of its own.

Many apps keep the default queue as it is, so those markers may be a neighbour's. The broker gets a second such pair, the
*own markers*, which also depend on the app's name. A lost store cannot be asked what it had, so these exist only while
some of the state is in force: the process that ends the last of it removes them. Each search of `LeftBehind` corrects
them too, because that process may have had another name, or may not have reached the broker.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, BrokerUnavailable, CeleriacError
from celeriac._core.model.ports import Broker, Markers
from celeriac._core.model.stores.state_keys import BROKER_SCHEDULES_PREFIX, SCOPE_PREFIX, SHARED_SCHEDULES_PREFIX
from celeriac.adapters.base.identity import BrokerIdentity, SharedValue, short_digest

_ANY_STORE = "lasting"
_LASTING_KEY = f"{SCOPE_PREFIX}lasting"
_SCHEDULES_PREFIXES = (BROKER_SCHEDULES_PREFIX, SHARED_SCHEDULES_PREFIX)


class Lasting(msgspec.Struct, frozen=True):
    """The value of ``scope:lasting``."""

    store_marker: str
    """Names this store in a broker's markers. It is derived from the store's address, but stays if that changes."""
    keys: dict[str, list[str]] = {}
    """The lasting keys that were ever written, by identity. Those of a ``state_namespace`` are not listed."""


class LastingState:
    """The lasting state of one app in its state store. Thread-safe. The methods raise the errors of the store.

    Args:
        identity: The identity of the app's broker.
        schedule_prefixes: What the keys of the app's periodic tasks may begin with.
    """

    def __init__(self, identity: BrokerIdentity, *schedule_prefixes: str) -> None:
        self._identity = identity
        self._schedule_prefixes = schedule_prefixes
        self.app = app_key(identity.default_queue, identity.app_name)

    def read(self) -> Lasting:
        """Return the value of ``scope:lasting``."""
        return self._shared().read()

    def before_write(self, key: str, old: bytes | None, new: bytes | None) -> None:
        """Note a key that is about to change from `old` to `new`."""
        if new is None:
            return

        before = self.read()
        if self._identity.name() not in before.keys:
            self._identity.pin()
            self._on_broker(lambda markers: self._add_both_pairs(markers, before))
        elif self._follows_state() and _begins(key, old, new) and not self.has_any_in_force(before):
            self._on_broker(lambda markers: self._add_both_pairs(markers, before))

        self._list(key, before)

    def after_write(self, key: str, old: bytes | None, new: bytes | None) -> None:
        """Remove the own markers if this change has ended the last state. Raises nothing: the next search does it too."""
        if not self._follows_state() or not _begins(key, new, old):
            return
        with suppress(CeleriacError):
            lasting = self.read()
            if not self.has_any_in_force(lasting):
                self._on_broker(lambda markers: self.remove_own_markers(markers, lasting))

    def has_any_in_force(self, lasting: Lasting) -> bool:
        """Return whether the store has stored periodic tasks or pauses of this app, or may have some that are not listed."""
        listed = self._listed_keys(lasting)
        if listed is None:
            return True

        keys = [key for key in listed if self._is_of_app(key)]
        if not keys:
            return False
        with self._identity.session() as kv:
            values = kv.get_many(keys)
        return any(map(is_in_force, keys, values))

    def remove_own_markers(self, markers: Markers, lasting: Lasting) -> None:
        """Remove the own markers if they name this store, which has been found to have nothing in force."""
        own_token = _store_token(lasting.store_marker, self.app)
        if not self._follows_state() or not markers.has(own_token):
            return

        markers.remove(any_store_token(self.app))  # first, so that an interruption causes no refusal
        for token in {own_token, _store_token(self._marker_by_address(), self.app)}:
            markers.remove(token)

        # Another process may have written state meanwhile, and found the markers still there.
        if self.has_any_in_force(self.read()):
            has_other_store(markers, lasting.store_marker, self.app, may_mark=True)

    def mark_present_address(self, markers: Markers, lasting: Lasting) -> None:
        """Add a marker for a store that has come from another address. Once emptied, it knows only its present one."""
        by_address = self._marker_by_address()
        if by_address != lasting.store_marker:
            markers.add(_store_token(by_address, self.app))

    def _follows_state(self) -> bool:
        """Return whether the own markers come and go with the state. Otherwise `is_emptied_broker` can see that state."""
        return bool(self._identity.namespace) or not self._identity.is_own_store

    def _is_of_app(self, key: str) -> bool:
        return key.startswith(self._schedule_prefixes) or not key.startswith(_SCHEDULES_PREFIXES)

    def _on_broker(self, change: Callable[[Markers], None]) -> None:
        # If this fails, the next search makes the change.
        with suppress(BrokerUnavailable, BrokerRejected, BrokerMisconfigured), self._identity.open_broker() as broker:
            if (markers := broker.markers()) is not None:
                change(markers)

    def _add_both_pairs(self, markers: Markers, lasting: Lasting) -> None:
        for app in (self._identity.default_queue, self.app):
            has_other_store(markers, lasting.store_marker, app, may_mark=True)  # `LeftBehind` reports another store

    def _list(self, key: str, before: Lasting) -> None:
        name = self._identity.name()
        is_first = name not in before.keys

        def add_to_namespace(keys: list[str] | None) -> list[str] | None:
            if keys is None and not is_first:  # a list that began now would lack the earlier keys
                return None
            return sorted({key, *(keys or ())})

        new_keys = {key}
        if self._identity.namespace:
            self._of_namespace().update(add_to_namespace)
            new_keys = set()

        def add(lasting: Lasting) -> Lasting:
            keys = sorted(new_keys.union(lasting.keys.get(name, ())))
            return replace(lasting, keys={**lasting.keys, name: keys})

        if is_first or not new_keys.issubset(before.keys[name]):
            self._shared().update(add)

    def _listed_keys(self, lasting: Lasting) -> Sequence[str] | None:
        """Return the keys of this identity, or None for a ``state_namespace`` whose first keys were not listed."""
        keys = lasting.keys.get(self._identity.name())
        if keys is None:
            return ()
        return self._of_namespace().read() if self._identity.namespace else keys

    def _shared(self) -> SharedValue[Lasting]:
        return SharedValue(self._identity.session, _LASTING_KEY, Lasting, Lasting(self._marker_by_address()))

    def _of_namespace(self) -> SharedValue[list[str] | None]:
        key = f"{_LASTING_KEY}:{short_digest(self._identity.name())}"
        return SharedValue(self._identity.session, key, list[str], None)

    def _marker_by_address(self) -> str:
        return short_digest(f"store {self._identity.store_id}")


def is_in_force(key: str, value: bytes | None) -> bool:
    """Return whether the value of a lasting key has a pause or a stored periodic task.

    A periodic task of the code that was paused and resumed keeps a row that changes nothing, such as
    ``[b"{}", True, 1767225600.0]`` (`celeriac.beat.store.StoredEntry`).
    """
    if value is None or not key.startswith(_SCHEDULES_PREFIXES):
        return value is not None

    with suppress(msgspec.DecodeError):  # the scheduler reports a damaged key
        rows = msgspec.msgpack.decode(value, type=dict[str, list[object]])
        return any(row[:2] != [b"{}", True] for row in rows.values())
    return True


def _begins(key: str, before: bytes | None, after: bytes | None) -> bool:
    """Return whether a key is in force with the second value, and not with the first."""
    return not is_in_force(key, before) and is_in_force(key, after)


def app_key(default_queue: str, app_name: str) -> str:
    """Return what stands for an app in its own markers, as the default queue alone does in the others."""
    return f"{default_queue}\0{app_name}"


def any_store_token(app: str) -> str:
    """Return the first marker of a pair. `app` is the default queue or, for the own markers, the `app_key`."""
    return _store_token(_ANY_STORE, app)


def _store_token(store: str, app: str) -> str:
    return f"{store}-{short_digest(app)}"


def has_other_store(markers: Markers, store_marker: str, app: str, *, may_mark: bool) -> bool:
    """Return whether another store has marked a broker. If none has, mark it for this store, provided `may_mark`.

    `app` is the default queue or, for the own markers, the `app_key`.
    """
    any_token = any_store_token(app)
    own_token = _store_token(store_marker, app)
    if markers.has(any_token):
        return not markers.has(own_token)
    if may_mark:
        markers.add(own_token)  # first, so that an interruption causes no warning
        markers.add(any_token)
    return False


def is_emptied_broker(broker: Broker, markers: Markers, app: str) -> bool:
    """Return whether the store in an app's own markers is the broker itself, and has nothing in force."""
    if not broker.facts.is_movable:
        return False

    with suppress(msgspec.DecodeError, CeleriacError):
        keys = broker.transfer()
        (encoded,) = keys.read_keys([_LASTING_KEY])
        lasting = None if encoded is None else msgspec.json.decode(encoded, type=Lasting)
        # An empty list is that of a ``state_namespace``, whose markers are removed instead.
        if lasting is None or not lasting.keys or not all(lasting.keys.values()):
            return False
        listed = [key for some in lasting.keys.values() for key in some]
        is_empty = not any(map(is_in_force, listed, keys.read_keys(listed)))
        return is_empty and markers.has(_store_token(lasting.store_marker, app))
    return False
