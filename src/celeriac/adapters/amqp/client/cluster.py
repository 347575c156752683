"""The choice of a server, shared by all connections of a process to one cluster.

A server that is cut off from the majority of the cluster still accepts connections, but cannot confirm a message for a
quorum queue. A probe detects that by publishing such a message (`probe.py`). This module then leaves the server: it
fails all connections to it, so that they reconnect to another one.

There is one rule: a server is left if it fails a probe, another server then passes a probe, and the first server fails
again. The rule is this strict because closing a connection requeues its deliveries. A leader election or an overload
affects all servers alike, and must not cause that.

A server is probed after a request to it has timed out. A connection that only receives makes no requests and cannot
tell an empty queue from a server in the minority, so its server is probed at intervals.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from contextlib import closing, suppress
from typing import Protocol

from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.amqp.client.probe import PROBE_QUEUE, Health, ServerProbe
from celeriac.adapters.amqp.client.url import AmqpAddress, Endpoint
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected

log = logging.getLogger("celeriac.amqp")

_AVOIDED_S = 60.0
"""How long a server that has failed is tried after all others."""
_TIMEOUTS_PER_INTERVAL = 2
"""The interval between probes, as a multiple of the reply timeout."""
_REFUSED_S = 60.0
"""How long to go without probes after the server has refused one."""


class ClusterConnection(Protocol):
    """A connection to one of the servers."""

    is_receiving: bool
    """Whether it waits for deliveries, so that its server needs regular probes."""

    @property
    def endpoint(self) -> Endpoint | None:
        """The server to which it is connected, or None."""
        ...

    def leave(self, endpoint: Endpoint, reason: str) -> None:
        """Fail the connection if it is connected to `endpoint`."""
        ...


class ClusterMonitor:
    """The servers of one address, and the thread that probes them while there is a need. Thread-safe."""

    def __init__(self, address: AmqpAddress) -> None:
        self._address = address
        self.has_choice = len(set(address.endpoints)) > 1
        """Whether the address names several servers. Otherwise nothing is probed."""
        self._failed_at: dict[Endpoint, float] = {}
        """The monotonic time at which each server last failed."""
        self._refused_until = 0.0
        """The monotonic time until which nothing is probed, because the server refused a probe. 0 if it never has."""
        self._reset_state()
        _all_monitors.add(self)

    def _reset_state(self) -> None:
        # Reentrant, because a signal handler may publish on a thread that holds it.
        self._lock = threading.RLock()
        self._connections: weakref.WeakSet[ClusterConnection] = weakref.WeakSet()
        self._timed_out: set[Endpoint] = set()
        """The servers to which a request has timed out, and which the thread probes in its next round."""
        self._wakeup = threading.Event()
        self._is_running = False

    def order(self, last: Endpoint | None) -> list[Endpoint]:
        """Return the servers in the order of the failover strategy, but those that failed recently last."""
        # All servers without a recent failure get the same key, so the sort keeps the strategy's order among them.
        forgotten_at = time.monotonic() - _AVOIDED_S
        return sorted(
            self._address.order(last),
            key=lambda endpoint: max(self._failed_at.get(endpoint, forgotten_at), forgotten_at),
        )

    def avoid(self, endpoint: Endpoint) -> None:
        """Let new connections try the other servers first."""
        self._failed_at[endpoint] = time.monotonic()

    def register(self, connection: ClusterConnection) -> None:
        """Have a connection failed when its server is left. Call this when it connects or starts to receive."""
        if not self.has_choice:
            return
        with self._lock:
            self._connections.add(connection)
            if connection.is_receiving:
                self._start()

    def unregister(self, connection: ClusterConnection) -> None:
        """Forget a closed connection. The thread ends if no other needs it."""
        with self._lock:
            self._connections.discard(connection)
            if self._is_running and not self._receiving_servers():
                self._wakeup.set()

    def probe_now(self) -> None:
        """Probe the servers that connections receive from without waiting for the interval."""
        self._wakeup.set()

    def note_timeout(self, endpoint: Endpoint) -> None:
        """Probe a server in the background, because a request to it has timed out."""
        if not self.has_choice:
            return
        with self._lock:
            self._timed_out.add(endpoint)
            self._wakeup.set()
            self._start()

    def _start(self) -> None:
        """Start the thread unless it runs. The caller holds the lock."""
        if self._is_running:
            return
        # No thread can start during interpreter shutdown, and none is needed then.
        with suppress(RuntimeError):
            threading.Thread(target=self._run, name="celeriac-probes", daemon=True).start()
            self._is_running = True

    def _receiving_servers(self) -> set[Endpoint]:
        """Return the servers from which connections receive. The caller holds the lock."""
        endpoints = [connection.endpoint for connection in self._connections if connection.is_receiving]
        return {endpoint for endpoint in endpoints if endpoint is not None}

    def _run(self) -> None:
        """Probe the servers that have timed out or that connections receive from, and end when there are none."""
        probes: dict[Endpoint, ServerProbe] = {}
        while True:
            self._wakeup.wait(_TIMEOUTS_PER_INTERVAL * self._address.timeout_s)
            with self._lock:
                self._wakeup.clear()
                due = self._timed_out | self._receiving_servers()
                self._timed_out = set()
                self._is_running = bool(due)

            for endpoint in probes.keys() - due:
                probes.pop(endpoint).close()
            if not due:
                return

            for endpoint in due:
                probe = probes.setdefault(endpoint, ServerProbe(self._address, endpoint))
                self._examine_if_permitted(endpoint, probe)

    def _examine_if_permitted(self, endpoint: Endpoint, probe: ServerProbe) -> None:
        if time.monotonic() < self._refused_until:
            return
        try:
            self._examine(endpoint, probe)
        except (StoreRejected, StoreMisconfigured) as exc:
            if not self._refused_until:
                text = "a RabbitMQ server that is cut off from its cluster may go unnoticed, because queue %s cannot be used: %s"
                log.warning(text, PROBE_QUEUE, exc, extra={"action": "amqp_no_probe"})
            self._refused_until = time.monotonic() + _REFUSED_S

    def _examine(self, endpoint: Endpoint, probe: ServerProbe) -> None:
        """Probe one server, and leave it if the rule of this module says so. Raises as `ServerProbe.check`."""
        if probe.check() is not Health.FAILING:
            return

        serving = self._find_serving(but=endpoint)
        # The server is probed again, because the other one may have passed only since an election has ended meanwhile.
        if serving is None or probe.check() is not Health.FAILING:
            return

        self.avoid(endpoint)
        self._failed_at.pop(serving, None)

        reason = f"{endpoint.peer} confirms no messages, while {serving.peer} does"
        with self._lock:
            leaving = [connection for connection in self._connections if connection.endpoint == endpoint]
        if leaving:
            log.warning("%s; leaving the former", reason, extra={"action": "amqp_server_left"})
        for connection in leaving:
            connection.leave(endpoint, reason)

    def _find_serving(self, but: Endpoint) -> Endpoint | None:
        for endpoint in self.order(but):
            if endpoint == but:
                continue
            with closing(ServerProbe(self._address, endpoint)) as probe:
                if probe.check() is Health.SERVING:
                    return endpoint
            self.avoid(endpoint)
        return None


_all_monitors = after_fork_each(ClusterMonitor._reset_state)  # noqa: SLF001 - our own class
_monitors: weakref.WeakValueDictionary[AmqpAddress, ClusterMonitor] = weakref.WeakValueDictionary()


def monitor_for(address: AmqpAddress) -> ClusterMonitor:
    """Return this process's monitor for `address`. If threads race, each may get its own, which only costs probes."""
    return _monitors.get(address) or _monitors.setdefault(address, ClusterMonitor(address))
