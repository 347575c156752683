"""The warnings about stored periodic tasks and pauses that an app no longer sees (docs/design/state.md).

A state store keeps the state of each broker under the broker's identity (`celeriac.adapters.base.identity`). An app
that changes to another broker or another state store therefore no longer sees its earlier state. Stored periodic tasks
and pauses are lasting state: nobody writes them again, so they must not be left behind without a warning. Before a
lasting key is first written, it is therefore noted in two places:

- The key ``scope:lasting`` of the state store lists it under the broker's identity. An app that uses the same store
  with another broker finds it there without a scan.
- The broker itself gets two markers. The first says that some state store has lasting state for this broker, and the
  second says which store. Neither is added if the first exists. An app that finds the first marker, but not the one of
  its own store, has a different state store or none. Both markers also depend on the app's default queue, because apps
  with different default queues may share a broker and each have a store of its own.

Many apps keep the default queue as it is, so those markers may be a neighbour's, and only cause a warning. The broker
gets a second such pair, the *own markers*, which also depend on the app's name. A worker refuses to start if these name
another store, with two exceptions:

- A worker of this app has started with the present store before, and has left the key ``scope:started:DIGEST`` there.
  So this store is not the new one. For example, somebody has paused a task from a shell that lacked a setting.
- The earlier store is the broker itself, where it can be seen that all lasting keys have been deleted.

A second installation (a *site*) that shares the broker or the store looks the same as a replaced broker or store. State
is therefore never taken over automatically, and each check repeats the warning until a setting declares what is meant.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress

import msgspec
from msgspec.structs import replace

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, BrokerUnavailable, CeleriacError
from celeriac._core.model.ports import Broker, Markers
from celeriac._core.model.ports.markers import ScopeCheck
from celeriac._core.model.stores.state_keys import BROKER_SCHEDULES_PREFIX, SCOPE_PREFIX, SHARED_SCHEDULES_PREFIX
from celeriac.adapters.base.identity import MARKER_REFUSED, BrokerIdentity, BrokerRecord, SharedValue, short_digest

SEARCH_EACH_S = 600.0
"""How often a process asks for the markers that a broker should not have. RabbitMQ logs each absent one as an error."""
_ANY_STORE = "lasting"
_OTHER_IDENTITY = (
    "The state store has {contents} of the broker {other!r}, which this app does not use. If its broker replaces that "
    "one, set state_namespace to {other!r}. If it is another site, set state_namespace to {own!r}."
)
_OTHER_MARKER = (
    "The broker {address} has the state of {own!r} by its URL, but also the marker of {other!r}, whose state is separate. "
    "Set state_namespace to the one that is meant, in all processes."
)
_OTHER_STORE = (
    "The broker {address} has been used with another state store, which may have stored periodic tasks and pauses that "
    "this app does not see. Unless state_backend is set, the state store follows result_backend. Set state_backend to "
    "the earlier store to keep them, or to the present one to do without. The earlier store is the earlier "
    "result_backend or, if there was none, broker_url."
)
_NO_STORE = (
    "The broker {address} has been used with a state store, which may have stored periodic tasks and pauses, and this app "
    "has none. Unless state_backend is set, the state store follows result_backend. Set state_backend to the earlier "
    "store to keep them, or to 'disabled' to do without."
)
_LASTING_KEY = f"{SCOPE_PREFIX}lasting"


class _Lasting(msgspec.Struct, frozen=True):
    store_marker: str
    """Names this store in a broker's markers. It is derived from the store's address, but stays if that changes."""
    keys: dict[str, list[str]] = {}
    """The lasting keys that were ever written, by identity. Those of a ``state_namespace`` are not listed."""


def _lasting_of(identity: BrokerIdentity) -> SharedValue[_Lasting]:
    return SharedValue(identity.session, _LASTING_KEY, _Lasting, _Lasting(_marker_by_address(identity)))


def _marker_by_address(identity: BrokerIdentity) -> str:
    return short_digest(f"store {identity.store_id}")


def _app_key(default_queue: str, app_name: str) -> str:
    """Return what stands for an app in its own markers, as the default queue alone does in the others."""
    return f"{default_queue}\0{app_name}"


def note_lasting(identity: BrokerIdentity, key: str) -> None:
    """Record that a lasting key is about to be written. Raises the errors of the store."""
    name = identity.name()
    new_keys = set() if identity.namespace else {key}
    shared = _lasting_of(identity)
    before = shared.read()
    if name not in before.keys:
        identity.pin()
        # If this fails, the next check adds the markers.
        with suppress(BrokerUnavailable, BrokerRejected, BrokerMisconfigured), identity.open_broker() as broker:
            if (markers := broker.markers()) is not None:
                # This is called only to add the markers. `LeftBehind.check` reports another store.
                for app in (identity.default_queue, _app_key(identity.default_queue, identity.app_name)):
                    _has_other_store(markers, before.store_marker, app, may_mark=True)
    elif new_keys.issubset(before.keys[name]):
        return

    def add(lasting: _Lasting) -> _Lasting:
        keys = sorted(new_keys.union(lasting.keys.get(name, ())))
        return replace(lasting, keys={**lasting.keys, name: keys})

    shared.update(add)


def _store_token(store: str, app: str) -> str:
    return f"{store}-{short_digest(app)}"


def _has_other_store(markers: Markers, store_marker: str, app: str, *, may_mark: bool) -> bool:
    """Return whether another store has marked a broker. If none has, mark it for this store, provided `may_mark`.

    `app` is the default queue or, for the own markers, the `_app_key`.
    """
    any_token = _store_token(_ANY_STORE, app)
    own_token = _store_token(store_marker, app)
    if markers.has(any_token):
        return not markers.has(own_token)
    if may_mark:
        markers.add(own_token)  # first, so that an interruption causes no warning
        markers.add(any_token)
    return False


def _is_emptied_broker(broker: Broker, markers: Markers, app: str) -> bool:
    """Return whether the store in an app's own markers is the broker itself, and has none of its lasting keys left."""
    if not broker.facts.is_movable:
        return False

    with suppress(msgspec.DecodeError, CeleriacError):
        keys = broker.transfer()
        (encoded,) = keys.read_keys([_LASTING_KEY])
        lasting = None if encoded is None else msgspec.json.decode(encoded, type=_Lasting)
        # An empty list is that of a ``state_namespace``, whose keys are unknown.
        if lasting is None or not lasting.keys or not all(lasting.keys.values()):
            return False
        listed = [key for some in lasting.keys.values() for key in some]
        is_empty = all(value is None for value in keys.read_keys(listed))
        return is_empty and markers.has(_store_token(lasting.store_marker, app))
    return False


