"""Construction of the broker, its queue and exchange declarations, and the result backend from the settings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from celeriac.adapters.registry import (
    can_keep_results,
    has_exchanges,
    is_amqp,
    is_redis,
    is_rpc,
    open_backend_class,
    open_broker_class,
)
from celeriac.model.entities import Entities, Exchange, Queue, queue_of
from celeriac.model.errors import BackendMisconfigured, BrokerMisconfigured
from celeriac.model.ports import Backend, Broker, KvAtomic
from celeriac.settings import Settings
from celeriac.wire.result_formats import ResultFormats


def make_entities(conf: Mapping[str, Any]) -> Entities:
    """Return the queues and exchanges that the settings declare. Raises ImproperlyConfigured."""
    default: str = conf["task_default_queue"]
    exchange = Exchange(conf["task_default_exchange"] or default, conf["task_default_exchange_type"] or "direct")
    key = conf["task_default_routing_key"] or default
    queues = list(_declared(conf["task_queues"]))
    if not queues:
        kind = conf["task_default_queue_type"]
        arguments = {"x-queue-type": kind} if kind != "classic" else None
        queues.append(Queue(default, exchange, key, queue_arguments=arguments))
    return Entities(
        queues,
        default_exchange=exchange,
        default_routing_key=key,
        missing_kind=conf["task_create_missing_queue_type"],
        missing_exchange_type=conf["task_create_missing_queue_exchange_type"] or "direct",
        max_priority=conf["task_queue_max_priority"],
        delay_kind=conf["broker_native_delayed_delivery_queue_type"],
    )


def _declared(given: Any) -> Iterator[Queue]:
    if isinstance(given, Mapping):
        for name, value in given.items():
            yield queue_of(value if value is not None else {}, str(name))
    else:
        for value in given or ():
            yield queue_of(value)


DEFAULT_URL = "sqlite:///celeriac.db"
"""The broker and result backend of an unconfigured app: a file in the working directory."""


def broker_url(conf: Settings, for_writing: bool = False) -> str:
    """Return the broker URL for consuming or, with `for_writing`, for publishing."""
    url = conf["broker_write_url" if for_writing else "broker_read_url"] or conf["broker_url"] or DEFAULT_URL
    if isinstance(url, (list, tuple)) or ";" in url:
        urls = list(url) if isinstance(url, (list, tuple)) else url.split(";")
        if is_redis(urls[0]) or is_amqp(urls[0]):
            # Sentinels or cluster nodes: several URLs of one broker.
            return ";".join(urls)
        if len(urls) != 1:
            raise BrokerMisconfigured("broker_url: several URLs (failover) are planned for a later version; give one")
        url = urls[0]
    return str(url)


def backend_url(conf: Settings) -> Any:
    """Return the result backend URL. It defaults to the broker's URL if the broker can store results."""
    backend = conf["result_backend"]
    if backend is not None:
        return backend
    url = broker_url(conf)
    return url if can_keep_results(url) else "disabled"


def make_broker(conf: Settings, for_writing: bool = False, url: str | None = None) -> Broker:
    """Return a new, unopened broker for `url` or the configured URL. Raises BrokerMisconfigured."""
    url = broker_url(conf, for_writing) if url is None else url
    options = {**_options(conf), **_tls(conf["broker_use_ssl"]), **conf["broker_transport_options"]}
    results = backend_url(conf)
    if is_redis(url) and is_redis(results):
        # On the same server, broker and backend share transactions.
        options["result_backend"] = {"url": results, "options": _backend_options(conf)}
    if has_exchanges(url):
        options["entities"] = lambda: conf.derived(make_entities)
    if is_amqp(url):
        options = {**_amqp_options(conf), **options}
        options |= {name: conf[name] for name in _BUS_SETTINGS if conf[name] is not None}
        options["state"] = make_state(conf)
    return open_broker_class(url, options)


def make_backend(conf: Settings) -> Backend | None:
    """Return a new, unopened result backend, or None if results are disabled. Raises BackendMisconfigured."""
    return open_backend_class(backend_url(conf), _backend_options(conf), conf["override_backends"] or {})


def make_state(conf: Settings) -> Backend | None:
    """Return a new, unopened `KvAtomic` store for the state that an AMQP broker cannot keep, or None.

    Without `state_backend`, the result backend is used if it is suitable.

    Raises:
        BrokerMisconfigured: `state_backend` names an unsuitable store.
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
        f"state_backend: {state.facts.name} is not a key-value store shared by all processes; use a Redis URL or "
        '"disabled"'
    )


def _keeps_state(backend: Any) -> bool:
    return isinstance(backend, KvAtomic) and backend.facts.shared  # type: ignore[attr-defined]


_CONNECTION_OPTIONS = (
    "master_name", "sentinel_kwargs", "min_other_sentinels", "cluster", "username", "password", "credential_provider",
    "socket_timeout", "socket_connect_timeout", "client_name",
)  # fmt: skip
"""The broker transport options that describe how to connect to the server."""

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
            # The backend is on the broker's server, so it inherits the broker's connection options.
            broker = conf["broker_transport_options"]
            inherited = {
                name: value for name, value in broker.items() if name in _CONNECTION_OPTIONS or name.startswith("ssl")
            }
            options |= {**_tls(conf["broker_use_ssl"]), **inherited}
            if broker.get("cluster") and "global_keyprefix" in broker:
                # The prefix's hash tag selects the cluster node; result keys must be on the same node.
                options["global_keyprefix"] = broker["global_keyprefix"]
        options |= {name: conf[setting] for setting, name in _REDIS_SETTINGS.items() if conf[setting] is not None}
        options |= _tls(conf["redis_backend_use_ssl"])
    if is_rpc(backend_url(conf)):
        options["result_persistent"] = bool(conf["result_persistent"])
        # Results are sent through the broker.
        broker = {**_options(conf), **_tls(conf["broker_use_ssl"]), **conf["broker_transport_options"]}
        options["broker"] = {"url": broker_url(conf), "options": {**_amqp_options(conf), **broker}}
    return {**options, **conf["result_backend_transport_options"]}


_BUS_SETTINGS = (
    "event_exchange", "event_queue_prefix", "event_queue_expires", "event_queue_ttl", "control_queue_expires",
    "control_queue_ttl",
)  # fmt: skip
"""Settings for broadcast queues on RabbitMQ, passed on as options with the same names."""


def _amqp_options(conf: Settings) -> dict[str, Any]:
    """Return the RabbitMQ connection options from the settings. Transport options override them."""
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
