"""Where RabbitMQ servers are and how to get in: addresses and options, taken apart and checked once.

amqp:// amqps:// pyamqp://; several addresses (a list, or ``a;b``) are the nodes of one cluster, of which any will do.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, cast

from msgspec import Struct

from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.urls import Url, mask_url, parse_urls
from celeriac.stores.faults import StoreMisconfigured
from celeriac.stores.option_names import refuse_typos
from celeriac.stores.seconds import seconds_of
from celeriac.stores.tls import Tls, tls_of

DEFAULT_PORT = 5672
DEFAULT_TLS_PORT = 5671
DEFAULT_VHOST = "/"
DEFAULT_USER = "guest"
DEFAULT_HEARTBEAT_S = 10.0
HEARTBEAT_S_MAX = 65_535
"""The field has two bytes."""
DEFAULT_CONNECT_TIMEOUT_S = 4.0
DEFAULT_TIMEOUT_S = 5.0

_TLS_SCHEMES = frozenset({"amqps"})
SCHEMES = frozenset({"amqp", "pyamqp", "rpc"}) | _TLS_SCHEMES
"""What an address may begin with."""

MECHANISMS = ("PLAIN", "AMQPLAIN", "EXTERNAL")
"""Ways to log in that are spoken here."""

_OPTION_NAMES = """
    heartbeat login_method confirm_publish client_properties connect_timeout read_timeout write_timeout socket_settings
    max_retries interval_start interval_step interval_max errback confirm_timeout failover_strategy
    channel_max frame_max virtual_host hostname host port username userid password insist
    ssl ssl_cert_reqs ssl_ca_certs ssl_ca_path ssl_ca_data ssl_certfile ssl_keyfile ssl_keyfile_password ssl_password
    ssl_check_hostname ssl_server_hostname queue_max_priority client_name global_keyprefix
    lease_s connect_timeout_s timeout_s durability result_expires_s dead_expires_s result_backend heartbeat_s
    amqp_relay_s amqp_relay_running_s amqp_hold_ttl_s state entities result_persistent result_exchange result_exchange_type
    control_queue_ttl control_queue_expires control_queue_durable control_queue_exclusive
    event_queue_ttl event_queue_expires event_queue_durable event_queue_exclusive event_queue_prefix base_dir
"""
OPTIONS = frozenset(_OPTION_NAMES.split())
"""Every option of the transport that is known here, Celery's and ours; a typo of one of them is an error."""

Strategy = Callable[[list[Any]], Iterable[Any]]


class Endpoint(Struct, frozen=True):
    """One server, and who we are there. `repr` shows no secret."""

    host: str
    port: int
    user: str
    password: str

    @property
    def where(self) -> str:
        """For messages."""
        return f"RabbitMQ at {self.host}:{self.port}"

    def __repr__(self) -> str:
        return f"<Endpoint {self.host}:{self.port}>"


class AmqpAddress(Struct, frozen=True, kw_only=True):
    """Servers of one cluster, the virtual host, and the way in. `repr` shows no secret."""

    endpoints: tuple[Endpoint, ...]
    vhost: str = DEFAULT_VHOST
    tls: Tls | None = None
    server_hostname: str = ""
    """What the certificate must name, if that is not the host of the address."""
    login_method: str = ""
    """One of MECHANISMS; empty: PLAIN, or AMQPLAIN where the server does not take that."""
    failover: str | Strategy = "round-robin"
    client_name: str = ""
    heartbeat_s: float = DEFAULT_HEARTBEAT_S
    """0 for none."""
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S
    timeout_s: float = DEFAULT_TIMEOUT_S
    """Bound on each operation; longer waits say so themselves."""

    @staticmethod
    def parse(url: str | Sequence[str], options: Mapping[str, Any]) -> AmqpAddress:
        """The address and the options of a transport as one. Raises StoreMisconfigured, naming what is wrong."""
        return _parse(url, options)

    @staticmethod
    def told(url: str | Sequence[str], options: Mapping[str, Any]) -> dict[str, Any]:
        """All options as one: what the address itself says counts more than those beside it. Raises as `parse`."""
        return _told(_parts(url), options)

    @property
    def store_id(self) -> str:
        """Names the servers and the virtual host, without secrets."""
        hosts = ",".join(sorted(f"{each.host}:{each.port}" for each in self.endpoints))
        return f"amqp://{hosts}/{self.vhost}"

    def order(self, last: Endpoint | None) -> Sequence[Endpoint]:
        """In which order the servers are tried, after `last` was connected to and is lost (None: at first)."""
        endpoints = list(self.endpoints)
        if len(endpoints) < 2:
            return endpoints
        if self.failover == "shuffle":
            random.shuffle(endpoints)
            return endpoints
        if callable(self.failover):
            # It may go round for ever; and what it leaves out is not to be used.
            return list(islice(self.failover(endpoints), len(endpoints))) or endpoints
        at = endpoints.index(last) + 1 if last in endpoints else 0
        return endpoints[at:] + endpoints[:at]

    def __repr__(self) -> str:
        return f"<AmqpAddress {self.store_id}{' with TLS' if self.tls else ''}>"


