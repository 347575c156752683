"""Limits on repeated log lines."""

from __future__ import annotations

from collections.abc import Callable


class LogThrottle:
    """A rate limit for log lines. It allows the first `limit` in each window and counts the rest."""

    def __init__(self, limit: int, window_s: float) -> None:
        self._limit = limit
        self._window_s = window_s
        self._window_start = -window_s
        self._count = 0
        self._suppressed = 0

    def allow(self, now: float) -> bool:
        """Count one event and return whether to log it."""
        if self._close_expired_window(now):
            self._window_start = now
        self._count += 1
        return self._count <= self._limit

    def pop_suppressed(self, now: float) -> int:
        """Return and reset the number of events suppressed in windows that have ended."""
        self._close_expired_window(now)
        count = self._suppressed
        self._suppressed = 0
        return count

    def _close_expired_window(self, now: float) -> bool:
        if now - self._window_start < self._window_s:
            return False
        self._suppressed += max(0, self._count - self._limit)
        self._count = 0
        return True


class LogOnce:
    """A reporter that logs a persistent error when it starts and when its text changes, not on every attempt."""

    def __init__(self, report: Callable[..., None]) -> None:
        self._report = report
        self._last_texts: dict[str, str] = {}

    def __call__(self, action: str, text: str) -> None:
        """Report an error unless it repeats the last one for `action`."""
        if self._last_texts.get(action) != text:
            self._last_texts[action] = text
            self._report(action, text)

    def clear(self, action: str) -> None:
        """Mark the error for `action` as resolved, so that it is logged again if it recurs."""
        self._last_texts.pop(action, None)
