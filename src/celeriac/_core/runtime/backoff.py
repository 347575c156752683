"""Exponential backoff for reconnecting and polling. Task retry delays are computed in `celeriac._core.rules.retry`."""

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


class PollPacer:
    """A pause in proportion to the duration of a poll, which limits the share of the time spent polling.

    Only the shorter of the last two polls counts. One slow poll, such as one that had to connect or met a stalled
    server, must not keep a waiter from its result for a multiple of that time.

    Args:
        factor: The length of a pause, as a multiple of a poll's duration.
    """

    __slots__ = ("_factor", "_last_s")

    def __init__(self, factor: float) -> None:
        self._factor = factor
        self._last_s = 0.0

    def pause_after(self, poll_s: float) -> float:
        """Return the seconds to pause after a poll that took `poll_s` seconds."""
        usual_s = min(poll_s, self._last_s)
        self._last_s = poll_s
        return self._factor * usual_s
