"""The broker and the backend that settings name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac.catalogue import (
    can_keep_results,
    has_exchanges,
    is_amqp,
    is_redis,
    is_rpc,
    open_backend_class,
    open_broker_class,
)
from celeriac.model.errors import BackendMisconfigured, BrokerMisconfigured
from celeriac.model.ports import Backend, Broker, KvAtomic
from celeriac.queues_of import make_entities
from celeriac.settings import Settings
from celeriac.wire.result_formats import ResultFormats

DEFAULT_URL = "sqlite:///celeriac.db"
"""Where an app without any configuration keeps messages and results: a file in the working directory."""


def broker_url(conf: Settings, for_writing: bool = False) -> str:
    """The address of the broker, for consuming or for publishing."""
    url = conf["broker_write_url" if for_writing else "broker_read_url"] or conf["broker_url"] or DEFAULT_URL
    if isinstance(url, (list, tuple)) or ";" in url:
        urls = list(url) if isinstance(url, (list, tuple)) else url.split(";")
        if is_redis(urls[0]) or is_amqp(urls[0]):
            # Sentinels, or nodes of a cluster: several addresses of one store.
            return ";".join(urls)
        if len(urls) != 1:
            raise BrokerMisconfigured("broker_url: several addresses (failover) come in a later version; give one")
        url = urls[0]
    return str(url)


def backend_url(conf: Settings) -> Any:
    """The address of the result backend; follows the broker where it can keep results, too."""
    backend = conf["result_backend"]
    if backend is not None:
        return backend
    url = broker_url(conf)
    return url if can_keep_results(url) else "disabled"


def make_broker(conf: Settings, for_writing: bool = False, url: str | None = None) -> Broker:
    """A new, closed broker; with `url` the one there. Raises BrokerMisconfigured."""
    url = broker_url(conf, for_writing) if url is None else url
    options = {**_options(conf), **_tls(conf["broker_use_ssl"]), **conf["broker_transport_options"]}
    results = backend_url(conf)
    if is_redis(url) and is_redis(results):
        # On one server both share transactions.
        options["result_backend"] = {"url": results, "options": _backend_options(conf)}
    if has_exchanges(url):
        options["entities"] = lambda: conf.derived(make_entities)
    if is_amqp(url):
        options = {**_amqp_options(conf), **options}
        options |= {name: conf[name] for name in _BUS_SETTINGS if conf[name] is not None}
        options["state"] = make_state(conf)
    return open_broker_class(url, options)


def make_backend(conf: Settings) -> Backend | None:
    """A new, closed backend; None when results are disabled. Raises BackendMisconfigured."""
    return open_backend_class(backend_url(conf), _backend_options(conf), conf["override_backends"] or {})


def make_state(conf: Settings) -> Backend | None:
    """A new, closed store for what a broker that only moves messages cannot keep, which is a KvAtomic; None if there is none.

    It is the result backend if that can, and nothing else is said. Raises BrokerMisconfigured for one that cannot.
    """
    named = conf["state_backend"]
    if named is None:
        url = backend_url(conf)
        made = None if is_rpc(url) else open_backend_class(url, _backend_options(conf), conf["override_backends"] or {})
        return made if _keeps_state(made) else None
    try:
        state = open_backend_class(named, _options(conf), conf["override_backends"] or {})
    except BackendMisconfigured as exc:
        raise BrokerMisconfigured(f"state_backend: {exc}") from exc
    if state is None or _keeps_state(state):
        return state
    raise BrokerMisconfigured(
        f"state_backend: {state.facts.name} has no keys that all processes share; give the address of a Redis, or "
        '"disabled"'
    )


def _keeps_state(backend: Any) -> bool:
    return isinstance(backend, KvAtomic) and backend.facts.shared  # type: ignore[attr-defined]


_WAY_IN = (
    "master_name", "sentinel_kwargs", "min_other_sentinels", "cluster", "username", "password", "credential_provider",
    "socket_timeout", "socket_connect_timeout", "client_name",
)  # fmt: skip
"""Options of a broker's transport that say how to reach the server, not what is done there."""

_REDIS_SETTINGS = {
    "redis_host": "host",
    "redis_port": "port",
    "redis_db": "default_db",
    "redis_username": "username",
    "redis_password": "password",
    "redis_socket_timeout": "socket_timeout",
    "redis_socket_connect_timeout": "socket_connect_timeout",
    "redis_client_name": "client_name",
    "redis_backend_credential_provider": "credential_provider",
}
"""Setting of a Redis result backend -> option."""


def result_formats(conf: Settings) -> ResultFormats:
    """Return the serializers that the app writes results with and accepts them in."""
    written, listed = conf["result_serializer"], conf["result_accept_content"]
    accepted = frozenset(conf["accept_content"] if listed is None else listed)
    if listed is None and written == "json":
        accepted |= {"json"}  # signed messages with plain results
    return ResultFormats(written, accepted)


def _backend_options(conf: Settings) -> dict[str, Any]:
    options = _options(conf)
    if is_redis(backend_url(conf)) or is_rpc(backend_url(conf)):
        options["result_formats"] = result_formats(conf)
    if is_redis(backend_url(conf)):
        if conf["result_backend"] is None:
            # It is the broker's server: what leads there leads there.
            broker = conf["broker_transport_options"]
            ways = {name: value for name, value in broker.items() if name in _WAY_IN or name.startswith("ssl")}
            options |= {**_tls(conf["broker_use_ssl"]), **ways}
            if broker.get("cluster") and "global_keyprefix" in broker:
                # The tag in it says which node has the keys; those of results must be on that node, too.
                options["global_keyprefix"] = broker["global_keyprefix"]
        options |= {name: conf[setting] for setting, name in _REDIS_SETTINGS.items() if conf[setting] is not None}
        options |= _tls(conf["redis_backend_use_ssl"])
    if is_rpc(backend_url(conf)):
        options["result_persistent"] = bool(conf["result_persistent"])
        # Results travel over the broker.
        broker = {**_options(conf), **_tls(conf["broker_use_ssl"]), **conf["broker_transport_options"]}
        options["broker"] = {"url": broker_url(conf), "options": {**_amqp_options(conf), **broker}}
    return {**options, **conf["result_backend_transport_options"]}


_BUS_SETTINGS = (
    "event_exchange", "event_queue_prefix", "event_queue_expires", "event_queue_ttl", "control_queue_expires",
    "control_queue_ttl",
)  # fmt: skip
"""Settings that say how broadcasts are heard on RabbitMQ; options have the same names."""


def _amqp_options(conf: Settings) -> dict[str, Any]:
    """What settings say of connections to RabbitMQ; options of the transport count more."""
    return {
        "heartbeat": conf["broker_heartbeat"],
        "login_method": conf["broker_login_method"],
        "failover_strategy": conf["broker_failover_strategy"],
    }


def _tls(wanted: bool | Mapping[str, Any] | None) -> dict[str, Any]:
    return {"ssl": wanted} if wanted else {}


def _options(conf: Settings) -> dict[str, Any]:
    return {
        "base_dir": conf.resolve_path(),
        "lease_s": conf.seconds("worker_lease_s"),
        "connect_timeout_s": conf.seconds("broker_connection_timeout") or 4.0,
        "durability": conf["broker_durability"],
        "result_expires_s": conf.seconds("result_expires"),
        "dead_expires_s": conf.seconds("dead_letter_expires_s"),
    }
