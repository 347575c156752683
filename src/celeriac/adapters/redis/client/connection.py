"""A single Redis connection: server discovery (standalone, failover list, Sentinel or Cluster), handshake and commands."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Literal

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.redis.client.cluster import find_slot_owner, prefix_slot
from celeriac.adapters.redis.client.errors import ServerError, check_replies, connection_error, translate_error
from celeriac.adapters.redis.client.sentinel import find_master, newest_master
from celeriac.adapters.redis.client.transport import (
    Argument,
    Command,
    HelloReply,
    RedisTransport,
    Target,
    hello_command,
    pack,
)
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.system.fork import after_fork_each

MIN_VERSION = (6, 2)
"""The oldest Redis version that supports every command Celeriac uses."""
_HELLO_VERSION = (6, 0)
"""The first Redis version with HELLO. A server that gives a lower one in its reply only imitates Redis, as Kvrocks does."""

# Pause between attempts to connect to the master that the sentinels name.
_MASTER_RETRY_S = 0.1
SLOW_S = 0.5
"""A master that takes this long to reply may have been replaced in the meantime without knowing it."""
_SLOW_HANDSHAKE_S = 0.1
_HANDSHAKE_MIN_S = 0.3
# Maximum number of cluster redirections. More than this means that the nodes disagree.
_HOPS_MAX = 4
_NO_PROXIES = "note that twemproxy and Envoy's Redis filter cannot be used: they lack subscriptions and blocking reads"

_in_use: dict[tuple[tuple[str, int], ...], Target] = {}
"""By failover list, the server that all connections of this process use. Claims are valid on one server only."""


class RedisConnection(RedisTransport):
    """A connection that can be opened and closed repeatedly. Not thread-safe. Any socket failure closes it.

    Replies are bytes, integers, None, lists of these, or `ServerError` values. After a fork, the child closes its copy
    without affecting the parent's connection.
    """

    def __init__(self, address: RedisAddress, name: str = "") -> None:
        super().__init__()
        self.address = address
        self.name = address.client_name or name
        self.mode: Literal["standalone", "cluster"] = "standalone"
        self.is_replica = False
        self.client_id = 0
        """The server's id for this connection, as needed by CLIENT UNBLOCK."""
        self.redirect: Target | None = None
        """The target of the next connect, set after a cluster redirection."""
        self._master: Target | None = None
        self._elected: Target | None = None
        _connections.add(self)

    def connect(self, timeout_s: float | None = None) -> None:
        """Open the connection, closing any previous one.

        Raises:
            StoreUnavailable: The server was not reached within the connect timeout.
            StoreMisconfigured: The credentials, TLS settings or server version are wrong.
        """
        self.close()
        deadline = time.monotonic() + min(timeout_s or self.address.connect_timeout_s, self.address.connect_timeout_s)
        try:
            if self.address.master_name:
                self._connect_master(deadline)
            elif self.address.is_failover_list:
                self._connect_listed(deadline)
            elif self.address.unix_path:
                self._handshake(self.address.unix_path, deadline)
            else:
                self._connect_node(deadline)
        except BaseException:
            self.close()
            raise

    def call(self, *args: Argument, timeout_s: float | None = None) -> Any:
        """Run one command and return its reply. Error replies and connection failures raise store exceptions."""
        return self.check(self.run((args,), timeout_s)[0])

    def run(self, commands: Sequence[Command], timeout_s: float | None = None) -> list[Any]:
        """Send commands in one write and return all replies, with a `ServerError` in place of each error reply.

        Raises:
            StoreUnavailable: The connection failed. `maybe_done` is set if commands may have run.
        """
        return self.exchange(pack(commands), len(commands), timeout_s or self.address.timeout_s)

    def send(self, commands: Sequence[Command]) -> None:
        """Send commands without waiting. Use `receive` to read the replies one by one."""
        self.write(pack(commands), self.address.timeout_s)

    def run_on_node(self, target: tuple[str, int], commands: Sequence[Command], timeout_s: float) -> list[Any]:
        """Run commands on another cluster node over a temporary connection. Raises like `run`."""
        address = self.address
        transport = RedisTransport()
        transport.open_socket(target, min(timeout_s, address.connect_timeout_s), address.tls)
        try:
            setup = self._setup_commands(target)
            sent = [*setup, *commands]
            self.trips += 1
            return transport.exchange(pack(sent), len(sent), timeout_s)[len(setup) :]
        finally:
            transport.close()

    def check(self, reply: Any) -> Any:
        """Return `reply`, or raise the exception of `translate_error` if it is an error reply."""
        if isinstance(reply, ServerError):
            raise self.translate_error(reply)
        return reply

    def translate_error(self, error: ServerError) -> Exception:
        """Return the exception for an error reply, and disconnect if it shows that this is the wrong server."""
        if error.code in {"READONLY", "MASTERDOWN", "MOVED", "UNBLOCKED"}:
            self.close()
        return translate_error(error, self.where)

    # ---------------------------------------------------------------- finding the server

    def master_changed(self, thoroughly: bool = False) -> bool | None:
        """Check whether the sentinels name a different master, and if so, use it for the next connect.

        One sentinel is queried first. All are queried if that one disagrees or if `thoroughly` is set. Returns None if
        no sentinel reports a master. With a failover list, checks whether another connection has changed servers.
        """
        known = self._master
        if known is None:
            return False
        if self.address.is_failover_list:
            return known != _in_use[self.address.endpoints]
        if not thoroughly and newest_master(self.address, one=True) == known:
            return False
        newest = newest_master(self.address)
        if newest is None:
            return None
        if newest == known:
            return False
        self._elected = newest
        return True

    def _connect_master(self, deadline: float) -> None:
        """Connect to the master that the sentinels name, retrying until the server confirms that role.

        A sentinel may still name a demoted master. A frozen master must not use up the whole timeout, and when it
        resumes it does not know that it was replaced, so a slow handshake triggers another check.
        """
        while True:
            target = self._elected or find_master(self.address, deadline)
            self._master = target
            self._elected = None
            began = time.monotonic()
            try:
                role = self._handshake(
                    target, min(deadline, began + max((deadline - began) / 3, _HANDSHAKE_MIN_S))
                ).role
                if role == "master" and (time.monotonic() - began < _SLOW_HANDSHAKE_S or not self.master_changed(True)):
                    return
                last: Exception = StoreUnavailable(f"{self.where} is a {role} now, and no new master is known yet")
            except TlsError:
                raise
            except StoreUnavailable as exc:
                last = exc
            if time.monotonic() + _MASTER_RETRY_S >= deadline:
                raise last
            time.sleep(_MASTER_RETRY_S)

    def _connect_listed(self, deadline: float) -> None:
        """Connect to the server of a failover list that is in use, or else to the next one that is not a replica."""
        endpoints = self.address.endpoints
        first = endpoints.index(_in_use.get(endpoints, endpoints[0]))
        errors: list[object] = []
        for target in (*endpoints[first:], *endpoints[:first]):
            try:
                role = self._handshake(target, deadline).role
            except StoreUnavailable as exc:
                errors.append(exc)
                continue
            if role != "replica":
                self._master = _in_use[endpoints] = target
                return
            errors.append(f"{self.where} is a replica")
        text = f"no server of the failover list is available: {'; '.join(map(str, errors))}"
        is_tls = any(isinstance(each, TlsError) for each in errors)
        raise TlsError(text) if is_tls else connection_error(text, maybe_done=False)

    def _connect_node(self, deadline: float) -> None:
        """Connect to the standalone server, or to the cluster node that holds the app's keys."""
        redirect = self.redirect
        self.redirect = None
        targets = list(self.address.endpoints)
        if isinstance(redirect, tuple):
            targets.insert(0, redirect)
        failed: Exception | None = None
        for target in targets:
            try:
                if self._handshake(target, deadline).mode == "cluster":
                    self._connect_slot_owner(target, deadline)
                    self.mode = "cluster"
                elif self.address.is_cluster:
                    # A hash tag in the keys is harmless on a standalone server.
                    self.mode = "standalone"
                return
            except StoreUnavailable as exc:
                failed = failed if isinstance(failed, TlsError) else exc
        raise failed or StoreUnavailable("the URL names no Redis server")

    def _connect_slot_owner(self, target: tuple[str, int], deadline: float) -> None:
        slot = prefix_slot(self.address.prefix, self.where)
        for _ in range(_HOPS_MAX):
            nodes, me = self.exchange(
                pack((("CLUSTER", "SLOTS"), ("CLUSTER", "MYID"))), 2, _remaining(deadline, self.where)
            )
            check_replies([nodes, me], self.where)
            if _owns_slot(slot, nodes, me):
                return
            owner = find_slot_owner(slot, nodes)
            if owner is None:
                raise StoreUnavailable(
                    f"{self.where} knows no node for the app's keys (slot {slot}); the cluster is incomplete"
                )
            target = (owner[0] or target[0], owner[1])
            self._handshake(target, deadline)
        raise StoreUnavailable(f"the cluster nodes disagree about the owner of slot {slot}; try again")

    def _setup_commands(self, target: Target) -> list[Command]:
        hello = hello_command(*_get_credentials(self.address, target), self.name)
        return [hello, ("SELECT", self.address.db)] if self.address.db else [hello]

    def _handshake(self, target: Target, deadline: float) -> HelloReply:
        address = self.address
        # With several endpoints, one dead host must not use up the whole timeout.
        share_s = _remaining(deadline, str(target))
        self.open_socket(target, share_s if len(address.endpoints) < 2 else max(share_s / 2, 0.05), address.tls)
        if address.is_failover_list:
            deadline -= _remaining(deadline, self.where) / 2  # nor must a frozen server
        commands = self._setup_commands(target)
        try:
            replies = self.exchange(pack(commands), len(commands), _remaining(deadline, self.where))
        except StoreUnavailable as exc:
            # None of the caller's commands has been sent yet.
            exc.maybe_done = False
            if "invalid RESP reply" in str(exc):
                raise StoreMisconfigured(f"{self.where} is not a Redis server: {exc}") from exc
            if str(exc).endswith("closed the connection"):
                exc.args = (f"{exc} during the handshake; if it is a proxy, {_NO_PROXIES}",)
            raise
        hello = HelloReply(check_replies(replies, self.where)[0])
        if _is_too_old(hello.version):
            raise StoreMisconfigured(
                f"{self.where} is Redis {hello.version}; celeriac needs 6.2 or newer, or Valkey. If it is a proxy, "
                f"{_NO_PROXIES}"
            )
        self.client_id = hello.client_id
        self.is_replica = hello.role == "replica"
        return hello


def _get_credentials(address: RedisAddress, target: Target) -> tuple[str, str]:
    if address.credentials is None:
        return address.logins[address.endpoints.index(target)] if address.logins else (address.user, address.password)
    return address.credentials()


def _is_too_old(version: str) -> bool:
    """Return whether a version is that of a Redis below `MIN_VERSION`. An unparsable version is accepted."""
    major, _, rest = version.partition(".")
    minor = rest.partition(".")[0]
    return major.isdecimal() and minor.isdecimal() and _HELLO_VERSION <= (int(major), int(minor)) < MIN_VERSION


def _owns_slot(slot: int, nodes: Any, me: Any) -> bool:
    return any(first <= slot <= last and len(master) > 2 and master[2] == me for first, last, master, *_ in nodes)


def _remaining(deadline: float, where: str) -> float:
    remaining_s = deadline - time.monotonic()
    if remaining_s <= 0:
        raise connection_error(f"{where} could not be reached in time", maybe_done=False)
    return remaining_s


_connections = after_fork_each(RedisConnection.close)
"""A forked child closes the inherited descriptors, without sending anything on the parent's connections."""
