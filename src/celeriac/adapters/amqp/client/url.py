"""Parsing and validation of RabbitMQ URLs and transport options.

The schemes are ``amqp://``, ``amqps://`` and ``pyamqp://``. Several URLs (a list, or ``a;b``) name interchangeable
servers of one cluster.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, cast

from msgspec import Struct

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.stores.urls import Url, mask_url, parse_urls
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.options import load_credential_provider, parse_seconds_option, reject_misspelled_options
from celeriac.adapters.base.tls import OPTION_NAMES, TlsOptions, parse_tls_options
from celeriac.adapters.option_table import BROKER_OPTIONS, known_names
from celeriac.adapters.table import AMQP_SCHEMES, broker_row

DEFAULT_PORT = 5672
DEFAULT_TLS_PORT = 5671
DEFAULT_VHOST = "/"
DEFAULT_USER = "guest"
DEFAULT_HEARTBEAT_S = 10.0
HEARTBEAT_S_MAX = 65_535
"""The largest heartbeat interval that fits the protocol's two-byte field."""
DEFAULT_CONNECT_TIMEOUT_S = 4.0
DEFAULT_TIMEOUT_S = 5.0

_TLS_SCHEMES = frozenset({"amqps"})
SCHEMES = frozenset({*AMQP_SCHEMES, "rpc"})
"""The accepted URL schemes."""

MECHANISMS = ("PLAIN", "AMQPLAIN", "EXTERNAL")
"""The supported SASL mechanisms."""

OPTIONS = known_names(BROKER_OPTIONS["amqp"]) | {*broker_row("amqp").settings, "result_persistent"} | OPTION_NAMES
"""All known transport options, Celery's and Celeriac's. A misspelling of one of them is an error."""

FailoverStrategy = Callable[[list[Any]], Iterable[Any]]


class Endpoint(Struct, frozen=True):
    """One server and the credentials for it. `repr` hides the credentials."""

    host: str
    port: int
    user: str
    password: str

    @property
    def peer(self) -> str:
        """The server's description for log and error messages."""
        return f"RabbitMQ at {self.host}:{self.port}"

    def __repr__(self) -> str:
        return f"<Endpoint {self.host}:{self.port}>"


