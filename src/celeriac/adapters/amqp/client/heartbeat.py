"""Liveness of AMQP connections: heartbeats on idle connections, and adaptive timeouts.

The server closes a connection that is silent for two heartbeat intervals. A busy worker sends heartbeats in its
maintenance rounds. An idle worker, and a program that only sends a task now and then, leave them to a background thread.

The timeout for a single reply is separate from the one for total silence. A server that sends nothing at all is dead or
unreachable, and its connection is closed. A busy server may answer one request late and still be alive; closing that
connection would requeue every held delivery and add to the load. A waiting thread therefore probes the server with
another request (`SharedAmqpConnection.wait_for_reply`).
"""

from __future__ import annotations

import threading
import time
import weakref
from contextlib import suppress
from typing import Protocol

from celeriac._core.system.fork import after_fork

_EXTERNAL_TICK_S = 1.5
"""A connection whose `heartbeat_tick` was called this recently is skipped: its user calls it about once a second."""
_CHECKS_PER_INTERVAL = 4.0
_CHECK_INTERVAL_MAX_S = 2.5


class HeartbeatTarget(Protocol):
    """A connection that needs heartbeats."""

    agreed_heartbeat_s: float
    """The negotiated heartbeat interval; 0 if heartbeats are off or the connection is closed."""
    last_tick_at: float
    """The monotonic time of the last call to `heartbeat_tick`."""

    def heartbeat_tick(self) -> bool:
        """See `SharedAmqpConnection.heartbeat_tick`."""
        ...


class HeartbeatSender:
    """The process's heartbeat thread, which runs as long as any connection is registered."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start without a thread and without connections, as a forked child has to."""
        self._lock = threading.Lock()
        self._connections: weakref.WeakSet[HeartbeatTarget] = weakref.WeakSet()
        self._is_running = False

    def register(self, connection: HeartbeatTarget) -> None:
        """Send heartbeats for `connection` until it closes, whenever no other thread does."""
        with self._lock:
            self._connections.add(connection)
            if self._is_running:
                return
            # No thread can start during interpreter shutdown, and none is needed then.
            with suppress(RuntimeError):
                threading.Thread(target=self._run, name="celeriac-heartbeats", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while wait_s := self._send_due_heartbeats():
            time.sleep(wait_s)

    def _send_due_heartbeats(self) -> float:
        """Send due heartbeats and return the seconds until the next round, or 0 if no connection is left.

        Holds no strong reference between rounds, so abandoned connections can be collected.
        """
        with self._lock:
            connections = [connection for connection in self._connections if connection.agreed_heartbeat_s]
            self._connections = weakref.WeakSet(connections)
            if not connections:
                self._is_running = False
                return 0.0

        now = time.monotonic()
        shortest_s = _CHECK_INTERVAL_MAX_S * _CHECKS_PER_INTERVAL
        for connection in connections:
            shortest_s = min(shortest_s, connection.agreed_heartbeat_s or shortest_s)
            if now - connection.last_tick_at > _EXTERNAL_TICK_S or connection.agreed_heartbeat_s <= _EXTERNAL_TICK_S:
                # Either no other thread sends its heartbeats, or its interval is too short for one tick a second.
                connection.heartbeat_tick()
        return shortest_s / _CHECKS_PER_INTERVAL


heartbeat_sender = HeartbeatSender()
"""The process-wide instance."""

after_fork(heartbeat_sender.reset)


_FACTOR_MAX = 8
_REPLY_MAX_S = 20.0
"""The cap on a grown reply timeout. A worker's node that waits longer risks being reported as stuck."""
_KEPT_S = 60.0
"""How long timeouts stay raised after one expired. A quick reply to a small request does not reset them."""
_CONNECT_FACTOR_MAX = 4
BATCH_TIMEOUT_FACTOR = 10
"""The limit for a whole batch, as a multiple of one reply's timeout. A busy server needs many seconds for a long batch
such as the delay queues, and gets them as long as it keeps replying.
"""


class AdaptiveTimeout:
    """The timeouts of a connection, kept across reconnects.

    There are three: for one reply, for the handshake, and for total silence of the server. Each is a configured time
    multiplied by a factor. If `grows` is set, the factor doubles when the timeout expires, up to a maximum.

    Thread-safe without a lock: if an update is lost in a race, the next wait makes it again.
    """

    def __init__(self, reply_timeout_s: float, handshake_timeout_s: float) -> None:
        self.grows = False
        """Whether timeouts double after each expiry. Set only where no caller relies on a fixed limit."""
        self._reply_timeout_s = reply_timeout_s
        self._handshake_timeout_s = handshake_timeout_s
        self._reply_factor = 1
        self._handshake_factor = 1
        self._silence_factor = 1
        self._since = 0.0
        """The monotonic time at which the reply timeout last expired and was raised."""

    def reply_timeout_s(self, now: float) -> float:
        """Return the current default timeout for one reply. `now` is the monotonic time."""
        if self._reply_factor == 1:
            return self._reply_timeout_s
        if now - self._since > _KEPT_S:
            self._reply_factor = 1
        return max(self._reply_timeout_s, min(_REPLY_MAX_S, self._reply_timeout_s * self._reply_factor))

    def record_timeout(self, now: float) -> None:
        """Double the reply timeout, if `grows`, after a live server missed it."""
        if self.grows:
            self._reply_factor = min(2 * self._reply_factor, _FACTOR_MAX)
            self._since = now

    @property
    def handshake_timeout_s(self) -> float:
        """The current timeout for establishing a connection."""
        return self._handshake_timeout_s * self._handshake_factor

    def record_handshake(self, in_time: bool) -> None:
        """Reset the handshake timeout if the attempt ended in time; otherwise double it, if `grows`."""
        self._handshake_factor = (
            1 if in_time or not self.grows else min(2 * self._handshake_factor, _CONNECT_FACTOR_MAX)
        )

    @property
    def silence_s(self) -> float:
        """How long the server may send nothing while a request is outstanding."""
        return self._reply_timeout_s * self._silence_factor

    def record_silence(self) -> None:
        """Double the silence limit, if `grows`, after a connection was closed for silence.

        If the next connection also fails before its first reply, an overloaded machine is likelier than a dead server.
        """
        if self.grows:
            self._silence_factor = min(2 * self._silence_factor, _FACTOR_MAX)

    def record_reply(self) -> None:
        """Reset the silence limit after a reply."""
        self._silence_factor = 1
