"""Construction of the state store, with the identity of the broker to which its keys belong."""

from __future__ import annotations

from contextlib import closing
from functools import partial

from celeriac._core.model.errors import (
    NoStateStore,
)
from celeriac._core.model.ports import Backend, Broker, StateBackend
from celeriac._core.model.ports.markers import ScopeCheck
from celeriac._core.model.stores.state_keys import schedule_prefix
from celeriac._settings import Settings
from celeriac._settings.adapter_options import app_name, options_beside_broker
from celeriac._settings.adapters import make_backend, make_broker, make_state
from celeriac._settings.addresses import backend_url, broker_url
from celeriac.adapters.registry import (
    add_scope,
    can_keep_results,
    find_earlier_store,
    make_identity,
    open_backend_class,
)


def make_state_store(conf: Settings, needed_by: str) -> StateBackend:
    """Return a new, unopened store: `state_backend`, else the result backend, else the broker's own store.

    Several brokers may share one state store. The store's `kv` is therefore *scoped*: it adds the identity of the app's
    broker to the keys that belong to one broker.

    Raises:
        NoStateStore: None of them is suitable. The message starts with `needed_by`.
        ImproperlyConfigured: The settings name a store that cannot be constructed.
    """
    store = make_unscoped_state_store(conf, needed_by)
    identity = make_identity(
        store, partial(_make_marked_broker, conf), conf["state_namespace"], conf["task_default_queue"], app_name(conf)
    )
    schedules = schedule_prefix(conf["beat_namespace"], conf["task_default_queue"])
    add_scope(store, identity, schedules, is_store_named=conf["state_backend"] is not None)
    return store


def check_without_state_store(conf: Settings, broker: Broker | None) -> ScopeCheck:
    """Check an app without a state store: its periodic tasks or pauses may be in an earlier state store.

    Args:
        conf: The settings.
        broker: The app's open broker. With None, it is opened for this call.

    Raises:
        CeleriacError: The broker cannot be used.
    """
    # The app has no state store, so a value here can only be "disabled" or empty. That is deliberate, and needs no warning.
    if conf["state_backend"] is not None:
        return ScopeCheck()
    if broker is not None:
        return find_earlier_store(broker, conf["task_default_queue"], app_name(conf))
    with closing(_make_marked_broker(conf)) as own_broker:
        own_broker.open()
        return find_earlier_store(own_broker, conf["task_default_queue"], app_name(conf))


def _make_marked_broker(conf: Settings) -> Broker:
    """Return the unopened broker whose identity the app's state has."""
    only_writes = not (conf["broker_read_url"] or conf["broker_url"])
    return make_broker(conf, only_writes)


def make_unscoped_state_store(conf: Settings, needed_by: str) -> StateBackend:
    """Do as `make_state_store`, but do not add the broker's identity to the keys."""
    store: Backend | None = make_state(conf)
    url = broker_url(conf)
    if store is None and conf["state_backend"] is None and can_keep_results(url):
        store = (
            make_backend(conf)
            if backend_url(conf) == url
            else open_backend_class(url, options_beside_broker(conf, url), {})
        )
    if not isinstance(store, StateBackend):
        raise NoStateStore(
            f"{needed_by} needs a store that all workers share, and none is configured; "
            "set state_backend or result_backend to a Redis, PostgreSQL, MySQL or SQLite URL"
        )
    return store
