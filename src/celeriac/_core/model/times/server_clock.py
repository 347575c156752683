"""The difference between the clock of this machine and that of a server."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

_TOLERANCE_S = 0.25
"""A smaller difference counts as none."""
_MEASURE_EACH_S = 60.0
_PRECISE_S = 0.02
"""A reading that took no longer than this is not repeated."""
_READINGS_MAX = 5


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
        wall_minus_monotonic_s = time.time() - monotonic
        was_set = abs(wall_minus_monotonic_s - self._wall_minus_monotonic_s) > _TOLERANCE_S
        if monotonic < self._measured_at + _MEASURE_EACH_S and not was_set:
            return
        offset_s = self._measure_offset()
        self.offset_s = offset_s if abs(offset_s) > _TOLERANCE_S else 0.0
        self._measured_at = monotonic
        self._wall_minus_monotonic_s = wall_minus_monotonic_s

    def _measure_offset(self) -> float:
        """Return the offset that agrees with new readings and is nearest to the last one."""
        offset_s = self.offset_s
        for _ in range(_READINGS_MAX):
            before = time.time()
            server_time = self._read()
            after = time.time()

            # The server has read its clock at some moment of the request. A slow one, such as the first on a new
            # connection, therefore gives only wide bounds.
            offset_s = max(offset_s, server_time - after)
            offset_s = min(offset_s, server_time - before)

            has_changed = abs(offset_s - self.offset_s) > _TOLERANCE_S
            if not has_changed or after - before <= _PRECISE_S:
                break
        return offset_s