class AmqpAddress(Struct, frozen=True, kw_only=True):
    """The servers of one cluster, the virtual host and the connection settings. `repr` hides the credentials."""

    endpoints: tuple[Endpoint, ...]
    vhost: str = DEFAULT_VHOST
    tls: TlsOptions | None = None
    credentials: Callable[[], tuple[str, str]] | None = None
    """Returns the user and password that replace those of the endpoints (`credential_provider`)."""
    login_method: str = ""
    """One of `MECHANISMS`. Empty means PLAIN, falling back to AMQPLAIN."""
    failover: str | FailoverStrategy = "round-robin"
    heartbeat_s: float = DEFAULT_HEARTBEAT_S
    """The requested heartbeat interval; 0 disables heartbeats."""
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S
    timeout_s: float = DEFAULT_TIMEOUT_S
    """The default timeout of each operation."""

    @staticmethod
    def parse(url: str | Sequence[str], options: Mapping[str, Any]) -> AmqpAddress:
        """Combine one or more URLs and the transport options into an address.

        Raises:
            StoreMisconfigured: A URL or an option is invalid.
        """
        urls = _split_urls(url)
        merged_options = _merge_options(urls, options)
        reject_misspelled_options(merged_options, OPTIONS, "AMQP")
        tls = parse_tls_options(";".join(each.text for each in urls), options, wanted=urls[0].scheme in _TLS_SCHEMES)

        return AmqpAddress(
            endpoints=tuple(_parse_endpoint(each, merged_options, tls is not None) for each in urls),
            vhost=_parse_vhost(urls, merged_options),
            tls=tls,
            credentials=load_credential_provider(merged_options.get("credential_provider")),
            login_method=_parse_login_method(merged_options.get("login_method")),
            failover=_parse_failover(merged_options.get("failover_strategy")),
            heartbeat_s=_parse_heartbeat(merged_options),
            connect_timeout_s=parse_seconds_option(
                merged_options, ("connect_timeout", "connect_timeout_s"), DEFAULT_CONNECT_TIMEOUT_S
            ),
            # Unless set separately, the reply timeout follows connect_timeout_s.
            timeout_s=parse_seconds_option(
                merged_options, ("timeout_s", "confirm_timeout", "connect_timeout_s"), DEFAULT_TIMEOUT_S
            ),
        )

    @staticmethod
    def merged_options(url: str | Sequence[str], options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options merged with the URL's query parameters, which take precedence. Raises as `parse`."""
        return _merge_options(_split_urls(url), options)

    @property
    def store_id(self) -> str:
        """An identifier of the servers and the virtual host, without credentials: ``amqp://a:5672,b:5672/shop``."""
        hosts = ",".join(sorted(f"{each.host}:{each.port}" for each in self.endpoints))
        return f"amqp://{hosts}/{self.vhost}"

    def login(self, endpoint: Endpoint) -> Endpoint:
        """Return the endpoint with the credentials for a new connection. Raises StoreUnavailable."""
        if self.credentials is None:
            return endpoint
        user, password = self.credentials()
        return Endpoint(endpoint.host, endpoint.port, user or endpoint.user, password)

    def order(self, last: Endpoint | None) -> Sequence[Endpoint]:
        """Return the servers in the order to try them after losing `last` (None for the first connection)."""
        endpoints = list(self.endpoints)
        if len(endpoints) < 2:
            return endpoints
        if self.failover == "shuffle":
            random.shuffle(endpoints)
            return endpoints
        if callable(self.failover):
            # The strategy may cycle endlessly, and servers that it omits must not be used.
            return list(islice(self.failover(endpoints), len(endpoints))) or endpoints
        at = endpoints.index(last) + 1 if last in endpoints else 0
        return endpoints[at:] + endpoints[:at]

    def __repr__(self) -> str:
        return f"<AmqpAddress {self.store_id}{' with TLS' if self.tls else ''}>"


def _merge_options(urls: Sequence[Url], options: Mapping[str, Any]) -> dict[str, Any]:
    merged_options = dict(options)
    for each in urls:
        merged_options.update(each.query)
    return merged_options


def _split_urls(url: str | Sequence[str]) -> list[Url]:
    """Split a list or a semicolon-separated string into URLs. A later URL without a scheme takes that of the first."""
    text = url if isinstance(url, str) else ";".join(url)
    if not text.strip("; "):
        raise StoreMisconfigured("the URL of the RabbitMQ server is empty; write amqp://user:password@host:5672/vhost")

    try:
        found = parse_urls(text)
    except ImproperlyConfigured as exc:
        raise StoreMisconfigured(str(exc)) from exc

    for each in found:
        if each.scheme not in SCHEMES:
            raise StoreMisconfigured(
                f"{mask_url(each.text)!r}: {each.scheme}:// is not a RabbitMQ scheme; use amqp:// or amqps://"
            )
        if (each.scheme in _TLS_SCHEMES) != (found[0].scheme in _TLS_SCHEMES):
            raise StoreMisconfigured(
                f"{mask_url(each.text)!r}: the URLs of one cluster must either all use amqps:// or none of them"
            )
    return found


def _parse_endpoint(url: Url, merged_options: Mapping[str, Any], with_tls: bool) -> Endpoint:
    port = url.port or merged_options.get("port") or (DEFAULT_TLS_PORT if with_tls else DEFAULT_PORT)
    if not str(port).isdecimal():
        raise StoreMisconfigured(f"port={port!r} is not a port number")
    user = url.user or str(merged_options.get("username") or merged_options.get("userid") or "")
    password = url.password if url.password is not None else merged_options.get("password")
    if password is None:
        # RabbitMQ's default user "guest" has the password "guest".
        password = DEFAULT_USER if not user or user == DEFAULT_USER else ""
    host = url.host or str(merged_options.get("hostname") or merged_options.get("host") or "localhost")
    return Endpoint(host, int(port), user or DEFAULT_USER, str(password))


def _parse_vhost(urls: Sequence[Url], merged_options: Mapping[str, Any]) -> str:
    named = {each.path for each in urls if each.path}
    if len(named) > 1:
        raise StoreMisconfigured(
            f"{mask_url(urls[0].text)!r} and the other URLs name several virtual hosts, {', '.join(sorted(named))}: the servers of "
            "one cluster must use the same one"
        )
    return next(iter(named), "") or str(merged_options.get("virtual_host") or DEFAULT_VHOST)


def _parse_login_method(value: Any) -> str:
    name = str(value or "").upper()
    if name and name not in MECHANISMS:
        raise StoreMisconfigured(f"broker_login_method={value!r} is not supported; use one of {', '.join(MECHANISMS)}")
    return name


def _parse_failover(value: Any) -> str | FailoverStrategy:
    if value is None or value == "":
        return "round-robin"
    if callable(value):
        return cast("FailoverStrategy", value)
    name = str(value).replace("_", "-")
    if name not in {"round-robin", "shuffle"}:
        raise StoreMisconfigured(
            f"broker_failover_strategy={value!r} is invalid; use round-robin, shuffle or a function"
        )
    return name


def _parse_heartbeat(merged_options: Mapping[str, Any]) -> float:
    """Return the heartbeat interval in seconds. An explicit None or 0 disables heartbeats."""
    for name in ("heartbeat", "heartbeat_s"):
        if name in merged_options:
            value = merged_options[name]
            try:
                seconds = float(value or 0)
            except (TypeError, ValueError) as exc:
                raise StoreMisconfigured(f"{name}={value!r} is not a number of seconds") from exc

            if not 0 <= seconds <= HEARTBEAT_S_MAX:
                raise StoreMisconfigured(
                    f"{name}={value!r} is out of range; use seconds from 0 (no heartbeats) to {HEARTBEAT_S_MAX}"
                )
            return seconds
    return DEFAULT_HEARTBEAT_S