def check_without_store(broker: Broker, default_queue: str, app_name: str) -> ScopeCheck:
    """Check an app that has no state store: its open broker may show that it once had lasting state.

    Raises:
        BrokerUnavailable: The broker cannot be reached.
    """
    markers = broker.markers()
    with suppress(BrokerRejected, BrokerMisconfigured):  # the user may lack the right to look
        if markers is not None and markers.has(_store_token(_ANY_STORE, default_queue)):
            warning = _NO_STORE.format(address=broker.facts.queues_id)
            is_own = markers.has(_store_token(_ANY_STORE, _app_key(default_queue, app_name)))
            return ScopeCheck([warning], refusal=warning if is_own else "")
    return ScopeCheck()


class LeftBehind:
    """The check of one app's identity. Thread-safe.

    Args:
        identity: The identity of the app's broker.
        schedule_prefix: The beginning of the keys of the app's periodic tasks.
        is_store_named: Whether ``state_backend`` is set.
    """

    def __init__(self, identity: BrokerIdentity, schedule_prefix: str, *, is_store_named: bool) -> None:
        self._identity = identity
        self._schedule_prefix = schedule_prefix
        self._is_store_named = is_store_named
        self._app = _app_key(identity.default_queue, identity.app_name)
        self._of_markers: Sequence[str] = ()
        """The warnings from the last search of the broker's markers. Each check repeats them until the next search."""
        self._has_left_own_state = False
        """Whether the last search has found that the app's own markers name another store."""
        self._search_at = 0.0
        """The monotonic time of the next search."""

    def check(self, broker: Broker | None) -> ScopeCheck:
        """Return the warnings, and restore the broker's marker if it was lost. See `AtomicKvStore.check_scope`."""
        identity = self._identity
        identity.pin()
        lasting = _lasting_of(identity).read()
        record = identity.record()
        # A broker that the caller has passed is open, and stays so.
        with identity.open_broker() if broker is None else nullcontext(broker) as opened:
            markers = opened.markers()
            if markers is not None:
                self._check_markers(opened, markers, record, lasting)
        warnings = [*self._of_other_identities(lasting), *self._of_markers]
        if markers is None:
            return ScopeCheck(warnings)

        start_key = f"{SCOPE_PREFIX}started:{short_digest(f'{identity.name()} {self._app}')}"
        with identity.session() as kv:
            is_new_store = kv.get_many([start_key])[0] is None
        is_refused = is_new_store and self._has_left_own_state
        return ScopeCheck(
            warnings,
            relies_on_marker=record is not None,
            refusal=_OTHER_STORE.format(address=identity.address) if is_refused else "",
            start_key=start_key if is_new_store else "",
        )

    def _check_markers(self, broker: Broker, markers: Markers, record: BrokerRecord | None, lasting: _Lasting) -> None:
        try:
            was_lost = record is not None and self._identity.restore_marker(markers, record)
            if was_lost or time.monotonic() >= self._search_at:
                self._of_markers = list(self._search(broker, markers, lasting))
                self._search_at = time.monotonic() + SEARCH_EACH_S
        except BrokerUnavailable:
            raise
        except (BrokerRejected, BrokerMisconfigured) as exc:  # the user lacks a right
            if record is not None and not record.marker:
                self._of_markers = [MARKER_REFUSED % (self._identity.address, exc)]

    def _search(self, broker: Broker, markers: Markers, lasting: _Lasting) -> Iterator[str]:
        identity = self._identity
        own = identity.name()
        if not identity.namespace:
            for other in identity.marked_identities(markers):
                if other != own:
                    yield _OTHER_MARKER.format(address=identity.address, own=own, other=other)

        self._has_left_own_state = False
        if own not in lasting.keys and not markers.has(_store_token(_ANY_STORE, identity.default_queue)):
            return  # no store has lasting state, so the other markers are absent too

        has_other = _has_other_store(
            markers, lasting.store_marker, identity.default_queue, may_mark=own in lasting.keys
        )
        self._has_left_own_state = self._search_own(broker, markers, lasting)
        if self._has_left_own_state or (has_other and not self._is_store_named):
            yield _OTHER_STORE.format(address=identity.address)

    def _search_own(self, broker: Broker, markers: Markers, lasting: _Lasting) -> bool:
        """Return whether the app's own state is in another store. If this store has it, add the own markers."""
        identity = self._identity
        keys = lasting.keys.get(identity.name())
        has_state = keys is not None and bool(identity.namespace or self._contents(keys))
        if _has_other_store(markers, lasting.store_marker, self._app, may_mark=has_state):
            return not self._is_store_named and not _is_emptied_broker(broker, markers, self._app)

        # This store has come from another address. If it is ever emptied, it will be known only by its present one.
        by_address = _marker_by_address(identity)
        if by_address != lasting.store_marker:
            markers.add(_store_token(by_address, self._app))
        return False

    def _of_other_identities(self, lasting: _Lasting) -> Iterator[str]:
        if self._identity.namespace:
            return
        own = self._identity.name()
        for other in sorted(lasting.keys.keys() - {own}):
            if contents := self._contents(lasting.keys[other]):
                yield _OTHER_IDENTITY.format(contents=" and ".join(contents), other=other, own=own)

    def _contents(self, keys: Sequence[str]) -> list[str]:
        """Return what another identity's `keys` still hold for this app: "pauses", "stored periodic tasks" or both."""
        words = {key: word for key in keys if (word := self._word_for(key))}
        if not words:
            return []
        with self._identity.session() as kv:
            values = kv.get_many(list(words))
        return sorted({word for word, value in zip(words.values(), values, strict=True) if value is not None})

    def _word_for(self, key: str) -> str:
        """Return what a warning calls the contents of a lasting key, or "" if this app would not miss them."""
        if key.startswith(SHARED_SCHEDULES_PREFIX):  # it does not depend on the broker
            return ""
        if key.startswith(BROKER_SCHEDULES_PREFIX):
            return "stored periodic tasks" if key.startswith(self._schedule_prefix) else ""
        return "pauses"
