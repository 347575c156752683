"""The difference between the clock of this machine and that of a server."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

_TOLERANCE_S = 0.25
"""A smaller difference counts as none."""
_MEASURE_EACH_S = 60.0


class ServerClock:
    """The clock of a server, on which all machines that use the server agree. Thread-safe.

    Args:
        read: Returns the server's time in POSIX seconds, or raises an error of the store.

    Attributes:
        offset_s: The server's time minus this machine's at the last measurement, and 0 before the first.
    """

    def __init__(self, read: Callable[[], float]) -> None:
        self._read = read
        self.offset_s = 0.0
        self._measured_at = -math.inf
        self._wall_minus_monotonic_s = 0.0

    def now(self) -> float:
        """Return the server's time in POSIX seconds, without a request."""
        return time.time() + self.offset_s

    def measure_if_due(self) -> None:
        """Read the server's clock once a minute, and after this machine's was set. Raises the errors of the store."""
        monotonic = time.monotonic()
        before = time.time()
        was_set = abs(before - monotonic - self._wall_minus_monotonic_s) > _TOLERANCE_S
        if monotonic < self._measured_at + _MEASURE_EACH_S and not was_set:
            return
        server_time = self._read()
        after = time.time()
        # The server has read its clock at some moment of the request, so a slow request is no sign of a difference.
        offset_s = server_time - min(max(server_time, before), after)
        self.offset_s = offset_s if abs(offset_s) > _TOLERANCE_S else 0.0
        self._measured_at = monotonic
        self._wall_minus_monotonic_s = before - monotonic
