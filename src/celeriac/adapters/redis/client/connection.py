"""A single Redis connection: server discovery (standalone, failover list, Sentinel or Cluster), handshake and commands.

With a failover list or a cluster, all connections of a process have to use the same server, which they record in a
shared `ServerInUse`. With Sentinel, each connection asks the sentinels for the master.

A cluster assigns its keys to servers by hash slot. Throughout this module, `share_s` is the part of the connect timeout
that one server may use up before the next is tried.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Any, Literal

from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.base.green import step_timeout_s
from celeriac.adapters.redis.client.cluster import parse_slots, prefix_slot
from celeriac.adapters.redis.client.errors import (
    InvalidReply,
    ServerError,
    check_replies,
    connection_error,
    translate_error,
)
from celeriac.adapters.redis.client.sentinel import find_master, is_master_confirmed, sentinel_connections
from celeriac.adapters.redis.client.servers import Endpoint, RedisServer, ServerSearch, known_servers, server_in_use
from celeriac.adapters.redis.client.transport import (
    Argument,
    Command,
    HelloReply,
    RedisTransport,
    Target,
    hello_command,
    pack,
    was_closed_by_peer,
)
from celeriac.adapters.redis.client.url import RedisAddress

MIN_VERSION = (6, 2)
"""The oldest Redis version that supports every command Celeriac uses."""
_HELLO_VERSION = (6, 0)
"""The first Redis version with HELLO. A server that gives a lower one in its reply only imitates Redis, as Kvrocks does."""
_SHARDED_PUBSUB_VERSION = (7, 0)

# Pause between attempts to connect to the master that the sentinels name.
_MASTER_RETRY_S = 0.1
SLOW_S = 0.5
"""A master that takes this long to reply may have been replaced in the meantime without knowing it."""
_SLOW_HANDSHAKE_S = 0.1
_HANDSHAKE_MIN_S = 0.3
_CHECK_EACH_S = 10.0
"""How often a process checks that its server still serves, in a cluster or a failover list.

