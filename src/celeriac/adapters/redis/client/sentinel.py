"""Discovery of the master through Redis Sentinel.

Every connection to the master asks the sentinels again and again whether that is still the master. A handshake for each
question, especially with TLS, can overload them. So a process has one connection to each sentinel, which stays open.
"""

from __future__ import annotations

import random
import time
import weakref
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.base.locks import ConnectionLock
from celeriac.adapters.redis.client.errors import check_replies, connection_error
from celeriac.adapters.redis.client.servers import Endpoint, RedisServer, ServerSearch, known_servers
from celeriac.adapters.redis.client.transport import NOTHING, Command, RedisTransport, hello_command, pack
from celeriac.adapters.redis.client.url import RedisAddress

_SHORT_S = 0.4
"""Timeout for a sentinel whose answer would only confirm or correct one that is already known."""
_LEAST_S = 0.001
"""A timeout of 0 would make the socket non-blocking."""


class _Report(NamedTuple):
    """What one sentinel says."""

    master: Endpoint
    epoch: int
    """The number of the election that chose this master."""
    sentinel_ids: dict[Endpoint, str]
    """The ids of all sentinels of this master, by endpoint."""


class _SentinelConnection:
    """The connection to one sentinel. Thread-safe."""

    def __init__(self, address: RedisAddress, endpoint: Endpoint) -> None:
        self._address = address
        self._endpoint = endpoint
        self._transport = RedisTransport()
        self._lock = ConnectionLock(partial(_in_use_error, endpoint))
        self._unread = 0
        """The number of replies that the sentinel still owes, because their caller has stopped waiting."""
        self._asked_at = 0.0

    def run(self, commands: list[Command], timeout_s: float) -> list[Any]:
        """Return the replies to commands that change nothing. Raises `StoreUnavailable` or `StoreMisconfigured`."""
        return self._lock.run(timeout_s, self._run, commands, time.monotonic() + timeout_s)

    def _run(self, commands: list[Command], deadline: float) -> list[Any]:
        try:
            replies = self._run_if_connected(commands, deadline)
            if replies is not None:
                return replies

            left_s = min(max(deadline - time.monotonic(), _LEAST_S), self._address.connect_timeout_s)
            self._transport.open_socket(self._endpoint, left_s, self._address.sentinel_tls)
            return self._exchange(commands, deadline)
        except BaseException as exc:
            if not isinstance(exc, StoreUnavailable):  # after an interrupt, the count of unread replies may be wrong
                self._transport.close()
            raise

    def _run_if_connected(self, commands: list[Command], deadline: float) -> list[Any] | None:
        """Return the replies, or None if there is no connection or it has ended, as in a restart of the sentinel."""
        was_open = self._transport.is_open
        if not was_open:
            return None

        try:
            self._skip_late_replies(deadline)
            return self._exchange(commands, deadline)
        except StoreUnavailable:
            if self._transport.is_open or time.monotonic() >= deadline:
                raise
            return None

    def _skip_late_replies(self, deadline: float) -> None:
        """Read the replies to an earlier question. Disconnect if they are so late that the connection may be dead."""
        is_overdue = time.monotonic() - self._asked_at > self._address.connect_timeout_s
        try:
            self._read(0.0 if is_overdue else deadline)
        except StoreUnavailable:
            if is_overdue:
                self._transport.close()
            raise

    def _exchange(self, commands: list[Command], deadline: float) -> list[Any]:
        self._asked_at = time.monotonic()
        self._unread = len(commands)
        self._transport.write(pack(commands), max(deadline - self._asked_at, _LEAST_S))
        return self._read(deadline)

    def _read(self, deadline: float) -> list[Any]:
        """Return the unread replies. A timeout keeps the connection, so that a slow sentinel gets no further handshake."""
        replies: list[Any] = []
        while self._unread:
            reply = self._transport.receive(max(deadline - time.monotonic(), 0.0))
            if reply is NOTHING:
                raise connection_error(f"{self._transport.where} did not answer in time", maybe_done=False)
            self._unread -= 1
            replies.append(reply)
        return replies

    def close_after_fork(self) -> None:
        """Close the child's copy of the socket, whoever held the lock in the parent."""
        self._transport.close()


def _in_use_error(endpoint: Endpoint, by: str) -> Exception:
    host, port = endpoint
    return connection_error(f"the connection to the sentinel at {host}:{port} is in use by {by}", maybe_done=False)


class SentinelConnections:
    """This process's connections to the sentinels of one address. They close when nothing refers to this object."""

    def __init__(self, address: RedisAddress) -> None:
        self._address = address
        self._by_endpoint: dict[Endpoint, _SentinelConnection] = {}
        _all_connections.add(self)

    def run(self, sentinel: Endpoint, commands: list[Command], timeout_s: float) -> list[Any]:
        """Return the replies of a sentinel, connecting if necessary. Raises `StoreUnavailable` or `StoreMisconfigured`."""
        connection = self._by_endpoint.get(sentinel)
        if connection is None:
            connection = self._by_endpoint.setdefault(sentinel, _SentinelConnection(self._address, sentinel))
        return connection.run(commands, timeout_s)

    def keep_only(self, sentinels: Collection[Endpoint]) -> None:
        """Drop the connections to all other sentinels."""
        for endpoint in list(self._by_endpoint):
            if endpoint not in sentinels:
                self._by_endpoint.pop(endpoint, None)

    def reset_after_fork(self) -> None:
        """Drop the parent's connections in a forked child. Runs automatically after a fork."""
        for connection in self._by_endpoint.values():
            connection.close_after_fork()
        self._by_endpoint = {}


