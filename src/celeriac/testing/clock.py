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
    """A virtual clock that only moves on request, regardless of machine speed.

    It starts at `now`, or else on the current whole second. It moves in whole milliseconds, so that rounding errors
    cannot separate two events that are due at the same time.

    A datetime does not show which clock it was computed from, so one rule holds for all of them. With `now`, they are
    times on this clock. Without it, they are from the real clock, and `placed` translates them.

    Raises:
        TypeError: `now` is not a datetime.
        ValueError: `now` has no time zone.
    """

    def __init__(self, mover: ClockMover | None = None, now: datetime | None = None) -> None:
        self._mover = mover
        self._is_set = now is not None
        self._began_at = float(math.floor(time.time())) if now is None else _timestamp_of(now)
        self._passed_s = 0.0

    def wall(self) -> float:
        """Return the virtual time as a POSIX timestamp."""
        return self._began_at + self._passed_s

    def monotonic(self) -> float:
        """Return the virtual seconds since the clock was created."""
        return self._passed_s

    def caller_now(self) -> datetime:
        """Return the virtual time if the clock was set with `now`, and otherwise the real time."""
        if self._is_set:
            return datetime.fromtimestamp(self.wall(), timezone.utc)
        return datetime.now(timezone.utc)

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

        Of a datetime from the real clock, only its offset from now is preserved.
        """
        if self._is_set:
            return options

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


def _timestamp_of(now: object) -> float:
    example = "datetime(2030, 1, 15, 9, tzinfo=timezone.utc)"
    if not isinstance(now, datetime):
        raise TypeError(f"now={now!r} is not a datetime; pass one such as {example}")
    if now.utcoffset() is None:
        raise ValueError(f"now={str(now)!r} has no time zone; give it one, as in {example}")
    return now.timestamp()
