"""A background thread that sends heartbeats on otherwise idle connections, mainly those of producers.

The server closes a connection that is silent for two heartbeat intervals. A worker has its own thread for heartbeats. A
program that only sends a task now and then does not, and would lose its connection between sends.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from contextlib import suppress
from typing import Protocol

_EXTERNAL_BEAT_S = 1.5
"""A connection whose `beat` was called this recently is skipped: its owner calls it about once a second."""
_CHECKS_PER_BEAT = 4.0
_CHECK_INTERVAL_MAX_S = 2.5


class HeartbeatTarget(Protocol):
    """A connection that needs heartbeats."""

    agreed_heartbeat_s: float
    """The negotiated heartbeat interval; 0 if heartbeats are off or the connection is closed."""
    last_beat_at: float
    """The monotonic time of the last call to `beat`."""

    def beat(self) -> bool:
        """See `SharedAmqpConnection.beat`."""
        ...


class HeartbeatSender:
    """The process's heartbeat thread, which runs as long as any connection is registered."""

    def __init__(self) -> None:
        self._reset_state()

    def _reset_state(self) -> None:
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
                threading.Thread(target=self._run, name="celeriac-beats", daemon=True).start()
                self._is_running = True

    def forget_parent(self) -> None:
        """Drop the parent's thread and connections in a forked child."""
        self._reset_state()

    def _run(self) -> None:
        while wait_s := self._send_due_beats():
            time.sleep(wait_s)

    def _send_due_beats(self) -> float:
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
        shortest_s = _CHECK_INTERVAL_MAX_S * _CHECKS_PER_BEAT
        for connection in connections:
            shortest_s = min(shortest_s, connection.agreed_heartbeat_s or shortest_s)
            if now - connection.last_beat_at > _EXTERNAL_BEAT_S or connection.agreed_heartbeat_s <= _EXTERNAL_BEAT_S:
                connection.beat()
        return shortest_s / _CHECKS_PER_BEAT


heartbeat_sender = HeartbeatSender()
"""The process-wide instance."""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=heartbeat_sender.forget_parent)
