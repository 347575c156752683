"""The clock protocols and the system clock."""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any, Protocol


class Clock(Protocol):
    """A source of time, injected so that tests can control it."""

    def wall(self) -> float:
        """Return the time in POSIX seconds. It may jump."""
        ...

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        ...


class AppClock(Clock, Protocol):
    """The clock that an app uses to send calls and to wait for results."""

    def caller_now(self) -> datetime:
        """Return the time in UTC from which callers compute their datetimes. `app.now()` shows it."""
        ...

    def placed(self, options: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return call options with their datetimes converted from the clock of `caller_now` to this one."""
        ...

    def sleep(self, duration_s: float, /) -> object:
        """Return once this clock has moved on by so many seconds."""
        ...

    async def asleep(self, duration_s: float, /) -> object:
        """Like `sleep`, without blocking the event loop."""
        ...


class SystemClock:
    """The operating system's clocks."""

    wall = staticmethod(time.time)
    """Return the time in POSIX seconds. It may jump."""
    monotonic = staticmethod(time.monotonic)
    """Return the monotonic time in seconds."""

    @staticmethod
    def caller_now() -> datetime:
        """Return the time in UTC."""
        return datetime.fromtimestamp(time.time(), timezone.utc)

    @staticmethod
    def placed(options: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the options unchanged, because callers use this clock too."""
        return options

    @staticmethod
    def sleep(duration_s: float, /) -> None:
        """Block this thread, or only this greenlet if `time` is patched."""
        time.sleep(duration_s)

    @staticmethod
    async def asleep(duration_s: float, /) -> None:
        """Like `sleep`, without blocking the event loop."""
        import asyncio  # loaded already: this runs on a loop

        await asyncio.sleep(duration_s)


class CallerClock(SystemClock):
    """The system clock as the program that sends calls sees it.

    A test may replace `time.time`, as freezegun does, and then expects a countdown to start from that time. The clocks
    of workers and stores keep the real function, which is also cheaper to call.
    """

    @staticmethod
    def wall() -> float:
        """Return the time in POSIX seconds. It may jump."""
        return time.time()
