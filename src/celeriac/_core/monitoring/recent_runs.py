"""The latest runs of each task on each worker, and what is wrong if too many of them raise.

Every few seconds, a worker counts the runs of each task since the last time. These counts are one *period*. The worker
keeps its latest periods in its record in the state store, where the health checks look for two problems:

- A *storm*: nearly all runs of a task raise, and many of them are retried.
- A *failing* worker: many of its runs of a task raise. It is taken to be at fault if other workers complete the task.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

RECENT_S = 900.0
"""Longer than the default of ``retry_backoff_max``, so that a storm does not end between two rounds of retries."""
_ENOUGH_RUNS = 100
"""Runs before the last so many are forgotten, so that a busy task's errors show, and end, within seconds."""
_STORM_RETRIES_MIN = 20
_STORM_SHARE = 0.8
_QUIET_S = 15.0
"""Within this time, every worker has reported the retries that it has asked for."""
_FAILING_ERRORS_MIN = 10
_FAILING_SHARE = 0.5
_HEALTHY_SHARE = 0.1
_CHANCE_MAX = 0.001


class RunCounts(Struct, frozen=True, array_like=True):
    """Runs of one task. Times are POSIX seconds, and exact to a few seconds."""

    runs: int = 0
    errors: int = 0
    """The runs that have raised an unexpected exception or lost their process."""
    retries: int = 0
    """The errors after which the task has asked to run again."""
    first_error_at: float = 0.0
    last_run_at: float = 0.0
    runs_before_error: int = 0
    """The runs before the first error, or all if there is none."""
    retry_due_at: float = 0.0
    """When the last of the retries is due."""
    completed_at: float = 0.0
    """The end of the latest period in which a run has ended after the last retry was asked for, or 0."""

    def __add__(self, other: RunCounts) -> RunCounts:
        # `runs_before_error` is right only if `other` is the later period.
        return RunCounts(
            runs=self.runs + other.runs,
            errors=self.errors + other.errors,
            retries=self.retries + other.retries,
            first_error_at=min((each.first_error_at for each in (self, other) if each.errors), default=0.0),
            last_run_at=max(self.last_run_at, other.last_run_at),
            runs_before_error=self.runs_before_error + (0 if self.errors else other.runs_before_error),
            retry_due_at=max(self.retry_due_at, other.retry_due_at),
            completed_at=max(self.completed_at, other.completed_at),
        )

    @property
    def is_storm(self) -> bool:
        """Whether many runs are retried, and hardly any completes."""
        return self.retries >= _STORM_RETRIES_MIN and self.errors >= _STORM_SHARE * self.runs

    def has_recovered(self, now: float) -> bool:
        """Return whether a run has completed since the last retry was due, and no further retry has followed."""
        return self.retry_due_at <= min(self.completed_at, now - _QUIET_S)

    @property
    def is_failing(self) -> bool:
        """Whether so many of a worker's runs have raised that the worker may be the cause."""
        return self.errors >= _FAILING_ERRORS_MIN and self.errors >= _FAILING_SHARE * self.runs

    def is_worse_than(self, others: RunCounts) -> bool:
        """Return whether the other workers have meanwhile completed too many runs for that to be luck."""
        if others.errors > _HEALTHY_SHARE * others.runs:
            return False
        # If the workers were alike, a run would complete with the chance that this worker's runs suggest (Laplace's
        # rule of succession). The power is then the chance of as many completions in a row as the others have had.
        completion_chance = (max(0, self.runs - self.errors) + 1) / (self.runs + 2)
        return completion_chance ** (others.runs - others.errors) < _CHANCE_MAX


def runs_since(periods: Sequence[RunCounts], at: float) -> RunCounts:
    """Return the total of a worker's periods that reach to a POSIX time or beyond.

    The first of these periods may have begun before that time. If the worker has errors too, the runs of that period
    before its first error are left out, because they may be from before the problem began.
    """
    later = [each for each in periods if each.last_run_at >= at]
    if any(each.errors for each in later):
        later[0] = replace(later[0], runs=later[0].runs - later[0].runs_before_error)
    return sum(later, RunCounts())


def _condensed(periods: Sequence[RunCounts]) -> list[RunCounts]:
    """Merge periods into at most eight, to keep a worker's record small. The older ones cover more runs."""
    merged: dict[int, RunCounts] = {}
    later_runs = sum(each.runs for each in periods)
    for each in periods:
        later_runs -= each.runs
        # Periods are merged if the numbers of runs after them have the same number of binary digits.
        rank = later_runs.bit_length()
        merged[rank] = merged.get(rank, RunCounts()) + each
    return list(merged.values())


class RecentRuns:
    """The latest runs of one worker. Not thread-safe."""

    def __init__(self) -> None:
        self._periods: dict[str, deque[RunCounts]] = {}

    def advance(self, new: Mapping[str, RunCounts], now: float) -> dict[str, list[RunCounts]]:
        """Add the runs since the last call, and return the periods of the latest runs by task, oldest first."""
        for task, counts in new.items():
            periods = self._periods.setdefault(task, deque())
            if counts.retries:
                before = sum(periods, RunCounts())
                if before.is_storm and before.has_recovered(now):
                    periods.clear()  # or this retry would bring the storm back
            periods.append(counts)
        for periods in self._periods.values():
            runs = sum(each.runs for each in periods)
            while periods and (periods[0].last_run_at < now - RECENT_S or runs - periods[0].runs >= _ENOUGH_RUNS):
                runs -= periods.popleft().runs
        return {task: _condensed(periods) for task, periods in self._periods.items() if periods}