def _parse(url: str | Sequence[str], options: Mapping[str, Any]) -> AmqpAddress:
    urls = _parts(url)
    told = _told(urls, options)
    refuse_typos(told, OPTIONS, "AMQP")
    with_tls = any(each.scheme in _TLS_SCHEMES for each in urls)
    ssl = told.get("ssl")
    tls = tls_of(told, wanted=with_tls)
    nested: Mapping[str, Any] = ssl if isinstance(ssl, Mapping) else {}
    return AmqpAddress(
        endpoints=tuple(_endpoint(each, told, tls is not None) for each in urls),
        vhost=_vhost(urls, told),
        tls=tls,
        server_hostname=str(nested.get("server_hostname") or told.get("ssl_server_hostname") or ""),
        login_method=_login_method(told.get("login_method")),
        failover=_failover(told.get("failover_strategy")),
        client_name=str(told.get("client_name") or ""),
        heartbeat_s=_heartbeat(told),
        connect_timeout_s=seconds_of(told, ("connect_timeout", "connect_timeout_s"), DEFAULT_CONNECT_TIMEOUT_S),
        # Who bounds the wait for a server bounds that for its answer, unless that is told apart.
        timeout_s=seconds_of(told, ("timeout_s", "confirm_timeout", "connect_timeout_s"), DEFAULT_TIMEOUT_S),
    )


def _told(urls: Sequence[Url], options: Mapping[str, Any]) -> dict[str, Any]:
    told = dict(options)
    for each in urls:
        told.update(each.query)
    return told


def _parts(url: str | Sequence[str]) -> list[Url]:
    """The addresses of a list, or between semicolons. A later one may leave its scheme out, and takes the first one's."""
    text = url if isinstance(url, str) else ";".join(url)
    if not text.strip("; "):
        raise StoreMisconfigured(
            "the address of the RabbitMQ server is empty; write amqp://user:password@host:5672/vhost"
        )
    try:
        found = parse_urls(text)
    except ImproperlyConfigured as exc:
        raise StoreMisconfigured(str(exc)) from exc
    for each in found:
        if each.scheme not in SCHEMES:
            raise StoreMisconfigured(
                f"{mask_url(each.text)!r}: {each.scheme}:// does not fit here; use amqp:// or amqps://"
            )
        if (each.scheme in _TLS_SCHEMES) != (found[0].scheme in _TLS_SCHEMES):
            raise StoreMisconfigured(
                f"{mask_url(each.text)!r}: of several addresses all are amqps://, or none is; they are nodes of one cluster"
            )
    return found


def _endpoint(url: Url, told: Mapping[str, Any], with_tls: bool) -> Endpoint:
    port = (
        url.port or told.get("port") or (DEFAULT_TLS_PORT if with_tls and url.scheme in _TLS_SCHEMES else DEFAULT_PORT)
    )
    if not str(port).isdecimal():
        raise StoreMisconfigured(f"port={port!r} is no number of a port")
    user = url.user or str(told.get("username") or told.get("userid") or "")
    password = url.password if url.password is not None else told.get("password")
    if password is None:
        password = DEFAULT_USER if not user or user == DEFAULT_USER else ""
    host = url.host or str(told.get("hostname") or told.get("host") or "localhost")
    return Endpoint(host, int(port), user or DEFAULT_USER, str(password))


def _vhost(urls: Sequence[Url], told: Mapping[str, Any]) -> str:
    named = {each.path for each in urls if each.path}
    if len(named) > 1:
        raise StoreMisconfigured(
            f"{mask_url(urls[0].text)!r} and the others name several virtual hosts, {', '.join(sorted(named))}: the nodes of "
            "one cluster have the same"
        )
    return next(iter(named), "") or str(told.get("virtual_host") or DEFAULT_VHOST)


def _login_method(value: Any) -> str:
    name = str(value or "").upper()
    if name and name not in MECHANISMS:
        raise StoreMisconfigured(
            f"broker_login_method={value!r} is not spoken here; use one of {', '.join(MECHANISMS)}"
        )
    return name


def _failover(value: Any) -> str | Strategy:
    if value is None or value == "":
        return "round-robin"
    if callable(value):
        return cast("Strategy", value)
    name = str(value).replace("_", "-")
    if name not in {"round-robin", "shuffle"}:
        raise StoreMisconfigured(f"broker_failover_strategy={value!r}: write round-robin, shuffle, or give a function")
    return name


def _heartbeat(told: Mapping[str, Any]) -> float:
    """None and 0 switch it off, where they stand."""
    for name in ("heartbeat", "heartbeat_s"):
        if name in told:
            value = told[name]
            try:
                seconds = float(value or 0)
            except (TypeError, ValueError) as exc:
                raise StoreMisconfigured(f"{name}={value!r} is no number of seconds") from exc
            if not 0 <= seconds <= HEARTBEAT_S_MAX:
                raise StoreMisconfigured(f"{name}={value!r}: write seconds from 0, for none, to {HEARTBEAT_S_MAX}")
            return seconds
    return DEFAULT_HEARTBEAT_S