_all_connections = after_fork_each(SentinelConnections.reset_after_fork)
_by_settings: weakref.WeakValueDictionary[tuple[object, ...], SentinelConnections] = weakref.WeakValueDictionary()


def sentinel_connections(address: RedisAddress) -> SentinelConnections:
    """Return the connections that the brokers and stores with these sentinels and this login share."""
    settings = (address.server_id, address.sentinel_user, address.sentinel_password, address.sentinel_tls)
    return _by_settings.setdefault(settings, SentinelConnections(address))


def find_master(address: RedisAddress, deadline: float) -> Endpoint:
    """Return the master of the latest election that a sentinel knows of, and remember the other sentinels.

    All sentinels are queried, because some lag behind for a few seconds after an election, and one that is cut off from
    the majority names the former master for as long as that lasts.

    Raises:
        StoreUnavailable: No sentinel provided the master.
        StoreMisconfigured: Every sentinel denied access or does not know the master name.
    """
    sentinels = known_servers(address)
    search = ServerSearch(sentinels, deadline)
    reports: list[_Report] = []
    for sentinel in search:
        timeout_s = search.share_s()
        if reports:
            if sentinels.has_failed_lately(sentinel):
                continue
            # The caller still has to connect to the master.
            timeout_s = min(timeout_s / 2, _SHORT_S)

        try:
            report = _query_sentinel(address, sentinel, timeout_s)
        except (StoreUnavailable, StoreMisconfigured) as exc:
            search.note_failure(sentinel, exc)
            continue

        sentinels.note_success(sentinel)
        sentinels.add(report.sentinel_ids)
        reports.append(report)
    if not reports:
        raise _no_master_error(address, search)

    newest = max(reports, key=lambda report: report.epoch)
    sentinels.replace(newest.sentinel_ids)
    sentinel_connections(address).keep_only(sentinels.in_order())
    return newest.master


def is_master_confirmed(address: RedisAddress, master: Endpoint, timeout_s: float) -> bool:
    """Return whether one random sentinel names this master."""
    sentinels = known_servers(address)
    candidates = [each for each in sentinels.in_order() if not sentinels.has_failed_lately(each)]
    if not candidates:
        return False
    sentinel = random.choice(candidates)
    try:
        return _query_sentinel(address, sentinel, min(timeout_s, _SHORT_S)).master == master
    except (StoreUnavailable, StoreMisconfigured):
        sentinels.note_failure(sentinel)
        return False


def _no_master_error(address: RedisAddress, search: ServerSearch) -> Exception:
    errors = search.errors
    summary = f"no sentinel could provide the master {address.master_name!r}"
    if errors and all(isinstance(exc, StoreMisconfigured) for exc in errors):
        kind = TlsError if any(isinstance(exc, TlsError) for exc in errors) else StoreMisconfigured
        return kind(f"{summary} (master_name): {search.describe_errors()}")
    return StoreUnavailable(f"{summary}: {search.describe_errors()}")


def _query_sentinel(address: RedisAddress, sentinel: Endpoint, timeout_s: float) -> _Report:
    """Return what a sentinel says. Raises `StoreUnavailable` or `StoreMisconfigured`."""
    commands: list[Command] = [
        hello_command(address.sentinel_user, address.sentinel_password, ""),
        ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", address.master_name],
        ["SENTINEL", "MASTER", address.master_name],
        ["SENTINEL", "SENTINELS", address.master_name],
        ["SENTINEL", "MYID"],
    ]
    hello, where, facts, others, own_id = sentinel_connections(address).run(sentinel, commands, timeout_s)

    host, port = sentinel
    check_replies([hello, where], f"the sentinel at {host}:{port}")
    if not where:
        raise StoreMisconfigured(f"{host}:{port} does not know the master {address.master_name!r}")

    # ACL rules may forbid the last three commands.
    info = _fields(facts)
    _check_min_other_sentinels(address, sentinel, info)

    ids: dict[Endpoint, str] = {}
    if isinstance(others, list) and isinstance(own_id, bytes):
        known_servers(address).check_identity(RedisServer(sentinel, own_id.decode()))
        ids = dict(map(_parse_sentinel, others))
        ids[sentinel] = own_id.decode()
    return _Report(master=(where[0].decode(), int(where[1])), epoch=_number(info, b"config-epoch"), sentinel_ids=ids)


def _parse_sentinel(reply: Any) -> RedisServer:
    fields = _fields(reply)
    return RedisServer((fields[b"ip"].decode(), _number(fields, b"port")), fields[b"runid"].decode())


def _fields(reply: Any) -> dict[bytes, bytes]:
    return dict(zip(reply[::2], reply[1::2], strict=False)) if isinstance(reply, list) else {}


def _check_min_other_sentinels(address: RedisAddress, sentinel: Endpoint, info: Mapping[bytes, bytes]) -> None:
    """Reject a sentinel that sees too few peers, because it may be partitioned together with a demoted master."""
    if not address.min_other_sentinels or not info:
        return
    others = _number(info, b"num-other-sentinels")
    if others < address.min_other_sentinels:
        raise StoreUnavailable(
            f"the sentinel at {sentinel[0]}:{sentinel[1]} sees {others} other sentinels, but min_other_sentinels is "
            f"{address.min_other_sentinels}"
        )


def _number(info: Mapping[bytes, bytes], name: bytes) -> int:
    number = info.get(name, b"0")
    return int(number) if number.isdigit() else 0
