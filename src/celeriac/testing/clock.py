"""The sandbox's virtual clock."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any, Protocol

from celeriac._core.wire.headers import aware

_RESOLUTION_S = 0.01
"""Offsets to a future datetime are rounded up to a multiple of this, to cancel the time since it was computed."""
_CALL_LAG_S = 0.1
"""An offset this close below a whole number of seconds is rounded up to it, to allow for a busy machine."""

_ROUNDING_ERROR_MS = 0.001
"""Floating-point error in sums of seconds, ignored when rounding up to milliseconds."""


class ClockMover(Protocol):
    """What moves a clock, and runs all that becomes due meanwhile."""

    def advance(self, duration: float) -> object:
        """Let so many seconds pass."""

    async def aadvance(self, duration: float) -> object:
        """Like `advance`, on an event loop."""


class SandboxClock:
    """A virtual clock that starts at the current time and only moves on request, regardless of machine speed.

    It starts on a whole second and moves in whole milliseconds, so that rounding errors cannot separate two events that
    are due at the same time.
    """

    def __init__(self, mover: ClockMover | None = None) -> None:
        self._mover = mover
        self._began_at = float(math.floor(time.time()))
        self._passed_s = 0.0

    def wall(self) -> float:
        """Return the virtual time as a POSIX timestamp."""
        return self._began_at + self._passed_s

    def monotonic(self) -> float:
        """Return the virtual seconds since the clock was created."""
        return self._passed_s

    def move_to(self, at: float) -> None:
        """Advance the clock to the monotonic time `at`, rounded up to a whole millisecond."""
        self._passed_s = max(self._passed_s, math.ceil(at * 1000 - _ROUNDING_ERROR_MS) / 1000)

    def sleep(self, duration_s: float, /) -> None:
        """Let so many virtual seconds pass."""
        if self._mover is None:
            self.move_to(self._passed_s + duration_s)
        else:
            self._mover.advance(duration_s)

    async def asleep(self, duration_s: float, /) -> None:
        """Like `sleep`, without blocking the event loop."""
        if self._mover is None:
            self.sleep(duration_s)
        else:
            await self._mover.aadvance(duration_s)

    def placed(self, options: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the call options with `eta` and `expires` translated to this clock.

        The code under test computes these datetimes from the real clock, so only their offset from now is preserved.
        """
        names = [name for name in ("eta", "expires") if isinstance(options.get(name), datetime)]
        moved = {name: self._placed(options[name]) for name in names}
        return {**options, **moved} if moved else options

    def _placed(self, moment: datetime) -> datetime:
        left_s = (aware(moment) - datetime.now(timezone.utc)).total_seconds()
        ahead_s = float(math.ceil(left_s))
        if ahead_s - left_s > _CALL_LAG_S:
            ahead_s = _RESOLUTION_S * math.ceil(left_s / _RESOLUTION_S)
        placed = datetime.fromtimestamp(self.wall() + ahead_s, timezone.utc)
        return placed if moment.tzinfo else placed.replace(tzinfo=None)
