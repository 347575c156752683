"""The state of a worker, derived from its events."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

LATE_FREQS = 2
"""The number of heartbeat intervals after which a silent worker is considered offline."""
HEARTBEATS_MAX = 4
FREQ_S = 60.0
"""The heartbeat interval that is assumed for a worker that reports none."""
_OWN = frozenset({"alive", "event", "heartbeat_expires", "heartbeats", "hostname", "id", "status_string", "update"})
"""Attributes that events may not overwrite. Private attributes are protected too."""


class Worker:
    """A worker node as its events describe it. Additional event fields become attributes."""

    hostname: str
    pid: int | None
    freq: float
    """The heartbeat interval in seconds that the worker reports."""
    heartbeats: list[float]
    """The arrival times of the last few heartbeats on the receiver's clock, oldest first."""
    clock: int
    active: int | None
    """The number of running tasks."""
    processed: int | None
    loadavg: list[float] | None
    sw_ident: str | None
    sw_ver: str | None
    sw_sys: str | None

    def __init__(self, hostname: str = "", pid: int | None = None, freq: float = FREQ_S, **fields: Any) -> None:
        self.hostname = hostname
        self.pid = pid
        self.freq = freq
        self.heartbeats = []
        self.clock = 0
        self.active = None
        self.processed = None
        self.loadavg = None
        self.sw_ident = None
        self.sw_ver = None
        self.sw_sys = None
        self.update(fields)

    def event(self, kind: str, received_at: float, fields: Mapping[str, Any]) -> None:
        """Apply one event that arrived at `received_at`. `kind` is the part of the event type after ``worker-``."""
        self.update(fields)
        if kind == "offline":
            self.heartbeats.clear()
        elif not self.heartbeats or received_at > self.heartbeats[-1]:
            self.heartbeats.append(received_at)
            del self.heartbeats[:-HEARTBEATS_MAX]

    def update(self, fields: Mapping[str, Any]) -> None:
        """Set attributes from event fields, skipping protected names."""
        self.__dict__.update(
            {name: value for name, value in fields.items() if name not in _OWN and not name.startswith("_")}
        )

    @property
    def heartbeat_expires(self) -> float:
        """When the worker is considered offline without another heartbeat, or 0 if none has arrived."""
        return self.heartbeats[-1] + LATE_FREQS * float(self.freq or FREQ_S) if self.heartbeats else 0.0

    @property
    def alive(self) -> bool:
        """Whether the last heartbeat has not expired."""
        return time.time() < self.heartbeat_expires

    @property
    def status_string(self) -> str:
        """ONLINE or OFFLINE."""
        return "ONLINE" if self.alive else "OFFLINE"

    @property
    def id(self) -> str:
        """The hostname and the process id, joined by a dot."""
        return f"{self.hostname}.{self.pid}"

    def __repr__(self) -> str:
        return f"<Worker: {self.hostname} ({self.status_string} clock:{self.clock})>"
