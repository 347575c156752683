"""Where a Redis server is and how to get in: addresses and options, taken apart and checked once.

redis:// rediss:// valkey:// valkeys:// redis+socket:// unix:// sentinel://; parameters behind a ``?`` are options.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.urls import Url, mask_url, parse_urls
from celeriac.stores.faults import StoreMisconfigured
from celeriac.stores.option_names import refuse_typos
from celeriac.stores.seconds import seconds_of
from celeriac.stores.tls import Tls, tls_of

DEFAULT_PORT = 6379
SENTINEL_PORT = 26379
DEFAULT_CONNECT_TIMEOUT_S = 4.0
DEFAULT_TIMEOUT_S = 5.0
CLUSTER_PREFIX = "{celeriac}:"
"""What all keys begin with on a cluster where nothing else was said: one hash tag keeps them on one node."""

_TLS_SCHEMES = frozenset({"rediss", "valkeys"})
_SOCKET_SCHEMES = frozenset({"redis+socket", "unix", "socket"})
SCHEMES = frozenset({"redis", "valkey", "sentinel"}) | _TLS_SCHEMES | _SOCKET_SCHEMES
"""What an address may begin with."""

_OPTION_NAMES = """
    global_keyprefix visibility_timeout priority_steps sep queue_order_strategy fanout_prefix fanout_patterns
    unacked_key unacked_index_key unacked_mutex_key unacked_mutex_expire unacked_restore_limit ack_emulation
    max_connections health_check_interval retry_on_timeout retry_policy socket_timeout socket_connect_timeout
    socket_keepalive socket_keepalive_options master_name sentinel_kwargs min_other_sentinels
    credential_provider client_name result_chord_ordered sentinel_fanout_compat additional_connection_errors
    polling_interval ssl ssl_cert_reqs ssl_ca_certs ssl_ca_path ssl_ca_data ssl_certfile ssl_keyfile
    ssl_keyfile_password ssl_password ssl_check_hostname db virtual_host default_db host port username password protocol
    decode_responses cluster publish_replicas lease_s connect_timeout_s timeout_s durability result_expires_s
    dead_expires_s result_backend result_formats entities base_dir
"""
OPTIONS = frozenset(_OPTION_NAMES.split())
"""Every option of the transport that is known here, Celery's and ours; a typo of one of them is an error."""

_TRUE = frozenset({"1", "true", "yes", "on"})
_FALSE = frozenset({"0", "false", "no", "off", ""})


class Address(Struct, frozen=True, kw_only=True):
    """A server, or the servers that know it, and the way in. `repr` shows no secret."""

    endpoints: tuple[tuple[str, int], ...] = ()
    """Of the server itself, of nodes of its cluster, or of its sentinels."""
    unix_path: str = ""
    db: int = 0
    user: str = ""
    password: str = ""
    credentials: Callable[[], tuple[str, str]] | None = None
    """Asked for user and password at each connecting, in place of those above (`credential_provider`)."""
    tls: Tls | None = None
    master_name: str = ""
    """Not empty: `endpoints` are sentinels, which know where the master of that name is."""
    sentinel_user: str = ""
    sentinel_password: str = ""
    sentinel_tls: Tls | None = None
    min_other_sentinels: int = 0
    is_cluster: bool = False
    """Whether keys are made for a cluster: all under one hash tag."""
    prefix: str = ""
    """What every key and channel begins with (`global_keyprefix`)."""
    client_name: str = ""
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S
    timeout_s: float = DEFAULT_TIMEOUT_S
    """Bound on each operation; longer waits say so themselves."""

    @staticmethod
    def parse(url: str, options: Mapping[str, Any]) -> Address:
        """The address and the options of a transport as one. Raises StoreMisconfigured, naming what is wrong."""
        return _parse(url, options)

    @property
    def server_id(self) -> str:
        """Names the server, without secrets and without the database."""
        if self.unix_path:
            return f"redis+socket://{self.unix_path}"
        hosts = ",".join(f"{host}:{port}" for host, port in self.endpoints)
        return f"sentinel://{self.master_name}@{hosts}" if self.master_name else f"redis://{hosts}"

    @property
    def store_id(self) -> str:
        """Names the keys: the server, its database, the prefix."""
        return f"{self.server_id}/{self.db}" + (f"#{self.prefix}" if self.prefix else "")

    def __repr__(self) -> str:
        return f"<Address {self.store_id}{' with TLS' if self.tls else ''}>"


