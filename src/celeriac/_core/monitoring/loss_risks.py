"""Whether a worker refuses its broker or state store, because that is known to lose work (`StoreAdapter.loss_check`).

The refusal is meant for a deployment that is being set up. It must not stop one that runs: in an incident a replica is
gone, or an operator lets a full server evict, and that is when workers are restarted. A worker that starts therefore
leaves an *acceptance record* in each store, and later workers only warn about the settings of a server that has one.
Durable tasks need more of a server, so they have a record of their own. No record covers a risk in the app's settings.

| Key | Written by |
|---|---|
| ``scope:accepted:tasks`` | Every worker |
| ``scope:accepted:durable`` | A worker of an app with durable tasks |

Without ``state_backend``, the state store is the result store, which many sites keep in their cache. Unless the app
declares a feature that keeps state, such a store is neither refused nor recorded.

The records are about the server, so ``celeriac migrate`` does not copy them. A worker with ``accept_loss`` checks
nothing and records nothing.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, NamedTuple, Protocol

from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import CeleriacError, ImproperlyConfigured
from celeriac._core.model.ports import Broker, StateBackend
from celeriac._core.model.ports.loss import ACCEPT_OPTION, Contents, LossCheck
from celeriac._core.model.ports.transfer import StoredKey
from celeriac._core.model.stores.state_keys import ACCEPTED_PREFIX

log = logging.getLogger("celeriac.worker")

RESTORE_EACH_S = 60.0
_IN_URL = f"add {ACCEPT_OPTION}=true to the query of the URL in state_backend"


class Risk(NamedTuple):
    """One way in which a store loses work."""

    text: str
    """Names the setting, the fix, and the option that accepts the risk."""
    is_refused: bool
    """Whether a worker that starts anew refuses the store. Otherwise it warns."""


class _Settings(Protocol):
    def __getitem__(self, name: str, /) -> Any: ...


class _Store(NamedTuple):
    adapter: Broker | StateBackend
    check: LossCheck
    how_to_accept: str
    contents: Contents
    server_contents: Contents
    """The most that the app keeps on that server, in this store or in another."""


class LossRisks:
    """The risks of an app's broker and state store.

    Args:
        broker: The open broker.
        state: The unopened state store, or None. It is opened for each use.
        conf: The app's settings.
        policies: The policies of its tasks.
    """

    def __init__(
        self, broker: Broker, state: StateBackend | None, conf: _Settings, policies: Iterable[TaskPolicy]
    ) -> None:
        policies = list(policies)
        self._has_durable_tasks = any(policy.is_durable for policy in policies)
        kinds = ("tasks", "durable") if self._has_durable_tasks else ("tasks",)
        self._record_keys = [ACCEPTED_PREFIX + kind for kind in kinds]
        self._broker = broker
        self._stores = _stores_to_check(
            broker, state, _contents_of_state(conf, policies), is_state_named=conf["state_backend"] is not None
        )
        self._asked: list[_Store] = []
        """The stores that have answered `find`. One that was down has not been checked, so it gets no record."""

    def find(self) -> Sequence[Risk]:
        """Return the risks that no transport option accepts. A server that cannot be asked has none."""
        # Two stores may be on one server, and then have equal risks. A record in either of them covers both.
        is_refused: dict[str, bool] = {}
        for store in self._stores:
            has_work = store.contents != "results"
            found = dict.fromkeys(store.check.of_app(store.contents), has_work)
            if has_work:
                with suppress(CeleriacError), self._opened(store):  # whatever needs an unusable store reports that
                    found |= self._of_server(store)
                    self._asked.append(store)

            for risk, is_new in found.items():
                text = f"{risk} To accept that risk instead, {store.how_to_accept}"
                is_refused[text] = is_new and is_refused.get(text, True)
        return [Risk(text, refused) for text, refused in is_refused.items()]

    def _of_server(self, store: _Store) -> Mapping[str, bool]:
        """Return the risks in a server's settings, each with whether it lacks the record that would cover it."""
        risks = store.check.of_server(store.server_contents, has_durable_tasks=self._has_durable_tasks)
        if not risks:
            return {}

        is_accepted = not self._lacks_record(store) or store.check.are_pinned(self._record_keys)
        return dict.fromkeys(risks, not is_accepted)

    def _lacks_record(self, store: _Store) -> bool:
        return None in store.adapter.transfer().read_keys(self._record_keys)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record that a worker has accepted the stores that `find` has asked, and keep the records during the block.

        A server that evicts keys loses the records just when they are needed, so they are also pinned. One that
        restarts empty loses both, and a thread restores them.
        """
        stopping = threading.Event()
        if self._asked:
            self._record()
            threading.Thread(target=self._restore, args=(stopping,), name="accepted-stores", daemon=True).start()

        try:
            yield
        finally:
            stopping.set()

    def _restore(self, stopping: threading.Event) -> None:
        while not stopping.wait(RESTORE_EACH_S):
            self._record()

    def _record(self) -> None:
        records = [StoredKey(key, b"1", ttl_s=None) for key in self._record_keys]
        for store in self._asked:
            with suppress(CeleriacError), self._opened(store):  # it may be down or full, and is tried again
                store.check.pin(self._record_keys)
                if self._lacks_record(store):
                    store.adapter.transfer().write_keys(records)

    @contextmanager
    def _opened(self, store: _Store) -> Iterator[None]:
        if store.adapter is self._broker:
            yield
            return
        with closing(store.adapter):
            store.adapter.open()
            yield


def _contents_of_state(conf: _Settings, policies: Iterable[TaskPolicy]) -> Contents:
    """Return what the app's declarations keep in its state store."""
    has_schedules = conf["beat_schedule"] and not conf["beat_scheduler"]  # only the default scheduler uses the store
    has_stateful_tasks = any(policy.option_with_state for policy in policies)
    return "state" if conf["state_backend"] is not None or has_schedules or has_stateful_tasks else "results"


def _stores_to_check(
    broker: Broker, state: StateBackend | None, state_contents: Contents, *, is_state_named: bool
) -> list[_Store]:
    """Return the distinct stores that can be checked, except those on a server for which one has ``accept_loss``."""
    stores: list[_Store] = []
    if (broker_check := broker.loss_check()) is not None:
        stores.append(_Store(broker, broker_check, _in_setting("broker_transport_options"), "tasks", "tasks"))

    checks = [store.check for store in stores]
    if state is not None and (state_check := state.loss_check()) is not None:
        if any(check.server_id == state_check.server_id for check in checks):
            how_to_accept = stores[0].how_to_accept
            server_contents = stores[0].contents
        else:
            how_to_accept = _IN_URL if is_state_named else _in_setting("result_backend_transport_options")
            server_contents = state_contents
        checks.append(state_check)
        if state.facts.store_id != broker.facts.queues_id:
            stores.append(_Store(state, state_check, how_to_accept, state_contents, server_contents))

    accepted_servers = {check.server_id for check in checks if check.is_accepted}
    return [store for store in stores if store.check.server_id not in accepted_servers]


def _in_setting(setting: str) -> str:
    return f'add "{ACCEPT_OPTION}": True to {setting}'


def refuse_or_warn(risks: Sequence[Risk], *, was_running: bool) -> None:
    """Raise ImproperlyConfigured for the risks that are refused, and otherwise log all of them.

    A worker that `was_running` before a reload, or before its node was replaced, refuses nothing.
    """
    refused = [risk.text for risk in risks if risk.is_refused]
    if refused and not was_running:
        raise ImproperlyConfigured(". ".join(refused))

    for risk in risks:
        log.warning("%s", risk.text, extra={"action": "store_loses_work"})
