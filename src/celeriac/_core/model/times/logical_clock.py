"""A Lamport clock, which orders the messages of several processes without synchronized time."""

from __future__ import annotations

import threading
from typing import Any

VALUE_MAX = 1 << 62
"""Received values from here up are ignored, because the clock would soon overflow its 63 bits on the wire."""


class LogicalClock:
    """A thread-safe Lamport clock, one per process.

    It ticks for each sent message and moves past the value of each received one, so an effect always has a larger value
    than its cause.
    """

    def __init__(self, value: int = 0) -> None:
        self._value = value
        self._lock = threading.Lock()

    @property
    def value(self) -> int:
        """The current value."""
        return self._value

    def forward(self, count: int = 1) -> int:
        """Tick once for each of `count` outgoing messages, and return the value for the last."""
        with self._lock:
            self._value += count
            return self._value

    def adjust(self, other: Any) -> int:
        """Move past a received value and return the new value. An invalid `other` only causes a tick."""
        known = other if isinstance(other, int) and not isinstance(other, bool) and 0 <= other < VALUE_MAX else 0
        with self._lock:
            self._value = max(self._value, known) + 1
            return self._value
