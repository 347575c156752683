"""What is wrong now: `app.operations.health`."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from functools import cache
from statistics import median
from typing import Literal, NamedTuple, cast

from msgspec import Struct

from celeriac.beat import EntryInfo, Schedules
from celeriac.beat.store import BeatApp
from celeriac.control.worker_registry import LOST_S
from celeriac.model.errors import ImproperlyConfigured, OperationalError
from celeriac.model.ports.failures import FailureStore
from celeriac.model.states import FAILURE
from celeriac.operations.connections import Connections
from celeriac.operations.lateness import Lateness, LongRun
from celeriac.operations.queues import QueueOperations
from celeriac.operations.workers import ActiveTask, WorkerOperations
from celeriac.result.diagnosis import REPLY_TIMEOUT_S, unconsumed

_RECENT_S = 300
_BASELINE_S = 3600
_BASELINE_PARTS = 3
"""The usual rate is the median of this many parts, so that the beginning of an incident does not count as usual."""
_FAILURES_MIN = 10
_RISE_FACTOR = 3
_SAMPLE_MAX = 100
_NAMED_MAX = 5
_LISTENS_MAX_S = 600
"""How long a broker may go on counting a dead worker among those that should answer."""


WarningKind = Literal[
    "no_consumer",
    "late_queue",
    "parked_tasks",
    "long_run",
    "lost_worker",
    "no_scheduler",
    "overdue_schedule",
    "failures_rising",
    "not_checked",
]


class HealthWarning(Struct, frozen=True):
    """Something that needs an operator."""

    kind: WarningKind
    text: str
    names: Sequence[str] = ()
    """The schedules, workers, queues or tasks that it is about. For ``not_checked``, the subject of the check."""


class HealthOperations:
    """Checks of queues, runs, workers, schedulers and failures. A check that the servers do not support is left out."""

    def __init__(self, connections: Connections, queues: QueueOperations, workers: WorkerOperations) -> None:
        self._connections = connections
        self._queues = queues
        self._workers = workers
        self._lateness = Lateness(connections, queues)

    def warnings(self, *, timeout_s: float | None = None) -> Sequence[HealthWarning]:
        """Return what is wrong now, at most one warning of each kind. A check that fails is reported as ``not_checked``.

        Args:
            timeout_s: The longest wait for the workers' answers. One second by default.

        Raises:
            OperationalError: The broker cannot be reached.
        """
        found: list[HealthWarning] = []
        running = cache(lambda: self._running(timeout_s))
        checks: tuple[tuple[str, Callable[[], Sequence[HealthWarning]]], ...] = (
            ("queues", lambda: self._of_queues(timeout_s, running)),
            ("runs", lambda: self._of_runs(running())),
            ("workers", lambda: self._of_workers(timeout_s)),
            ("schedules", self.of_schedules),
            ("failures", self._of_failures),
        )
        for subject, check in checks:
            try:
                with suppress(ImproperlyConfigured, NotImplementedError):
                    found += check()
            except Exception as exc:  # the schedules import the app's task modules, which may raise anything
                if subject == "queues" and isinstance(exc, OperationalError):
                    raise
                found.append(HealthWarning("not_checked", f"The {subject} could not be checked: {exc}", [subject]))
        return found

    def of_schedules(self, entries: Sequence[EntryInfo] | None = None) -> Sequence[HealthWarning]:
        """Return the warnings about schedules. `entries` is the result of `app.schedules.list`, if it is at hand."""
        schedules = Schedules(cast("BeatApp", self._connections.app))
        has_scheduler = schedules.has_scheduler()
        if has_scheduler is None:
            return []
        # The built-in entries alone do not call for a scheduler.
        own = [e for e in (schedules.list() if entries is None else entries) if not str(e.name).startswith("celery.")]
        active = [str(each.name) for each in own if each.next_run_at or each.overdue_since]
        overdue = {str(each.name): each.overdue_since.timestamp() for each in own if each.overdue_since}
        found = []
        if active and not has_scheduler:
            text = (
                "No scheduler is running, so no schedule is sent. Start `celeriac -A APP beat`, or a worker with `-B`."
            )
            found.append(HealthWarning("no_scheduler", text, active))
        if overdue:
            listed = _listed([f"{name} (due at {_time(at)})" for name, at in overdue.items()])
            found.append(HealthWarning("overdue_schedule", f"Schedules are overdue: {listed}.", list(overdue)))
        return found

    def _of_workers(self, timeout_s: float | None) -> Sequence[HealthWarning]:
        lost = self._workers.lost(timeout_s=timeout_s)
        listed = _listed([f"{each.name} (last seen at {_time(each.seen_at)})" for each in lost])
        text = f"Workers were lost without shutting down: {listed}."
        return [HealthWarning("lost_worker", text, [each.name for each in lost])] if lost else []

    def _of_queues(
        self, timeout_s: float | None, running: Callable[[], Sequence[ActiveTask]]
    ) -> Sequence[HealthWarning]:
        depths = self._queues.list(periodic=True)
        ready = {depth.queue: depth.ready for depth in depths if depth.ready}
        parked = {depth.queue: depth.parked for depth in depths if depth.parked}
        return [*self._of_consumers(ready, timeout_s), *self._of_late_queues(running), *_of_parked(parked)]

    def _of_consumers(self, ready: Mapping[str, int], timeout_s: float | None) -> Sequence[HealthWarning]:
        # A worker that has just shut down counts too, because in a deploy its successor is starting.
        now = time.time()
        records = self._workers.records()
        served = {queue for each in records if each.seen_at > now - LOST_S for queue in each.queues}
        app = self._connections.app
        listening = [each.name for each in records if not each.has_stopped and each.seen_at > now - _LISTENS_MAX_S]
        names = unconsumed(
            app,
            self._connections.broker(),
            [queue for queue in ready if queue not in served],
            REPLY_TIMEOUT_S if timeout_s is None else timeout_s,
            known=listening if app.conf["worker_enable_remote_control"] else (),
        )
        if not names:
            return []
        listed = _listed([f"{name} ({ready[name]:,} ready)" for name in names])
        return [HealthWarning("no_consumer", f"Tasks wait in queues that no worker consumes: {listed}.", names)]

    def _running(self, timeout_s: float | None) -> Sequence[ActiveTask]:
        try:
            return self._workers.running(timeout_s=timeout_s)
        except (ImproperlyConfigured, NotImplementedError):  # there is no remote control
            return []

    def _of_late_queues(self, running: Callable[[], Sequence[ActiveTask]]) -> Sequence[HealthWarning]:
        late = self._lateness.late_queues(running)
        if not late:
            return []
        listed = _listed([f"{one.name} (for {_duration(one.age_s)}, limit {_duration(one.limit_s)})" for one in late])
        return [HealthWarning("late_queue", f"Tasks wait too long in queues: {listed}.", [one.name for one in late])]

    def _of_runs(self, running: Sequence[ActiveTask]) -> Sequence[HealthWarning]:
        runs = self._lateness.long_runs(running)
        if not runs:
            return []
        names = list(dict.fromkeys(run.task.name for run in runs))
        return [HealthWarning("long_run", f"Tasks run too long: {_listed(list(map(_long_run, runs)))}.", names)]

    def _of_failures(self) -> Sequence[HealthWarning]:
        store = self._connections.broker().failures
        if store is not None and not store.is_in_broker and self._connections.has_history():
            store = None  # unlike the state store's index, the history includes the dead letters
        now = time.time()
        if store is not None and self._connections.app.conf["task_keep_failures"] is not False:
            recent, rate = _kept(store, now, _RECENT_S)
            part_s = _BASELINE_S / _BASELINE_PARTS
            usual_rate = 0.0
            if recent.total() >= _FAILURES_MIN:
                ends_at = [now - _RECENT_S - index * part_s for index in range(_BASELINE_PARTS)]
                usual_rate = median(_kept(store, at, part_s).per_s for at in ends_at)
            amount = f"{'at least ' if recent.total() >= _SAMPLE_MAX else ''}{recent.total():,}"
        else:
            recent = Counter[str]()
            earlier = 0
            for at, part in self._connections.history().activity(60, int(now - _RECENT_S - _BASELINE_S)).items():
                failed = +Counter({name: runs.get(FAILURE, 0) for name, runs in part.runs.items()})
                if at >= now - _RECENT_S:
                    recent += failed
                else:
                    earlier += failed.total()
            rate = recent.total() / _RECENT_S
            usual_rate = earlier / _BASELINE_S
            amount = f"{recent.total():,}"
        if recent.total() < _FAILURES_MIN or rate < _RISE_FACTOR * usual_rate:
            return []
        names = [name for name, _ in recent.most_common()]
        text = f"Failures are rising: {amount} in the last 5 minutes, mostly of the task {names[0]}."
        return [HealthWarning("failures_rising", text, names)]


def _of_parked(parked: Mapping[str, int]) -> Sequence[HealthWarning]:
    listed = _listed([f"{name} ({count:,} parked)" for name, count in parked.items()])
    text = (
        f"Tasks are parked, because workers do not know their names or arguments, in queues: {listed}. "
        "`celeriac -A APP queues dead` shows the reasons."
    )
    return [HealthWarning("parked_tasks", text, list(parked))] if parked else []


class _Failures(NamedTuple):
    by_task: Counter[str]
    per_s: float


def _kept(store: FailureStore, until_at: float, span_s: float) -> _Failures:
    """Return the tasks of the newest failures in a period, and their number per second."""
    letters = store.page(limit=_SAMPLE_MAX, since_at=until_at - span_s, until_at=until_at).letters
    if len(letters) >= _SAMPLE_MAX:  # a full sample covers only the end of the period
        span_s = max(until_at - letters[-1].buried_at, 1.0)
    return _Failures(Counter(letter.message.task for letter in letters), len(letters) / span_s)


def _listed(items: Sequence[str]) -> str:
    return ", ".join(items[:_NAMED_MAX]) + (f" and {len(items) - _NAMED_MAX:,} more" if items[_NAMED_MAX:] else "")


def _long_run(run: LongRun) -> str:
    expected = f"limit {_duration(run.limit_s)}" if run.usual_s is None else f"usually up to {_duration(run.usual_s)}"
    return f"{run.task.name}[{run.task.id}] on {run.task.worker} (for {_duration(run.running_s)}, {expected})"


def _duration(seconds: float) -> str:
    if seconds < 10:
        return f"{float(f'{seconds:.2g}'):g} s"
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"


def _time(at: float) -> str:
    return datetime.fromtimestamp(at, timezone.utc).isoformat(timespec="seconds")
