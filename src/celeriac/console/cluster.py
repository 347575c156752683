"""What the endpoints are given: the app, its operations, and short-lived caches of what every page asks for."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Generic, TypeVar, get_args

from celeriac._core.model.errors import CeleriacError
from celeriac.app.base import Celeriac
from celeriac.operations import Operations, Outlier
from celeriac.operations.monitoring.activity import Period
from celeriac.operations.monitoring.stats import RunStats, SortOrder

T = TypeVar("T")

SAMPLE_S = 2.0
"""The interval at which the depth of the queues is recorded for the chart."""
_IDLE_SAMPLE_S = 4.5
"""The same while no task is ready. Each point of the chart, which covers 5 seconds, still gets a sample."""
_DISCOVER_S = 30.0
"""The interval at which to look for new queues while no task is ready and no page is open."""
CACHE_S = 1.0
_STATS_CACHE_S = 5.0
"""How long the statistics of tasks are cached. Workers write them only at this interval."""


class _Cached(Generic[T]):
    """A value that is computed at most once in `valid_s` seconds, however many pages are open."""

    def __init__(self, compute: Callable[[], T], valid_s: float = CACHE_S) -> None:
        self._valid_s = valid_s
        self._compute = compute
        self._lock = threading.Lock()
        self._known: tuple[float, T] | None = None
        """The monotonic time until which the value is valid, and the value."""

    def get(self) -> T:
        """Return the value, computing it if it is too old."""
        with self._lock:
            known = self._known
            if known is not None:
                valid_until, value = known
                if time.monotonic() < valid_until:
                    return value
            value = self._compute()
            self._known = (time.monotonic() + self._valid_s, value)
            return value

    def forget(self) -> None:
        """Make the next `get` compute the value."""
        self._known = None  # without the lock, which is held while workers are asked


class Cluster:
    """The servers and workers of one app, as the console sees them. Thread-safe."""

    def __init__(self, app: Celeriac) -> None:
        self.app = app
        self.depths = _Cached(lambda: self.operations.queues.list(configured=True))
        self.periodic_depths = _Cached(lambda: self.operations.queues.list(configured=True, periodic=True))
        """The depths for samples and metrics. Unlike in `depths`, a long queue's count may be two minutes old."""
        self.workers = _Cached(lambda: self.operations.workers.list())  # noqa: PLW0108 - looked up on each call
        self.running = _Cached(lambda: self.operations.workers.running(progress=True))
        self.warnings = _Cached(lambda: self.operations.health.warnings())  # noqa: PLW0108

        self.task_stats = {
            (period, sort): _Cached(partial(self._list_stats, period, sort), _STATS_CACHE_S)
            for period, sort in product(get_args(Period), get_args(SortOrder))
        }
        self.outliers = {
            period: _Cached(partial(self._find_outliers, period), _STATS_CACHE_S) for period in get_args(Period)
        }

        self._sampling = threading.Lock()
        self._sample_at = 0.0
        """The monotonic time before which no further sample is taken."""
        self._discover_at = 0.0
        """The monotonic time at which an idle cluster is next searched for new queues."""
        self._empty_queues: list[str] = []
        """The names of all queues if none had a ready or blocked task at the last sample. Otherwise an empty list."""

    @property
    def operations(self) -> Operations:
        """The app's operations. They never unpickle stored data, even if the app accepts pickle."""
        return self.app._celeriac.operations.without_pickle

    def _list_stats(self, period: Period, sort: SortOrder) -> Sequence[RunStats]:
        return self.operations.stats.list(period, sort=sort)

    def _find_outliers(self, period: Period) -> Sequence[Outlier]:
        return self.operations.stats.outliers(period)

    def forget(self) -> None:
        """Empty the caches, so that the next request sees the effect of an action."""
        for cached in (self.depths, self.periodic_depths, self.workers, self.warnings):
            cached.forget()

    def sample_depths(self, *, is_watched: bool = True) -> float:
        """Record the depth of the queues for the chart, if due and possible. Return the seconds until the next call.

        A sample usually lists all queues. While every queue is empty and no page is open, it counts only the queues of
        the previous sample, and looks for new ones every `_DISCOVER_S`. `is_watched` is true for a page's request.
        """
        with self._sampling, suppress(CeleriacError, NotImplementedError):  # the pages report these errors
            now = time.monotonic()
            if now < self._sample_at:
                return SAMPLE_S
            self._sample_at = now + SAMPLE_S / 2

            if is_watched or not self._empty_queues or now >= self._discover_at:
                self._discover_at = now + _DISCOVER_S
                depths = self.periodic_depths.get()
            else:
                depths = self.operations.queues.list(self._empty_queues, periodic=True)

            is_idle = not any(each.ready + each.blocked for each in depths)
            self._empty_queues = [each.queue for each in depths] if is_idle else []
            self.operations.activity.record(depths)
        return _IDLE_SAMPLE_S if self._empty_queues else SAMPLE_S
