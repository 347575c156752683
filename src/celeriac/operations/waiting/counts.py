"""Counts and samples of queues, and their rates of change, at a cost that long queues do not raise for each reader.

`SampleCache` keeps samples, each of which has some messages from all parts of a queue. `RateMeter` keeps readings of a
queue's length, and computes the rates from their differences.

An action that changes a queue, such as a purge, calls `DepthCache.forget`. Both classes then discard what they
have kept.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from functools import partial
from itertools import pairwise, takewhile
from typing import NamedTuple

from celeriac._core.model.ids import one_or_many
from celeriac._core.model.message import Depth, PeekedMessage, WaitingState
from celeriac._core.model.ports import Backlog
from celeriac._core.model.ports.backlog import DELETING_QUEUE, QueueMeasure
from celeriac._core.monitoring.depths import DepthCache, reuse_until
from celeriac._core.monitoring.samples import sample_within_bytes
from celeriac.operations.connections import Connections

_INTERVAL_MIN_S = 0.5
_WINDOW_S = 30.0
"""Rates are averages over about this time."""
_GAP_MAX_S = 120.0
"""Older readings say nothing about the present."""
_DRAINING_READINGS_MIN = 3
"""A queue that grows may be shorter in one reading by chance."""
_UNEXPLAINED_MAX = 0.1
"""The share of a queue's growth that may be missing from its arrivals, as when transactions commit out of order."""


def read_depths(
    connections: Connections,
    names: str | Sequence[str],
    *,
    configured: bool = False,
    exact: bool = False,
    periodic: bool = False,
) -> Sequence[Depth]:
    """Return the broker's counts of queues, sorted by name. The arguments are those of `QueueOperations.list`."""
    admin = connections.admin()
    count = admin.depth if exact else partial(connections.depths.get, periodic=periodic)
    queues = [connections.queue_name(name) for name in one_or_many(names)]
    found = {depth.queue: depth for depth in count(queues)}
    if configured and (missing := sorted(connections.configured_queues() - found.keys())):
        found |= {depth.queue: depth for depth in admin.depth(missing)}
    # The internal queue through which deleted tasks pass is listed only while it is not empty.
    if not names and found.get(DELETING_QUEUE) == Depth(DELETING_QUEUE):
        del found[DELETING_QUEUE]
    return [found[name] for name in sorted(found)]


class _KnownSample(NamedTuple):
    started_at: float
    until: float
    views: Sequence[PeekedMessage]


class SampleCache:
    """The recent results of `Backlog.sample`. Those from before an action of this process do not count. Thread-safe."""

    def __init__(self, depths: DepthCache) -> None:
        self._depths = depths
        self._samples: dict[tuple[str, WaitingState, int], _KnownSample] = {}

    def sample(
        self, backlog: Backlog, queue: str, state: WaitingState, size: int, total: int
    ) -> Sequence[PeekedMessage]:
        """Return `Backlog.sample`, which is reused like a count."""
        key: tuple[str, WaitingState, int] = (queue, state, size)
        started_at = time.monotonic()
        known = {each: found for each, found in self._samples.items() if started_at < found.until}
        if key not in known or known[key].started_at <= self._depths.forgotten_at:
            views = sample_within_bytes(backlog, queue, state, size, total)
            known[key] = _KnownSample(started_at, reuse_until(started_at), views)
            self._samples = known
        return known[key].views


class Rates(NamedTuple):
    """Tasks per second. What the readings do not show is None."""

    growth: float | None = None
    arriving: float | None = None
    leaving: float | None = None
    has_just_shrunk: bool = False
    """Whether the last reading has fewer tasks than the one before."""


class _Reading(NamedTuple):
    """A measurement of a queue at the monotonic time `at`. The next one is due at `next_at`."""

    at: float
    next_at: float
    measure: QueueMeasure


class RateMeter:
    """The recent readings of each queue. Those from before an action of this process do not count. Thread-safe."""

    def __init__(self, depths: DepthCache) -> None:
        self._depths = depths
        self._lock = threading.Lock()
        self._readings: dict[str, list[_Reading]] = {}

    def rates(self, backlog: Backlog | None, depth: Depth, *, is_forced: bool = False) -> Rates:
        """Take a reading if one is due, and return the rates of a queue."""
        with self._lock:
            now = time.monotonic()
            since = max(now - _GAP_MAX_S, self._depths.forgotten_at)
            readings = [each for each in self._readings.get(depth.queue, ()) if each.at >= since]

            needs_reading = not readings or is_forced or now >= readings[-1].next_at
            if needs_reading:
                measure = QueueMeasure(depth.ready + depth.delayed, None, None)
                if backlog is not None and measure.waiting:
                    # Given the mark of the previous measure, the broker also counts the tasks that have arrived since.
                    last_mark = readings[-1].measure.mark if readings else None
                    measure = backlog.measure(depth.queue, last_mark)
                elif depth.is_estimate:
                    return _rates(readings)
                # The last reading is kept even if it is older than the window, so that there is one to compare with.
                readings = [each for each in readings[:-1] if now - each.at < _WINDOW_S] + readings[-1:]
                readings.append(_Reading(now, max(now + _INTERVAL_MIN_S, reuse_until(now)), measure))

            self._readings[depth.queue] = readings
            return _rates(readings)


def _after_single_burst(readings: Sequence[_Reading]) -> Sequence[_Reading]:
    """Leave out the filling of a queue that was filled once and has only drained since, as in 0, 900, 880, 860.

    The average would say that it grows until the filling has left the window. Repeated bursts keep their average.
    """
    filled_at = 0
    has_shrunk = False
    for index, (before, after) in enumerate(pairwise(each.measure for each in readings), start=1):
        if after.arrived or after.waiting > before.waiting:
            if has_shrunk:
                return readings
            filled_at = index
        has_shrunk |= after.waiting < before.waiting

    draining = readings[filled_at:]
    is_draining = len(draining) >= _DRAINING_READINGS_MIN and draining[-1].measure.waiting < draining[0].measure.waiting
    return draining if is_draining else readings


def _rates(readings: Sequence[_Reading]) -> Rates:
    if len(readings) < 2:
        return Rates()
    readings = _after_single_burst(readings)

    # Each reading has the number of tasks that have arrived since the one before, or None if the broker could not count
    # them. They are taken from the newest reading backwards, up to the first None.
    arrivals = [*takewhile(lambda count: count is not None, (each.measure.arrived for each in readings[:0:-1]))]
    first = readings[-len(arrivals) - 1] if arrivals else readings[0]
    last = readings[-1]

    span_s = last.at - first.at
    grown = last.measure.waiting - first.measure.waiting
    arrived = sum(filter(None, arrivals))
    has_shrunk = last.measure.waiting < readings[-2].measure.waiting

    # Tasks that were moved here or returned by a worker make a queue grow without counting as arrivals. If the arrivals
    # explain too little of the growth, they cannot be relied on, and only the growth is reported.
    if not arrivals or arrived < grown * (1 - _UNEXPLAINED_MAX):
        return Rates(grown / span_s, None, None, has_shrunk)
    return Rates(grown / span_s, max(arrived, grown) / span_s, max(arrived - grown, 0) / span_s, has_shrunk)
