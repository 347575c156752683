"""Summaries of runs that have a bounded size and can be added together (docs/design/operating.md).

A task with `stats_by` has a summary for each value of that argument, such as each tenant. There may be any number of
values, so a table keeps only the notable ones. Most of these are chosen by their *excess*: the time by which their runs
have exceeded twice the median run time of the task.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from heapq import nlargest
from math import ceil, floor, log2
from typing import TypeVar

from msgspec import Struct, field

Histogram = dict[int, int]
"""The number of durations by the index of their bin.

The bins grow by a constant factor, so a percentile is within 6%.
"""

_Key = TypeVar("_Key")

_BINS_PER_DOUBLING = 6
_SHORTEST_S = 1e-6
_SLOW_FACTOR = 2
"""The time that a value's runs take beyond this multiple of the median is its excess."""
_SLOW_VALUES_MAX = 32


class Summary(Struct, array_like=True):
    """Any number of runs. New fields go last and have a default, because it is stored as an array."""

    runs: int = 0
    failures: int = 0
    run_total_s: float = 0.0
    run_max_s: float = 0.0
    run_times: Histogram = {}
    """How long the runs have taken. `waits` has the times from when they could run to their starts."""
    waits: Histogram = {}
    cpu_runs: int = 0
    """The number of runs that `cpu_s` covers."""
    cpu_s: float = 0.0
    memory_runs: int = 0
    """The number of runs that `growth_bytes` covers."""
    growth_bytes: int = 0
    """The sum of the changes of resident memory. Memory that is given back counts as negative."""
    warmup_bytes: int = 0
    """The part of `growth_bytes` from the task's first run in each process."""
    grown_runs: int = 0
    """The number of later runs after which the process was larger."""
    split_by: str = ""
    """The parameters by whose values the task's runs are also summarized."""
    retries: int = 0
    discarded: dict[str, int] = {}
    """The calls that have ended without a run, by reason."""
    loop_blocked_s: float = 0.0
    peak_bytes: int | None = None
    """The highest peak of memory of any run, or None if none was measured."""

    def add(self, other: Summary) -> None:
        """Add the runs of another summary, which is not changed."""
        self.runs += other.runs
        self.failures += other.failures
        self.retries += other.retries
        self.run_total_s += other.run_total_s
        self.run_max_s = max(self.run_max_s, other.run_max_s)

        _add_counts(self.discarded, other.discarded)
        _add_counts(self.run_times, other.run_times)
        _add_counts(self.waits, other.waits)

        self.cpu_runs += other.cpu_runs
        self.cpu_s += other.cpu_s
        self.loop_blocked_s += other.loop_blocked_s

        self.memory_runs += other.memory_runs
        self.growth_bytes += other.growth_bytes
        self.warmup_bytes += other.warmup_bytes
        self.grown_runs += other.grown_runs
        if other.peak_bytes is not None:
            self.add_peak(other.peak_bytes)

        self.split_by = other.split_by or self.split_by

    def add_peak(self, peak_bytes: int) -> None:
        """Note the peak of memory of a run."""
        self.peak_bytes = max(self.peak_bytes or 0, peak_bytes)

    def add_run_times(self, durations_s: list[float]) -> None:
        """Count one run for each duration."""
        self.runs += len(durations_s)
        self.run_total_s += sum(durations_s)
        self.run_max_s = max(self.run_max_s, max(durations_s, default=0.0))
        add_durations(self.run_times, durations_s)

    def run_percentile_s(self, share: float) -> float | None:
        """Return the time within which this share of the runs ended, or None if there are none."""
        estimate_s = percentile_s(self.run_times, share)
        return None if estimate_s is None else min(estimate_s, self.run_max_s)


_ALSO_KEPT: tuple[tuple[int, Callable[[Summary], float]], ...] = (
    (16, lambda summary: summary.run_total_s),
    (8, lambda summary: summary.run_total_s / max(1, summary.runs)),
    (4, lambda summary: summary.growth_bytes),
    (4, lambda summary: summary.failures),
)
"""How many values are kept beside those with most excess, and by which measure."""
VALUES_MAX = _SLOW_VALUES_MAX + sum(count for count, _ in _ALSO_KEPT)


class SummaryTable(Struct, array_like=True):
    """Summaries by name: those of all tasks, or those of one task by the values of its `stats_by`."""

    rows: dict[str, Summary] = {}
    rest: Summary = field(default_factory=Summary)
    """The runs whose value is not in `rows`."""
    excess_s: dict[str, float] = {}
    """For the slowest values, a lower bound of their excess."""

    def add(self, other: SummaryTable) -> None:
        """Add the runs of another table, which is not changed."""
        for name, summary in other.rows.items():
            if name not in self.rows:
                self.rows[name] = Summary()
            self.rows[name].add(summary)
        self.rest.add(other.rest)
        for name, excess_s in other.excess_s.items():
            self.excess_s[name] = self.excess_s.get(name, 0.0) + excess_s

    def note_excess(self, median_s: float) -> None:
        """Compute the excess of the values of new runs, given the median run time of their task."""
        for value, summary in self.rows.items():
            excess_s = summary.run_total_s - _SLOW_FACTOR * median_s * summary.runs
            if excess_s > 0:
                self.excess_s[value] = excess_s

    def limit_values(self) -> None:
        """Move all but `VALUES_MAX` values to `rest`.

        A value that causes more than 1/33 of the excess stays, however many others there are. This is the algorithm of
        Misra and Gries: if more than `_SLOW_VALUES_MAX` values have an excess, the largest excess that does not fit is
        subtracted from all of them. A value with a single slow run is therefore dropped in time.
        """
        if len(self.excess_s) > _SLOW_VALUES_MAX:
            rejected_s = nlargest(_SLOW_VALUES_MAX + 1, self.excess_s.values())[-1]
            self.excess_s = {value: each - rejected_s for value, each in self.excess_s.items() if each > rejected_s}
        if len(self.rows) <= VALUES_MAX:
            return
        kept = set(self.excess_s)
        for count, measure in _ALSO_KEPT:
            amounts = [(measure(summary), value) for value, summary in self.rows.items()]
            kept.update(value for amount, value in nlargest(count, amounts) if amount > 0)
        for value in self.rows.keys() - kept:
            self.rest.add(self.rows.pop(value))


def total_of(summaries: Iterable[Summary]) -> Summary:
    """Return a new summary of all these runs."""
    total = Summary()
    for summary in summaries:
        total.add(summary)
    return total


def add_durations(histogram: Histogram, durations_s: list[float], weight: int = 1) -> None:
    """Count each duration `weight` times. The cost grows with the number of bins, hardly with that of durations."""
    ordered = sorted(durations_s)
    start = 0
    while start < len(ordered):
        index = floor(log2(max(ordered[start], _SHORTEST_S) / _SHORTEST_S) * _BINS_PER_DOUBLING)
        end = bisect_right(ordered, _duration_s(index + 1), start + 1)
        histogram[index] = histogram.get(index, 0) + (end - start) * weight
        start = end


def percentile_s(histogram: Histogram, share: float) -> float | None:
    """Return the duration that this share of the durations does not exceed, or None if there are none."""
    left = ceil(sum(histogram.values()) * share)
    for index in sorted(histogram):
        left -= histogram[index]
        if left <= 0:
            return _duration_s(index + 0.5)
    return None


def _duration_s(index: float) -> float:
    return _SHORTEST_S * float(2 ** (index / _BINS_PER_DOUBLING))


def _add_counts(counts: dict[_Key, int], other: dict[_Key, int]) -> None:
    for key, count in other.items():
        counts[key] = counts.get(key, 0) + count
