"""The counts of a broker's queues, at a cost that long queues do not raise for each reader.

A database has to visit each row that it counts. A count of at least `LONG_FROM` messages in one state is therefore
called *long*, and is reused for a while. A *periodic* reader, such as a check that runs all day, may reuse it for
longer.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from celeriac._core.model.message import CountLimits, Depth
from celeriac._core.model.ports import BrokerAdmin

LONG_FROM = 20_000
"""The number of messages in one state from which their count is reused."""
_CHECKED_MAX = 200
"""A count is reused only while at least this many messages are left."""
_REUSE_FACTOR = 100
_REUSE_MAX_S = 10.0
_PERIODIC_ROWS_PER_S = 2000
_PERIODIC_REUSE_MAX_S = 120.0
_STATES = ("ready", "delayed", "claimed", "dead", "parked")


def reuse_until(started_at: float) -> float:
    """Return the monotonic time until which a read that has just ended is reused: a multiple of the time that it took."""
    now = time.monotonic()
    return now + min((now - started_at) * _REUSE_FACTOR, _REUSE_MAX_S)


def periodic_reuse_s(count: int) -> float:
    """Return how long a periodic job reuses a count of this many messages."""
    return min(count / _PERIODIC_ROWS_PER_S, _PERIODIC_REUSE_MAX_S)


class _LongCounts(NamedTuple):
    """The long counts of a queue by state, and the monotonic times until which they are reused."""

    counts: dict[str, int]
    until: float
    periodic_until: float


class DepthCache:
    """`BrokerAdmin.depth`, except that a long count may be reused. The other counts of its queue are not. Thread-safe."""

    def __init__(self, admin: Callable[[], BrokerAdmin]) -> None:
        self._admin = admin
        self._long: dict[str, _LongCounts] = {}
        self._last: tuple[Sequence[str], Sequence[Depth]] = ((), ())
        """The names and the result of the last count, for a broker that can only count everything."""
        self.forgotten_at = 0.0
        """The monotonic time of the last call of `forget`, which this process makes after it has changed a queue."""

    def get(self, names: Sequence[str] = (), *, periodic: bool = False) -> Sequence[Depth]:
        """Count these queues, or all. Counts that are reused have `is_estimate`; with `periodic`, they may be older."""
        admin = self._admin()
        now = time.monotonic()
        usable = {
            queue: each.counts
            for queue, each in self._long.copy().items()
            if now < (each.periodic_until if periodic and admin.bounds_counts else each.until)
        }
        if not usable:
            return self._count(names)

        # On this broker, counting up to a limit costs as much as a full count, so the whole last answer is reused.
        if not admin.bounds_counts:
            last_names, depths = self._last
            return [replace(each, is_estimate=True) for each in depths] if names == last_names else self._count(names)

        depths = admin.depth_up_to(names, CountLimits.each(_CHECKED_MAX))
        return [self._complete(each, usable.get(each.queue, {})) if each.is_lower_bound else each for each in depths]

    def _complete(self, depth: Depth, known: dict[str, int]) -> Depth:
        """Replace the counts that have stopped at their limits.

        `depth` was counted only up to `_CHECKED_MAX` messages in each state, and `known` has the queue's reusable
        counts by state. A state that has reached that limit takes its known count. One without a known count is
        counted again up to `LONG_FROM`, and if it reaches that too, the whole queue is counted anew.
        """
        if not known:
            return self._count([depth.queue])[0]
        if _counts_from(depth, _CHECKED_MAX).keys() - known.keys():
            limits = {state: _CHECKED_MAX if state in known else LONG_FROM for state in _STATES}
            (depth,) = self._admin().depth_up_to([depth.queue], CountLimits(in_lanes=limits["ready"], **limits))
        if _counts_from(depth, LONG_FROM).keys() - known.keys():
            return self._count([depth.queue])[0]
        reused = {state: known[state] for state in _counts_from(depth, _CHECKED_MAX) if state in known}
        return replace(depth, is_estimate=bool(reused), is_lower_bound=False, **reused)

    def _count(self, names: Sequence[str]) -> Sequence[Depth]:
        started_at = time.monotonic()
        depths = self._admin().depth(names)
        self._last = (names, depths)
        for depth in depths:
            self._long.pop(depth.queue, None)
            if counts := _counts_from(depth, LONG_FROM):
                periodic_until = time.monotonic() + periodic_reuse_s(sum(counts.values()))
                self._long[depth.queue] = _LongCounts(counts, reuse_until(started_at), periodic_until)
        return depths

    def forget(self) -> None:
        """Make the next calls read every queue again."""
        self._long = {}
        self.forgotten_at = time.monotonic()


def _counts_from(depth: Depth, least: int) -> dict[str, int]:
    return {state: count for state in _STATES if (count := getattr(depth, state)) >= least}
