"""Several PostgreSQL hosts: their forms in a URL, and the choice of one for each new connection.

The drivers try the hosts one after the other, in the same order each time, and give each the whole timeout. A silent
first host would then delay every connection. So this module chooses the order, and gives a driver one host at a time.
"""

from __future__ import annotations

import os
import random
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

import sqlalchemy as sa

from celeriac._core.model.stores.urls import netloc
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.server_order import NoServerError, ServerOrder

_AUTHORITY = re.compile(r"(?P<start>[^/]*//(?:[^/?#]*@)?)(?P<hosts>[^/?#]*)(?P<rest>.*)", re.DOTALL)
_HOST_AND_PORT = re.compile(r"(?:\[(?P<address>.*)\]|(?P<name>[^:]*))(?::(?P<port>[^:]*))?")
_ENVIRONMENT = {
    "host": "PGHOST",
    "hostaddr": "PGHOSTADDR",
    "port": "PGPORT",
    "target_session_attrs": "PGTARGETSESSIONATTRS",
    "load_balance_hosts": "PGLOADBALANCEHOSTS",
}
_KEEPALIVES = {"keepalives_idle": 5, "keepalives_interval": 1, "tcp_user_timeout": 10_000}
"""The kernel gives a lost host up after ten seconds, also for calls that have a long timeout or none."""


class Host(NamedTuple):
    """One server, as the connection arguments of libpq. An empty value stands for the default."""

    host: str
    hostaddr: str
    port: str

    def __str__(self) -> str:
        return netloc(self.host or self.hostaddr, self.port)


_order: ServerOrder[Host] = ServerOrder()
"""Shared by all pools of the process, so that only one of them has to wait for a silent host."""


def parse_postgresql_url(text: str) -> sa.URL:
    """Parse a URL. Several hosts, in any form of libpq or SQLAlchemy, become the lists ``host`` and ``port`` of its query.

    Raises:
        ArgumentError, ValueError: The URL is malformed.
        StoreMisconfigured: The numbers of hosts and ports differ.
    """
    # SQLAlchemy cannot parse a list of hosts or an escaped one before the path, so that part is cut out first.
    parts = _AUTHORITY.fullmatch(text)
    if parts is not None and ("," in parts["hosts"] or "%" in parts["hosts"]):
        url = sa.engine.make_url(parts["start"] + parts["rest"])
        entries = parts["hosts"].split(",")
    else:
        url = sa.engine.make_url(text)
        entries = []

    query = url.normalized_query
    in_query = [entry for value in query.get("host", ()) for entry in value.split(",")]
    if not entries and len(in_query) < 2:
        return url

    # As in libpq, the query overrides what comes before it.
    found = [_split_port(entry) for entry in in_query or entries]
    hosts = [host.host if in_query else unquote(host.host) for host in found]
    ports = [host.port or str(url.port or "") for host in found]
    return _with_lists(url, hosts, ports)


def _with_lists(url: sa.URL, hosts: Sequence[str], ports: Sequence[str]) -> sa.URL:
    """Return the URL with the hosts and their ports in its query. Ports that the query already has take precedence."""
    query = url.normalized_query
    if "port" in query:
        ports = _one_for_each("port", ",".join(query["port"]), len(hosts))
    if not all(port.isdecimal() for port in ports if port):
        raise ValueError("a port is not a number")
    lists = {"host": ",".join(hosts)}
    if any(ports):
        lists["port"] = ",".join(ports)
    return url.update_query_dict(lists)


def _split_port(entry: str) -> Host:
    parts = _HOST_AND_PORT.fullmatch(entry)
    if parts is None:  # an IPv6 address without brackets
        return Host(host=entry, hostaddr="", port="")
    return Host(host=parts["address"] or parts["name"] or "", hostaddr="", port=parts["port"] or "")


def _one_for_each(name: str, listed: str, count: int) -> list[str]:
    """Return the values of a list with commas for `count` hosts. One port, or no value, applies to all of them."""
    values = listed.split(",")
    if len(values) == 1 and (name == "port" or not listed):
        return values * count
    if len(values) != count:
        raise StoreMisconfigured(
            f"PostgreSQL has {count} hosts, but {name} lists {len(values)}; give one for each host"
        )
    return values


def _argument(arguments: Mapping[str, Any], name: str) -> str:
    """Return a connection argument, or else the environment variable that libpq reads in its place, or else "".

    If the connection names a service, the variable is ignored. The service file may define the argument, and libpq
    prefers that value to the variable.
    """
    default = "" if "service" in arguments or "PGSERVICE" in os.environ else os.environ.get(_ENVIRONMENT[name], "")
    return str(arguments.get(name) or default)


def hosts_in(arguments: Mapping[str, Any]) -> list[Host]:
    """Return the hosts that the arguments of a libpq driver list, or nothing unless there are several."""
    count = 1 + max(_argument(arguments, name).count(",") for name in ("host", "hostaddr"))
    if count == 1:
        return []
    columns = [_one_for_each(name, _argument(arguments, name), count) for name in Host._fields]
    return [Host(*values) for values in zip(*columns, strict=True)]


def keepalives_for(url: sa.URL) -> Mapping[str, int]:
    """Return the connection arguments that replace the usual ones if the URL lists several hosts."""
    return _KEEPALIVES if hosts_in(url.query) else {}


def connect_to_any(
    hosts: Sequence[Host],
    arguments: Mapping[str, Any],
    connect: Callable[[Mapping[str, Any]], Any],
    timeout_s: float,
    error_class: type[Exception],
) -> tuple[Host, Any]:
    """Return the first host that accepts a connection and can write, and that connection.

    Args:
        hosts: The result of `hosts_in`.
        arguments: The driver's arguments.
        connect: Opens a connection with the arguments for one host.
        timeout_s: The time for all hosts together.
        error_class: The driver's ``OperationalError``, which is raised with the reason of each host.
    """
    wanted = _argument(arguments, "target_session_attrs") or "read-write"
    if wanted == "prefer-standby":
        raise StoreMisconfigured("target_session_attrs=prefer-standby selects a host that cannot write; remove it")
    if _argument(arguments, "load_balance_hosts") == "random":
        hosts = random.sample(hosts, len(hosts))

    def connect_to(host: Host) -> Any:
        return connect({**arguments, **host._asdict(), "target_session_attrs": wanted})

    try:
        return _order.connect(hosts, connect_to, timeout_s)
    except NoServerError as exc:
        # An error that is not a failure to connect, such as one of the credential provider, is raised as it is.
        for error in exc.errors.values():
            if not isinstance(error, (error_class, TimeoutError)):
                raise error from None
        raise error_class("; ".join(f"{host}: {_reason(error)}" for host, error in exc.errors.items())) from None


def _reason(error: BaseException) -> str:
    """Return the text of a connection error without the address, which libpq puts first."""
    return str(error).strip().partition("\n")[0].rpartition(" failed: ")[2]


def has_failed(host: Host) -> bool:
    """Return whether a connection of this process has found the host down, silent or read-only since it last served."""
    return _order.has_failed(host)


def try_last(host: Host) -> None:
    """Prefer the other hosts for new connections, because this one is silent or refuses writes."""
    _order.note_failure(host)
