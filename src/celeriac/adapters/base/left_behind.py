"""The warnings about stored periodic tasks and pauses that an app no longer sees (docs/design/state.md).

A state store keeps the state of each broker under the broker's identity (`celeriac.adapters.base.identity`). An app
that changes to another broker or another state store therefore no longer sees its earlier state. It finds the notes of
`celeriac.adapters.base.lasting` instead, and warns. A worker refuses to start if the app's own markers name another
store, with two exceptions:

- A worker of this app has started with the present store before, and has left the key ``scope:started:DIGEST`` there.
  So this store is not the new one. For example, somebody has paused a task from a shell that lacked a setting.
- The earlier store is the broker itself, where it can be seen that nothing is in force.

A second installation (a *site*) that shares the broker or the store looks the same as a replaced broker or store. State
is therefore never taken over automatically, and each check repeats the warning until a setting declares what is meant.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, BrokerUnavailable
from celeriac._core.model.ports import Broker, Markers
from celeriac._core.model.ports.markers import ScopeCheck
from celeriac._core.model.stores.state_keys import BROKER_SCHEDULES_PREFIX, SCOPE_PREFIX, SHARED_SCHEDULES_PREFIX
from celeriac.adapters.base.identity import MARKER_REFUSED, BrokerIdentity, BrokerRecord, short_digest
from celeriac.adapters.base.lasting import (
    Lasting,
    LastingState,
    any_store_token,
    app_key,
    has_other_store,
    is_emptied_broker,
    is_in_force,
)

SEARCH_EACH_S = 600.0
"""How often a process asks for the markers that a broker should not have. RabbitMQ logs each absent one as an error."""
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


def check_without_store(broker: Broker, default_queue: str, app_name: str) -> ScopeCheck:
    """Check an app that has no state store: its open broker may show that it once had lasting state.

    Raises:
        BrokerUnavailable: The broker cannot be reached.
    """
    markers = broker.markers()
    with suppress(BrokerRejected, BrokerMisconfigured):  # the user may lack the right to look
        if markers is not None and markers.has(any_store_token(default_queue)):
            warning = _NO_STORE.format(address=broker.facts.queues_id)
            is_own = markers.has(any_store_token(app_key(default_queue, app_name)))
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
        self._state = LastingState(identity, schedule_prefix)
        self._app = self._state.app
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
        lasting = self._state.read()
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

    def _check_markers(self, broker: Broker, markers: Markers, record: BrokerRecord | None, lasting: Lasting) -> None:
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

    def _search(self, broker: Broker, markers: Markers, lasting: Lasting) -> Iterator[str]:
        identity = self._identity
        own = identity.name()
        if not identity.namespace:
            for other in identity.marked_identities(markers):
                if other != own:
                    yield _OTHER_MARKER.format(address=identity.address, own=own, other=other)

        self._has_left_own_state = False
        if own not in lasting.keys and not markers.has(any_store_token(identity.default_queue)):
            return  # no store has lasting state, so the other markers are absent too

        has_other = has_other_store(markers, lasting.store_marker, identity.default_queue, may_mark=own in lasting.keys)
        self._has_left_own_state = self._search_own(broker, markers, lasting)
        if self._has_left_own_state or (has_other and not self._is_store_named):
            yield _OTHER_STORE.format(address=identity.address)

    def _search_own(self, broker: Broker, markers: Markers, lasting: Lasting) -> bool:
        """Return whether the app's own state is in another store. Otherwise make the own markers fit this store."""
        has_state = self._state.has_any_in_force(lasting)
        if has_other_store(markers, lasting.store_marker, self._app, may_mark=has_state):
            return not self._is_store_named and not is_emptied_broker(broker, markers, self._app)

        if has_state:
            self._state.mark_present_address(markers, lasting)
        else:
            self._state.remove_own_markers(markers, lasting)
        return False

    def _of_other_identities(self, lasting: Lasting) -> Iterator[str]:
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
        return sorted({words[key] for key, value in zip(words, values, strict=True) if is_in_force(key, value)})

    def _word_for(self, key: str) -> str:
        """Return what a warning calls the contents of a lasting key, or "" if this app would not miss them."""
        if key.startswith(SHARED_SCHEDULES_PREFIX):  # it does not depend on the broker
            return ""
        if key.startswith(BROKER_SCHEDULES_PREFIX):
            return "stored periodic tasks" if key.startswith(self._schedule_prefix) else ""
        return "pauses"
