"""The counts of queues and their rates of change, at a cost that long queues do not raise for each reader."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.model.message import Depth, PeekedMessage, WaitingState
from celeriac.model.ports import Backlog, BrokerAdmin
from celeriac.model.ports.backlog import QueueMeasure

LONG_FROM = 20_000
"""The number of waiting tasks from which a queue's counts are reused. Databases have to visit each row that they count."""
_REUSE_FACTOR = 100
_REUSE_MAX_S = 10.0
"""A count is reused for that many times as long as it took, and at most this long."""
_INTERVAL_MIN_S = 0.5
_WINDOW_S = 30.0
"""Rates are averages over about this time."""
_GAP_MAX_S = 120.0
"""Older samples say nothing about the present."""
_UNEXPLAINED_MAX = 0.1
"""The share of a queue's growth that may be missing from its arrivals, as when transactions commit out of order."""


def _reuse_until(started_at: float) -> float:
    now = time.monotonic()
    return now + min((now - started_at) * _REUSE_FACTOR, _REUSE_MAX_S)


class _KnownDepths(NamedTuple):
    until: float
    """The monotonic time until which they may be used."""
    listed: Sequence[str]
    """The names of all queues, if they were listed."""
    long: dict[str, Depth]


class _KnownSample(NamedTuple):
    until: float
    views: Sequence[PeekedMessage]


class DepthCache:
    """`BrokerAdmin.depth`, except that the counts of a long queue may be a few seconds old. Thread-safe."""

    def __init__(self, admin: Callable[[], BrokerAdmin]) -> None:
        self._admin = admin
        self._known = _KnownDepths(0.0, (), {})
        self._samples: dict[tuple[str, WaitingState, int], _KnownSample] = {}
        self.forgotten_at = 0.0
        """The monotonic time at which this process last changed a queue."""

    def get(self, names: Sequence[str] = ()) -> Sequence[Depth]:
        """Count these queues, or all. Counts that are reused have `is_estimate`."""
        known = self._known
        started_at = time.monotonic()
        wanted = names or known.listed
        if started_at < known.until and wanted:
            short = [name for name in wanted if name not in known.long]
            found = {**known.long, **{depth.queue: depth for depth in (self._admin().depth(short) if short else ())}}
            return [found[name] for name in sorted(set(wanted)) if name in found]
        depths = self._admin().depth(names)
        long = {one.queue: replace(one, is_estimate=True) for one in depths if one.ready + one.delayed >= LONG_FROM}
        if long:
            listed = () if names else [depth.queue for depth in depths]
            self._known = _KnownDepths(_reuse_until(started_at), listed, long)
        return depths

    def sample(
        self, backlog: Backlog, queue: str, state: WaitingState, size: int, total: int
    ) -> Sequence[PeekedMessage]:
        """Return `Backlog.sample`, which is reused like a count."""
        key: tuple[str, WaitingState, int] = (queue, state, size)
        started_at = time.monotonic()
        known = {each: found for each, found in self._samples.items() if started_at < found.until}
        if key not in known:
            views = backlog.sample(queue, state, size, total)
            known[key] = _KnownSample(_reuse_until(started_at), views)
            self._samples = known
        return known[key].views

    def forget(self) -> None:
        """Make the next calls read every queue again."""
        self._known = _KnownDepths(0.0, (), {})
        self._samples = {}
        self.forgotten_at = time.monotonic()


class Rates(NamedTuple):
    """Tasks per second. What the samples do not show is None."""

    growth: float | None = None
    arriving: float | None = None
    leaving: float | None = None
    has_just_shrunk: bool = False
    """Whether the last sample has fewer tasks than the one before."""


class _Sample(NamedTuple):
    at: float
    next_at: float
    measure: QueueMeasure


class RateMeter:
    """The recent samples of each queue. Those from before an action of this process do not count. Thread-safe."""

    def __init__(self, depths: DepthCache) -> None:
        self._depths = depths
        self._lock = threading.Lock()
        self._samples: dict[str, list[_Sample]] = {}

    def sample(self, backlog: Backlog | None, depth: Depth, *, is_forced: bool = False) -> Rates:
        """Take a sample if one is due, and return the rates of a queue."""
        with self._lock:
            now = time.monotonic()
            since = max(now - _GAP_MAX_S, self._depths.forgotten_at)
            samples = [each for each in self._samples.get(depth.queue, ()) if each.at >= since]
            if not samples or is_forced or now >= samples[-1].next_at:
                measure = QueueMeasure(depth.ready + depth.delayed, None, None)
                if backlog is not None and measure.waiting:
                    measure = backlog.measure(depth.queue, samples[-1].measure.mark if samples else None)
                elif depth.is_estimate:
                    return _rates(samples)
                samples = [each for each in samples[:-1] if now - each.at < _WINDOW_S] + samples[-1:]
                samples.append(_Sample(now, max(now + _INTERVAL_MIN_S, _reuse_until(now)), measure))
            self._samples[depth.queue] = samples
            return _rates(samples)


def _rates(samples: Sequence[_Sample]) -> Rates:
    if len(samples) < 2:
        return Rates()
    arrivals = [*takewhile(lambda count: count is not None, (each.measure.arrived for each in samples[:0:-1]))]
    first = samples[-len(arrivals) - 1 if arrivals else 0]
    last = samples[-1]
    span_s = last.at - first.at
    grown = last.measure.waiting - first.measure.waiting
    arrived = sum(filter(None, arrivals))
    has_shrunk = last.measure.waiting < samples[-2].measure.waiting
    # Tasks that were moved here or returned by a worker make a queue grow without being new.
    if not arrivals or arrived < grown * (1 - _UNEXPLAINED_MAX):
        return Rates(grown / span_s, None, None, has_shrunk)
    return Rates(grown / span_s, max(arrived, grown) / span_s, max(arrived - grown, 0) / span_s, has_shrunk)
