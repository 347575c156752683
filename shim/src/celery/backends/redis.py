"""The Redis result backend as a class that programs extend, or whose client they use. It needs ``celery[redis]``.

`RedisBackend` stores results through redis-py, as Celery's class does, and is the base for a program's own backend. An
app with a plain Redis URL stores results through Celeriac's adapter instead. Its ``app.backend`` is a
`BuiltInRedisBackend`, which is an instance of `RedisBackend` and has its `client`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from celeriac._core.execution.chords import UNPACK_HOOKS, UnpackEntry
from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.states import EXCEPTION_STATES
from celeriac._core.rules.workflow.chords import HeaderEntry, results_of
from celeriac._settings.adapter_options import backend_options
from celeriac._settings.addresses import backend_url
from celeriac._settings.result_formats import result_formats
from celeriac.adapters.base.records import record_of
from celeriac.adapters.base.tls import TlsOptions
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.app.base import Celeriac
from celeriac.result.backend import STORE_CLASSES, ResultStore
from celeriac.result.outcomes import as_dict
from celery._attributes import derived
from celery._overrides.origin import has_foreign
from celery._overrides.results import celery_class
from celery._state import get_current_app
from celery.backends.base import KeyValueStoreBackend

__all__ = ["RedisBackend"]

_RETRY_POLICY = {"max_retries": 20, "interval_start": 0, "interval_step": 1, "interval_max": 1}
_ALWAYS_PASSED = ("client_name", "max_connections", "password", "socket_connect_timeout")
_PASSED_IF_SET = ("host", "port", "db", "username")
_SOCKET_TIMEOUT_S = 120.0
"""Celery's default for `redis_socket_timeout`."""
_CLIENT_OPTIONS = frozenset({
    "client_name", "decode_responses", "encoding", "encoding_errors", "health_check_interval", "max_connections",
    "protocol", "retry_on_timeout", "socket_keepalive", "socket_timeout",
})  # fmt: skip
"""The query parameters of a URL that configure redis-py's client, as opposed to saying where the server is."""


class _ResultListener:
    """``backend.result_consumer``, which tests stop before they shut their server down."""

    def __init__(self, backend: RedisBackend) -> None:
        self._app = backend.app

    def stop(self) -> None:
        """Close the connections through which the app waits for results. They are reopened on the next use."""
        self._app._celeriac.result_consumer.close()