_NOT_IN_ADDRESSES = frozenset({"result_backend", "lease_s", "entities"})
"""What settings alone say: all of an app must agree on it."""


def options_of(url: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """The options of a transport with those that the address names behind its ``?``, which count more.

    Raises StoreMisconfigured, naming an option that cannot stand there.
    """
    told = {name: value for each in _parts(url) for name, value in each.query.items()}
    refused = sorted(_NOT_IN_ADDRESSES & told.keys())
    if refused:
        raise StoreMisconfigured(f"{mask_url(url)!r}: {refused[0]} does not go into an address; use its setting")
    return {**options, **{name: _value_of(name, value) for name, value in told.items()}}


def _value_of(name: str, text: str) -> Any:
    """What a text in an address means, where the option is none."""
    if name in {"fanout_prefix", "fanout_patterns", "result_chord_ordered"}:
        low = text.lower()
        return True if low in _TRUE else False if low in _FALSE else text
    if name == "priority_steps":
        steps = text.split(",")
        return [int(step) for step in steps] if all(step.isdecimal() for step in steps) else text
    return text


def _parse(url: str, options: Mapping[str, Any]) -> Address:
    urls = _parts(url)
    first = urls[0]
    query: dict[str, Any] = {}
    for each in urls:
        query.update(each.query)
    # What the address itself says counts more than the options beside it.
    told = {**options, **query}
    told["default_db"] = options.get("db", options.get("virtual_host", options.get("default_db")))
    refuse_typos(told, OPTIONS, "Redis")
    is_sentinel = first.scheme == "sentinel"
    address = Address(
        user=_first(urls, "user") or str(told.get("username") or ""),
        password=_first(urls, "password") or str(told.get("password") or ""),
        credentials=_credentials(told.get("credential_provider")),
        tls=tls_of(told, wanted=first.scheme in _TLS_SCHEMES),
        client_name=str(told.get("client_name") or ""),
        connect_timeout_s=seconds_of(told, ("socket_connect_timeout", "connect_timeout_s"), DEFAULT_CONNECT_TIMEOUT_S),
        # Who bounds the wait for a server bounds that for its answer, unless that is told apart.
        timeout_s=seconds_of(told, ("socket_timeout", "timeout_s", "connect_timeout_s"), DEFAULT_TIMEOUT_S),
        is_cluster=_flag(told, "cluster"),
        prefix=_prefix(told),
    )
    if first.scheme in _SOCKET_SCHEMES:
        # redis+socket:///path and unix://path both name a path; a host in it is its first part.
        path = f"{first.host or ''}/{first.path}" if first.path else (first.host or "")
        if not path.strip("/"):
            raise StoreMisconfigured(f"{mask_url(url)!r} names no socket; write {first.scheme}:///path/of/the/socket")
        path = os.path.join(told.get("base_dir", ""), path)  # noqa: PTH118 - the path stays text
        return replace(address, unix_path=path, db=_db(query, told, "", url))
    path_db = next((each.path for each in reversed(urls) if each.path), "")
    port = SENTINEL_PORT if is_sentinel else _port(told)
    host = str(told.get("host") or "localhost")
    address = replace(
        address,
        endpoints=tuple((each.host or host, each.port or port) for each in urls),
        db=_db(query, told, path_db, url),
    )
    if is_sentinel:
        return _with_sentinel(address, told, url)
    if len(urls) > 1 and not address.is_cluster:
        raise StoreMisconfigured(
            f"{mask_url(url)!r} names several servers: several addresses are for sentinel://, or for a cluster (cluster=true)"
        )
    if address.is_cluster and address.db:
        raise StoreMisconfigured(f"{mask_url(url)!r}: a cluster has database 0 only; leave the {address.db} out")
    return address


def _parts(url: str) -> list[Url]:
    """The addresses between semicolons. A later one may leave its scheme out, and takes the first one's."""
    if not url.strip("; "):
        raise StoreMisconfigured("the address of the Redis server is empty; write redis://host:6379/0")
    try:
        found = parse_urls(url)
    except ImproperlyConfigured as exc:
        raise StoreMisconfigured(str(exc)) from exc
    for each in found:
        if each.scheme not in SCHEMES or each.scheme != found[0].scheme:
            raise StoreMisconfigured(
                f"{mask_url(url)!r}: {each.scheme}:// does not fit here; use one of {', '.join(sorted(SCHEMES))}"
            )
    return found


def _with_sentinel(address: Address, told: Mapping[str, Any], url: str) -> Address:
    name = str(told.get("master_name") or "")
    if not name:
        raise StoreMisconfigured(
            f"{mask_url(url)!r}: sentinels know masters by name; set master_name in the transport options, or in the "
            "address as ?master_name="
        )
    kwargs = told.get("sentinel_kwargs") or {}
    if not isinstance(kwargs, Mapping):
        raise StoreMisconfigured("sentinel_kwargs: a mapping is wanted, with username, password, ssl and the like")
    return replace(
        address,
        master_name=name,
        sentinel_user=str(kwargs.get("username") or ""),
        sentinel_password=str(kwargs.get("password") or ""),
        sentinel_tls=tls_of({**kwargs, "base_dir": told.get("base_dir", "")}, wanted=False),
        min_other_sentinels=int(told.get("min_other_sentinels") or 0),
    )


def _credentials(provider: Any) -> Callable[[], tuple[str, str]] | None:
    """What to ask for user and password: the `get_credentials` of an object, a class, or the dotted path of either."""
    if not provider:
        return None
    try:
        if isinstance(provider, str):
            module, _, name = provider.replace(":", ".").rpartition(".")
            provider = getattr(importlib.import_module(module), name)
        if isinstance(provider, type):
            provider = provider()
        get = provider.get_credentials
    except (ImportError, AttributeError, TypeError, ValueError) as exc:
        raise StoreMisconfigured(
            f"credential_provider={provider!r} cannot be used ({exc}); give an object with get_credentials(), which "
            "returns a user and a password, its class, or the dotted path of one"
        ) from exc

    def pair() -> tuple[str, str]:
        told = get()
        # A password alone is one of the default user.
        user, password = told if len(told) == 2 else ("", told[0])
        return str(user or ""), str(password)

    return pair


def _first(urls: list[Url], field: str) -> str:
    return next((value for each in urls if (value := getattr(each, field))), "")


def _db(query: Mapping[str, Any], told: Mapping[str, Any], path: str, url: str) -> int:
    """The number of the database: a parameter of the address, its path, or an option, in this order."""
    text = str(query.get("virtual_host", query.get("db", ""))).strip("/") or path.strip("/")
    if not text:
        text = str(told["default_db"] or "0").strip("/")
    if not text.isdecimal():
        raise StoreMisconfigured(
            f"{mask_url(url)!r}: {text!r} is no number of a database; write for example redis://host:6379/0"
        )
    return int(text)


def _port(told: Mapping[str, Any]) -> int:
    port = told.get("port") or DEFAULT_PORT
    if not str(port).isdecimal():
        raise StoreMisconfigured(f"port={port!r} is no number of a port")
    return int(port)


def _prefix(told: Mapping[str, Any]) -> str:
    prefix = told.get("global_keyprefix")
    if not prefix:
        return CLUSTER_PREFIX if _flag(told, "cluster") else ""
    if not isinstance(prefix, str):
        raise StoreMisconfigured("global_keyprefix: text is wanted")
    if _flag(told, "cluster") and not hash_tag(prefix):
        raise StoreMisconfigured(
            f"global_keyprefix={prefix!r} has no hash tag: on a cluster it must, so that all keys are on one node; "
            f"write for example {{{prefix.rstrip(':_-.')}}}:"
        )
    return prefix


def hash_tag(key: str) -> str:
    """What a cluster places a key by: the text in its first braces, or nothing if there is none."""
    _, brace, rest = key.partition("{")
    tag, brace_end, _ = rest.partition("}")
    return tag if brace and brace_end else ""


def _flag(told: Mapping[str, Any], name: str) -> bool:
    value = told.get(name, False)
    if isinstance(value, bool):
        return value
    text = str(value if value is not None else "").lower()
    if text not in _TRUE | _FALSE:
        raise StoreMisconfigured(f"{name}={value!r}: write true or false")
    return text in _TRUE
