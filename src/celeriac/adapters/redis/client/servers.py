"""What a process remembers about the servers behind a URL, and the order in which it tries them.

The servers are those of a cluster or of a failover list, or the sentinels.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from math import inf
from typing import NamedTuple

from celeriac._core.runtime.known_servers import share_servers, shared_servers
from celeriac.adapters.base.errors import StoreUnavailable, TlsError
from celeriac.adapters.redis.client.errors import connection_error
from celeriac.adapters.redis.client.url import RedisAddress, hash_tag

Endpoint = tuple[str, int]

_SHARE_MIN_S = 0.05
_AVOID_S = 15.0
"""For how long a server that has failed is only asked if no other one answers."""


class RedisServer(NamedTuple):
    """A server. Its id tells it from another that answers at the same endpoint later."""

    endpoint: Endpoint
    id: str


class KnownServers:
    """The servers in a URL, and those that they have named. Thread-safe, because every change is one assignment."""

    def __init__(self, address: RedisAddress) -> None:
        self.seeds = address.endpoints
        """The endpoints in the URL."""
        self._server_id = address.server_id
        self._learned: Mapping[Endpoint, str] = {}
        """The id of each server that another has named. It is also shared with the other processes of a worker."""
        self._failed_at: Mapping[Endpoint, float] = {}

    def in_order(self) -> list[Endpoint]:
        """Return all servers. Those that have failed come last, and the latest failure at the very end."""
        if not self._learned:
            self.add(shared_servers(self._server_id))
        failed_at = self._failed_at
        endpoints = dict.fromkeys((*self.seeds, *self._learned))
        return sorted(endpoints, key=lambda endpoint: failed_at.get(endpoint, -inf))

    def add(self, ids: Mapping[Endpoint, str]) -> None:
        """Remember further servers, given as their ids by endpoint."""
        self._learned = {**self._learned, **ids}

    def replace(self, ids: Mapping[Endpoint, str]) -> None:
        """Remember these servers, and forget all others that are not in the URL."""
        self._learned = ids
        share_servers(self._server_id, ids)
        self._failed_at = {each: at for each, at in self._failed_at.items() if each in ids or each in self.seeds}

    def check_identity(self, server: RedisServer) -> None:
        """Raise `StoreUnavailable` if a remembered endpoint has passed to another server, which may hold other data."""
        if server.endpoint not in self.seeds and self._learned.get(server.endpoint, server.id) != server.id:
            host, port = server.endpoint
            raise StoreUnavailable(f"{host}:{port} is no longer the server that it was")

    def note_failure(self, endpoint: Endpoint) -> None:
        """Record that a server did not answer or does not serve."""
        self._failed_at = {**self._failed_at, endpoint: time.monotonic()}

    def note_success(self, endpoint: Endpoint) -> None:
        """Record that a server serves."""
        self._failed_at = {each: at for each, at in self._failed_at.items() if each != endpoint}

    def has_failed_lately(self, endpoint: Endpoint) -> bool:
        """Return whether asking this server would probably cost a timeout."""
        return time.monotonic() - self._failed_at.get(endpoint, -inf) < _AVOID_S


class ServerInUse:
    """The server that all connections of this process use for one app's keys. Claims are valid on one server only."""

    def __init__(self) -> None:
        self.server: RedisServer | None = None
        self.checked_at = 0.0
        """When a connection last found the server, or began to check it (monotonic)."""


class ServerSearch:
    """One pass over the known servers, including those that become known during it. Each server is tried once.

    Args:
        deadline: The monotonic time at which the pass ends.
    """

    def __init__(self, servers: KnownServers, deadline: float) -> None:
        self._servers = servers
        self._deadline = deadline
        self._tried: set[Endpoint] = set()
        self._preferred: list[Endpoint] = []
        self._referred: set[Endpoint] = set()
        self.errors: list[Exception] = []

    def __iter__(self) -> Iterator[Endpoint]:
        while time.monotonic() < self._deadline:
            untried = self._untried()
            if not untried:
                return
            self._tried.add(untried[0])
            yield untried[0]

    def prefer(self, endpoint: Endpoint) -> None:
        """Try this server next, unless it has been tried."""
        self._preferred.insert(0, endpoint)

    def refer(self, endpoint: Endpoint) -> None:
        """Like `prefer`, for a server that another has just named."""
        self._referred.add(endpoint)
        self.prefer(endpoint)

    def is_only_remembered(self, endpoint: Endpoint) -> bool:
        """Return whether neither the URL nor a server in this pass has named the endpoint."""
        return endpoint not in self._servers.seeds and endpoint not in self._referred

    def share_s(self) -> float:
        """Return how long the current server may stay silent: half of the time that is left, or all if it is the last."""
        left_s = self._deadline - time.monotonic()
        return max(left_s / 2 if self._untried() else left_s, _SHARE_MIN_S)

    def note_failure(self, endpoint: Endpoint, error: Exception) -> None:
        """Record why a server cannot be used. Later passes try it last."""
        self.errors.append(error)
        self._servers.note_failure(endpoint)

    def describe_errors(self) -> str:
        """Return the reasons of all failures as one text."""
        if self.errors:
            return "; ".join(map(str, self.errors))
        return "the time ran out" if self._untried() else "the servers refer to each other; try again"

    def error(self, summary: str) -> Exception:
        """Return the exception for a pass that found no server. A single server's own error needs no summary."""
        text = f"{summary}: {self.describe_errors()}"
        errors = self.errors
        # Their tracebacks refer to this search. The cycle would keep each failed connection with its buffer.
        self.errors = []
        if len(self._tried) == 1 and errors:
            return errors[0]
        if any(isinstance(each, TlsError) for each in errors):
            return TlsError(text)
        return connection_error(text, maybe_done=False)

    def _untried(self) -> list[Endpoint]:
        return [each for each in (*self._preferred, *self._servers.in_order()) if each not in self._tried]


_known: dict[str, KnownServers] = {}
_in_use: dict[tuple[str, str], ServerInUse] = {}


def known_servers(address: RedisAddress) -> KnownServers:
    """Return the servers behind an address, which all connections of this process and its later forks share."""
    return _known.setdefault(address.server_id, KnownServers(address))


def server_in_use(address: RedisAddress) -> ServerInUse:
    """Return this process's choice of a server. On a cluster, each hash tag has its own."""
    tag = "" if address.is_failover_list else hash_tag(address.prefix)
    return _in_use.setdefault((address.server_id, tag), ServerInUse())