class RedisBackend(KeyValueStoreBackend):
    """A result backend on redis-py. Clients poll a subclass for results, so the built-in ``redis://`` is faster."""

    supports_autoexpire = supports_native_join = True
    result_consumer = derived(_ResultListener)

    def __init__(self, app: Celeriac, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, expires_type=int, **options)

    @derived
    def redis(self) -> Any:
        """The module ``redis``."""
        import redis

        return redis

    @cached_property
    def connparams(self) -> dict[str, Any]:
        """The arguments of the client's connection pool."""
        conf = self.app.conf
        params = {name: conf.get(f"redis_{name}") for name in _ALWAYS_PASSED}
        params["retry_on_timeout"] = bool(conf.get("redis_retry_on_timeout"))
        params["socket_timeout"] = conf.without_defaults().get("redis_socket_timeout", _SOCKET_TIMEOUT_S)
        params |= {name: conf[f"redis_{name}"] for name in _PASSED_IF_SET if conf[f"redis_{name}"] is not None}
        if hasattr(self.redis, "DriverInfo"):  # how newer versions of redis-py name themselves to the server
            params["driver_info"] = self.redis.DriverInfo()

        if conf["redis_backend_use_ssl"]:
            params.update(conf["redis_backend_use_ssl"], connection_class=self.redis.SSLConnection)
        return self._params_from_url(self.url, params) if self.url else params

    def _params_from_url(self, url: str, defaults: dict[str, Any]) -> dict[str, Any]:
        scheme, _, rest = url.partition("://")
        scheme = {"rediss": "rediss", "valkeys": "rediss", "socket": "unix", "redis+socket": "unix"}.get(
            scheme, "redis"
        )
        params = {**defaults, **self.redis.connection.parse_url(f"{scheme}://{rest}")}
        if isinstance(params.get("ssl_cert_reqs"), str):
            params["ssl_cert_reqs"] = params["ssl_cert_reqs"].lower().removeprefix("cert_")
        if "virtual_host" in params:
            params["db"] = int(params.pop("virtual_host"))
        return params

    @cached_property
    def client(self) -> Any:
        """A redis-py client for the result database."""
        return self.redis.Redis(connection_pool=self.redis.ConnectionPool(**self.connparams))

    def get(self, key: Any) -> bytes | None:
        """Return the value of a key, or None."""
        return self.client.get(key)

    def mget(self, keys: Sequence[Any]) -> list[bytes | None]:
        """Return the values of several keys, with None for missing ones."""
        return self.client.mget(keys)

    @cached_property
    def retry_policy(self) -> dict[str, Any]:
        """How `ensure` retries: the ``retry_policy`` in `result_backend_transport_options`, with defaults."""
        return {**_RETRY_POLICY, **self.app.conf["result_backend_transport_options"].get("retry_policy", {})}

    @cached_property
    def connection_errors(self) -> tuple[type[Exception], ...]:
        """The exceptions after which an operation is retried."""
        return (self.redis.ConnectionError, self.redis.TimeoutError, OSError)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether `exc` is an error of the connection."""
        return isinstance(exc, (*self.connection_errors, BackendUnavailable))

    def ensure(self, fun: Callable[..., Any], args: Sequence[Any], **policy: Any) -> Any:
        """Return ``fun(*args)``, retried after connection errors as `retry_policy` and `policy` say."""
        from kombu.utils.functional import retry_over_time

        return retry_over_time(fun, self.connection_errors, args, {}, **{**self.retry_policy, **policy})

    def set(self, key: Any, value: Any, expires: int | None = None, **retry_policy: Any) -> None:
        """Store a value for `expires` seconds, by default `result_expires`, and notify the clients that wait for it."""
        self.ensure(self._set, (key, value) if expires is None else (key, value, expires), **retry_policy)

    def _set(self, key: Any, value: Any, expires: int | None = None) -> None:
        self.client.pipeline().set(key, value, ex=expires or self.expires or None).publish(key, value).execute()

    def delete(self, key: Any) -> None:
        """Delete a key."""
        self.client.delete(key)

    def incr(self, key: Any) -> int:
        """Add one to a counter and return its value."""
        return self.client.incr(key)

    def expire(self, key: Any, value: int) -> Any:
        """Delete a key after `value` seconds."""
        return self.client.expire(key, value)

    def _unpack_chord_result(self, tup: Any, decode: Callable[[Any], Any], *_states: Any, **_named_states: Any) -> Any:
        """Return the value of a header task for the chord's body. Raises ChordError if the task did not succeed.

        ``decode(tup)`` gives ``[1, task id, state, value]``, the form in which Celery stores the task's outcome.
        Celeriac calls this method only if a program has overridden or replaced it (`_replaced_unpacking`).
        """
        _, task_id, state, value = decode(tup)
        if state in EXCEPTION_STATES:
            value = self.exception_to_python(value)
        return results_of([HeaderEntry(task_id, state, value)])[0]


class BuiltInRedisBackend(RedisBackend):
    """The class of ``app.backend`` for a Redis URL. Celeriac's adapter handles results; `client` opens on first use."""

    def __init__(self, app: Celeriac) -> None:
        super().__init__(app, str(backend_url(app.conf)))

    # The inherited methods would go through redis-py. These are taken from `ResultStore`, which uses the adapter.
    store_result, get_task_meta, forget = ResultStore.store_result, ResultStore.get_task_meta, ResultStore.forget  # type: ignore[assignment]
    save_group, restore_group = ResultStore.save_group, ResultStore.restore_group
    delete_group, as_uri = ResultStore.delete_group, ResultStore.as_uri
    # `celery.backends.base` adds this method to `ResultStore` at run time. A type checker does not know the attribute,
    # so it is read through `vars`.
    get_group_meta = vars(ResultStore)["get_group_meta"]
    # The `get_task_meta` above calls `_meta`, and the inherited `BaseBackend._meta` calls `get_task_meta`. Without this
    # line, the two would call each other endlessly.
    _meta = ResultStore._meta  # noqa: SLF001 - prevents endless recursion

    def decode_result(self, payload: Any) -> Any:
        """Deserialize the record of a task, which may be compressed or refer to the blob store."""
        data = payload.encode() if isinstance(payload, str) else payload
        return as_dict(self.app._celeriac.decode_result(record_of("", data, result_formats(self.app.conf))))

    @cached_property
    def client(self) -> Any:
        """A redis-py client for the result database, or for the master that the sentinels name."""
        if not self.url.startswith("sentinel://"):
            return super().client

        # The address is the adapter's, so that this client reaches the database in which the results are.
        options = backend_options(self.app.conf)
        address = RedisAddress.parse(self.url, options)

        in_url = self._params_from_url(self.url.split(";")[0], {})
        client_options = {"socket_timeout": self.app.conf["redis_socket_timeout"]}
        client_options |= {name: value for name, value in in_url.items() if name in _CLIENT_OPTIONS}

        sentinel = self.redis.Sentinel(
            list(address.endpoints),
            min_other_sentinels=address.min_other_sentinels,
            sentinel_kwargs=options.get("sentinel_kwargs"),
            db=address.db,
            username=address.user or None,
            password=address.password or None,
            socket_connect_timeout=address.connect_timeout_s,
            **client_options,
            **_tls_arguments(address.tls),
        )
        return sentinel.master_for(address.master_name)