It also learns the servers of a cluster then.
"""
_CHECK_TIMEOUT_S = 1.0
NOT_SERVING = ("READONLY", "MASTERDOWN", "CLUSTERDOWN", "NOREPLICAS", "MISCONF", "LOADING")
"""The errors for which a server of a failover list is left. A full server (OOM) is not, because it must be drained."""
_NO_PROXIES = "note that twemproxy and Envoy's Redis filter cannot be used: they lack subscriptions and blocking reads"


class MasterCheck(Enum):
    """Whether another server has taken the place of a connection's server."""

    SAME = auto()
    CHANGED = auto()
    UNKNOWN = auto()
    """No sentinel has answered."""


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
        self.redirect: Endpoint | None = None
        """The target of the next connect, set after a cluster redirection."""

        self._version: tuple[int, int] | None = None
        self._servers = known_servers(address)
        self._in_use = server_in_use(address)
        self._sentinels = sentinel_connections(address) if address.master_name else None
        """This reference keeps the process's connections to the sentinels open."""
        self._master: RedisServer | None = None
        """The server that this connection has found, or None if no other can take its place."""
        _connections.add(self)

    @property
    def has_sharded_pubsub(self) -> bool:
        """Whether the server is part of a cluster and has SSUBSCRIBE."""
        return self.mode == "cluster" and self._version is not None and self._version >= _SHARDED_PUBSUB_VERSION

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
                self._handshake(self.address.unix_path, deadline, self.address.connect_timeout_s)
            else:
                self._connect_standalone_or_cluster(deadline)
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

    def run_on_server(self, target: tuple[str, int], commands: Sequence[Command], timeout_s: float) -> list[Any]:
        """Run commands on another server of the cluster over a temporary connection. Raises like `run`."""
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

    def check_master(self, *, thoroughly: bool = False, timeout_s: float = _CHECK_TIMEOUT_S) -> MasterCheck:
        """Find out whether another server has taken the place of this one.

        Sends nothing on this connection, which may be subscribed or blocked. With Sentinel, it asks the sentinels.
        Otherwise it compares this server with the one that the process uses. Every `_CHECK_EACH_S` seconds it first
        tests that one on a temporary connection, which may move the whole process to another server.

        Args:
            thoroughly: Query all sentinels, even if the first one names this server.
            timeout_s: The time for the check, of which it uses a second at most.
        """
        known = self._master
        if known is None or self.is_on_known_master():
            return MasterCheck.SAME

        timeout_s = min(timeout_s, _CHECK_TIMEOUT_S)
        if self.address.master_name:
            deadline = time.monotonic() + timeout_s
            if not thoroughly and is_master_confirmed(self.address, known.endpoint, timeout_s / 2):
                return MasterCheck.SAME
            try:
                master = find_master(self.address, deadline)
            except (StoreUnavailable, StoreMisconfigured):
                return MasterCheck.UNKNOWN
            return MasterCheck.SAME if master == known.endpoint else MasterCheck.CHANGED

        in_use = self._in_use
        assert in_use.server is not None
        if time.monotonic() - in_use.checked_at >= _CHECK_EACH_S:
            in_use.checked_at = time.monotonic()
            RedisConnection(self.address, self.name)._check_server(in_use.server, timeout_s)  # noqa: SLF001 - our own class
        return MasterCheck.SAME if known.id == in_use.server.id else MasterCheck.CHANGED

    def is_on_known_master(self) -> bool:
        """Return whether it takes no request to find that no other server has taken the place of this one."""
        known = self._master
        if known is None:
            return True
        in_use = self._in_use
        if self.address.master_name or in_use.server is None:
            return False
        return known.id == in_use.server.id and time.monotonic() - in_use.checked_at < _CHECK_EACH_S

    def _check_server(self, server: RedisServer, timeout_s: float) -> None:
        """Move the process to another server if `server` no longer serves and another one does. Closes this connection."""
        deadline = time.monotonic() + timeout_s
        try:
            with suppress(StoreUnavailable, StoreMisconfigured):  # with nowhere to go, the process stays
                if not self.address.is_failover_list:
                    self._connect_standalone_or_cluster(deadline)
                    return
                # Listed servers may hold different data, so a slow answer to this check is no reason to move.
                self._handshake(server.endpoint, deadline, timeout_s)
                if self.is_replica or self._try_write(deadline, timeout_s):
                    self._connect_listed(deadline)
        finally:
            self.close()

    def _connect_master(self, deadline: float) -> None:
        """Connect to the master that the sentinels name, retrying until the server confirms that role.

        A sentinel may still name a demoted master. A frozen master must not use up the whole timeout, and when it
        resumes it does not know that it was replaced, so a slow handshake triggers another check.
        """
        while True:
            target = find_master(self.address, deadline)
            self._master = RedisServer(target, id="")
            began = time.monotonic()
            try:
                role = self._handshake(target, deadline, max((deadline - began) / 3, _HANDSHAKE_MIN_S)).role
                was_quick = time.monotonic() - began < _SLOW_HANDSHAKE_S
                if role == "master":
                    is_replaced = not was_quick and self.check_master(thoroughly=True) is MasterCheck.CHANGED
                    if not is_replaced:
                        return
                last: Exception = StoreUnavailable(f"{self.where} is a {role} now, and no new master is known yet")
            except TlsError:
                raise
            except StoreUnavailable as exc:
                last = exc

            if time.monotonic() + _MASTER_RETRY_S >= deadline:
                try:
                    raise last
                finally:
                    del last  # it refers to this frame, and the cycle would keep the connection with its buffer
            time.sleep(_MASTER_RETRY_S)

    def _connect_listed(self, deadline: float) -> None:
        """Connect to the server of a failover list that is in use, or else to the next one that accepts writes.

        If none does, connect to the first master that has answered, which still serves reads.
        """
        search = ServerSearch(self._servers, deadline)
        if self._in_use.server is not None:
            search.prefer(self._in_use.server.endpoint)

        read_only: list[Endpoint] = []
        for target in search:
            share_s = search.share_s()
            try:
                if self._handshake(target, deadline, share_s).role == "replica":
                    raise StoreUnavailable(f"{self.where} is a replica")
                refusal = self._try_write(deadline, share_s)
            except StoreUnavailable as exc:
                search.note_failure(target, exc)
                continue

            if refusal is None:
                self._use(RedisServer(target, id=self.where))
                return
            search.note_failure(target, translate_error(refusal, self.where))
            read_only.append(target)

        if not read_only or time.monotonic() >= deadline:
            raise search.error("no server of the failover list is available")
        self._handshake(read_only[0], deadline, search.share_s())
        self._use(RedisServer(read_only[0], id=self.where))

    def _connect_standalone_or_cluster(self, deadline: float) -> None:
        """Connect to the standalone server, or to the server of the cluster that holds the app's keys and serves them."""
        search = ServerSearch(self._servers, deadline)
        in_use = self._in_use.server
        if in_use is not None and not self._servers.has_failed_lately(in_use.endpoint):
            search.prefer(in_use.endpoint)
        if self.redirect is not None:
            search.refer(self.redirect)
            self.redirect = None

        for target in search:
            try:
                if self._try_cluster_server(target, search, deadline):
                    return
            except StoreUnavailable as exc:
                search.note_failure(target, exc)
            except StoreMisconfigured as exc:
                if not search.is_only_remembered(target):
                    raise
                search.note_failure(target, exc)  # the endpoint may have passed to somebody else's server
        raise search.error("no server of the cluster serves the app's keys")

    def _try_cluster_server(self, target: Endpoint, search: ServerSearch, deadline: float) -> bool:
        """Connect to a server and return whether it serves the app's keys. A server that it names is tried next."""
        share_s = search.share_s()
        if self._handshake(target, deadline, share_s).mode != "cluster":
            if target not in self._servers.seeds:  # it is not in the URL, so it is known only as a server of a cluster
                raise StoreUnavailable(f"{self.where} is no longer part of a cluster")
            # A hash tag in the keys is harmless on a standalone server.
            self.mode = "standalone"
            self._master = None
            return True

        slot = prefix_slot(self.address.prefix, self.where)
        commands = (("CLUSTER", "SLOTS"), ("CLUSTER", "MYID"), self._empty_write())
        slots, own_id, written = self._exchange_setup(commands, deadline, share_s)
        check_replies([slots], self.where)
        view = parse_slots(slots, slot, target[0])

        # Some hosted clusters refuse CLUSTER MYID. A server is then recognized only at the endpoint that it announces,
        # and the search goes on there.
        server_id = view.ids.get(target, "") if isinstance(own_id, ServerError) else own_id.decode()
        server = RedisServer(target, server_id)
        self._servers.check_identity(server)

        self._servers.add(view.ids)
        if view.master is None:
            raise StoreUnavailable(
                f"{self.where} knows no server for the app's keys (slot {slot}); the cluster is incomplete"
            )
        if view.master.id != server.id:
            search.refer(view.master.endpoint)
            return False

        # A master that is cut off from the majority still claims its slots.
        if isinstance(written, ServerError) and written.code == "CLUSTERDOWN":
            raise translate_error(written, self.where)

        self._servers.replace(view.ids)
        self.mode = "cluster"
        self._use(server)
        return True

    def _use(self, server: RedisServer) -> None:
        """Make the server of this connection that of the whole process."""
        self._master = server
        self._in_use.server = server
        self._in_use.checked_at = time.monotonic()
        self._servers.note_success(server.endpoint)

    def _empty_write(self) -> Command:
        """Return a write that changes nothing, and that is allowed at ``maxmemory``."""
        return ("DEL", f"{self.address.prefix}celeriac:1:nothing")

    def _try_write(self, deadline: float, share_s: float) -> ServerError | None:
        """Return the error with which the server refuses all writes, or None if it accepts them."""
        (reply,) = self._exchange_setup((self._empty_write(),), deadline, share_s)
        return reply if isinstance(reply, ServerError) and reply.code in NOT_SERVING else None

    def _exchange_setup(self, commands: Sequence[Command], deadline: float, share_s: float) -> list[Any]:
        try:
            return self.exchange(pack(commands), len(commands), min(share_s, _remaining(deadline, self.where)))
        except StoreUnavailable as exc:
            # None of the caller's commands has been sent yet.
            exc.maybe_done = False
            raise

    def _setup_commands(self, target: Target) -> list[Command]:
        hello = hello_command(*_get_credentials(self.address, target), self.name)
        return [hello, ("SELECT", self.address.db)] if self.address.db else [hello]

    def _handshake(self, target: Target, deadline: float, share_s: float) -> HelloReply:
        """Connect and log in. Gives up at `deadline`, or when the server has been silent for `share_s`."""
        self.open_socket(target, min(share_s, _remaining(deadline, str(target))), self.address.tls)
        try:
            replies = self._exchange_setup(self._setup_commands(target), deadline, share_s)
        except InvalidReply as exc:
            raise StoreMisconfigured(f"{self.where} is not a Redis server: {exc}") from exc
        except StoreUnavailable as exc:
            if was_closed_by_peer(exc):
                exc.args = (f"{exc} during the handshake; if it is a proxy, {_NO_PROXIES}",)
            raise

        hello = HelloReply(check_replies(replies, self.where)[0])
        version = _parse_version(hello.version)
        if version is not None and _HELLO_VERSION <= version < MIN_VERSION:
            raise StoreMisconfigured(
                f"{self.where} is Redis {hello.version}; celeriac needs 6.2 or newer, or Valkey. If it is a proxy, "
                f"{_NO_PROXIES}"
            )

        self._version = version
        self.client_id = hello.client_id
        self.is_replica = hello.role == "replica"
        return hello


def _get_credentials(address: RedisAddress, target: Target) -> tuple[str, str]:
    if address.credentials is None:
        return address.logins[address.endpoints.index(target)] if address.logins else (address.user, address.password)
    return address.credentials()


def _parse_version(version: str) -> tuple[int, int] | None:
    """Return the major and minor number of a version, or None if it has another form."""
    major, _, rest = version.partition(".")
    minor = rest.partition(".")[0]
    return (int(major), int(minor)) if major.isdecimal() and minor.isdecimal() else None


def _remaining(deadline: float, where: str) -> float:
    remaining_s = step_timeout_s(deadline)
    if remaining_s <= 0:
        raise connection_error(f"{where} could not be reached in time", maybe_done=False)
    return remaining_s


_connections = after_fork_each(RedisConnection.close)
"""A forked child closes the inherited descriptors, without sending anything on the parent's connections."""
