"""Exponential backoff for reconnecting and polling. Task retry delays are computed in `celeriac.core.retry`."""

from __future__ import annotations


class Backoff:
    """A delay that doubles with each use, up to a maximum. It has no jitter and is not thread-safe.

    Args:
        first_s: The first delay in seconds.
        max_s: The longest delay in seconds.
    """

    __slots__ = ("_delay_s", "_first_s", "_max_s")

    def __init__(self, first_s: float, max_s: float) -> None:
        self._delay_s = self._first_s = first_s
        self._max_s = max_s

    def next_delay(self) -> float:
        """Return the delay in seconds to use now, and double the following one."""
        delay_s = self._delay_s
        self._delay_s = min(2 * delay_s, self._max_s)
        return delay_s

    def reset(self) -> None:
        """Start again from the first delay."""
        self._delay_s = self._first_s