def _tls_arguments(tls: TlsOptions | None) -> dict[str, Any]:
    """Return the arguments with which redis-py encrypts a connection as the adapter does."""
    if tls is None:
        return {}

    optional = {
        "ssl_ca_certs": tls.ca_certs,
        "ssl_ca_path": tls.ca_path,
        "ssl_ca_data": tls.ca_data,
        "ssl_certfile": tls.certfile,
        "ssl_keyfile": tls.keyfile,
        "ssl_password": tls.keyfile_password,
        "ssl_ciphers": tls.ciphers,
        "ssl_min_version": tls.min_version,
    }
    return {
        "ssl": True,
        "ssl_cert_reqs": tls.cert_reqs,
        "ssl_check_hostname": tls.verifies and tls.check_hostname,
        # An old redis-py does not know some of these, so only those that are set are passed.
        **{name: value for name, value in optional.items() if value},
    }


def _replaced_unpacking() -> UnpackEntry | None:
    """Return a function that calls `_unpack_chord_result`, if a program has replaced it for the current app's backend."""
    app = get_current_app()
    backend = app._celeriac.result_consumer.user_backend()
    # `backend` is the instance of the program's own backend class, if it has one. Otherwise the program may have
    # patched the class of Celery that stands for the built-in store. `celery_class` returns that class, such as
    # `RedisBackend` for a Redis URL, or None. `has_foreign` is true if the method was written outside the packages
    # ``celery`` and ``celeriac``.
    cls = celery_class(app.conf) if backend is None else type(backend)
    if cls is None or not issubclass(cls, RedisBackend) or not has_foreign(cls, ["_unpack_chord_result"]):
        return None

    instance: Any = backend or BuiltInRedisBackend(app)

    def unpack(entry: HeaderEntry) -> Any:
        value = instance.prepare_exception(entry.value) if isinstance(entry.value, BaseException) else entry.value
        # The entry has been decoded already, so `list` is passed as `decode`, and only copies it.
        return instance._unpack_chord_result([1, entry.task_id, entry.state, value], list)  # noqa: SLF001

    return unpack


STORE_CLASSES["redis"] = BuiltInRedisBackend
UNPACK_HOOKS.append(_replaced_unpacking)
