"""The count of a node's errors for its record in the list of workers. A success costs nothing here."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Mapping

from celeriac._core.engine.state import InFlightJob
from celeriac._core.model.message import Requeue
from celeriac._core.model.states import FAILURE, REJECTED, RETRY, SKIPPED
from celeriac._core.monitoring.recent_runs import RecentRuns, RunCounts
from celeriac._core.wire.ipc import DoneFrame


def is_at_fault(job: InFlightJob) -> bool:
    """Return whether a run that did not return has failed, rather than been revoked or stopped by a shutdown."""
    return not job.interrupted or (job.final is not None and job.final.state == FAILURE)


class RunCounter:
    """The latest runs of a node. `totals` is its number of finished jobs by task, which the event loop keeps current."""

    def __init__(self, totals: Mapping[str, int]) -> None:
        self._totals = totals
        self._adjustments = Counter[str]()
        """The killed runs, which `totals` lacks, minus its jobs that do not count as runs."""
        self._runs_at_last_reading = Counter[str]()
        self._errors = Counter[str]()
        self._retries = Counter[str]()
        self._first_error_at: dict[str, float] = {}
        self._retry_due_at: dict[str, float] = {}
        self._runs_at_last_retry = Counter[str]()
        self._runs_before_error: dict[str, int] = {}
        self._recent = RecentRuns()
        self._lock = threading.Lock()

    def add_unsuccessful(self, job: InFlightJob, done: DoneFrame | None) -> None:
        """Count a job that has not succeeded. `done` is None if it has ended with its process."""
        task = job.head.task
        if task not in self._totals:
            return

        state = FAILURE if done is None else done.state
        is_expected = done is not None and done.summary is not None and done.summary.is_expected
        is_postponed = done is not None and type(done.verdict) is Requeue and not done.verdict.interruption

        with self._lock:
            if done is None:
                self._adjustments[task] += 1
            is_no_run = job.is_failure_path or state == SKIPPED or is_postponed
            if is_no_run or not is_at_fault(job):
                self._adjustments[task] -= 1
            elif state in {FAILURE, RETRY, REJECTED} and not is_expected:
                runs = self._totals[task] + self._adjustments[task]
                self._runs_before_error.setdefault(task, runs - 1 - self._runs_at_last_reading[task])
                self._errors[task] += 1
                self._first_error_at.setdefault(task, time.time())

                if done is not None and state != FAILURE:
                    self._retries[task] += 1
                    self._runs_at_last_retry[task] = runs
                    due_at = [message.eta_at or 0.0 for message in done.follow_ups]
                    self._retry_due_at[task] = max(self._retry_due_at.get(task, 0.0), time.time(), *due_at)

    def latest(self) -> dict[str, list[RunCounts]]:
        """Return the periods of the latest runs by task. Any thread may call this, and one must every few seconds."""
        now = time.time()
        new_counts: dict[str, RunCounts] = {}
        with self._lock:
            for task, total in list(self._totals.items()):
                runs = total + self._adjustments[task] - self._runs_at_last_reading[task]
                if runs > 0 or task in self._errors:
                    self._runs_at_last_reading[task] += runs
                    has_completed = self._runs_at_last_reading[task] > self._runs_at_last_retry[task]
                    new_counts[task] = RunCounts(
                        runs=runs,
                        errors=self._errors.pop(task, 0),
                        retries=self._retries.pop(task, 0),
                        first_error_at=self._first_error_at.pop(task, 0.0),
                        last_run_at=now,
                        runs_before_error=self._runs_before_error.pop(task, runs),
                        retry_due_at=self._retry_due_at.pop(task, 0.0),
                        completed_at=now if has_completed else 0.0,
                    )

            return self._recent.advance(new_counts, now)
