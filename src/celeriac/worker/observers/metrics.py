"""A worker's Prometheus metrics. This module is imported only by a worker that has an HTTP port."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from celeriac._core.engine.effects import FinalState
from celeriac._core.engine.state import EngineState, InFlightJob
from celeriac._core.model.message import Delivery, Head
from celeriac._core.model.runs.run import DiscardReason
from celeriac._core.model.states import FAILURE, RETRY, SUCCESS
from celeriac._core.monitoring.counts import QueueCounts, ReadyAge
from celeriac._core.monitoring.metrics import CONTENT_TYPE, queue_families, render, task_families
from celeriac._core.monitoring.oldest_calls import TaskAge
from celeriac._core.monitoring.queue_age import wait_of
from celeriac._core.system.readings import resident_bytes_of
from celeriac._core.wire.ipc import DoneFrame
from celeriac.worker.control.snapshot import pool_use
from celeriac.worker.observers.base import UNREGISTERED, NodeObserver
from celeriac.worker.observers.run_times import charged_s, wait_ended_at

_BUCKETS_S = (0.005, 0.025, 0.1, 0.25, 1, 2.5, 10, 30, 60, 300, 900, 3600)


class WorkerMetrics(NodeObserver):
    """The metrics of one node.

    Args:
        tasks: The registered task names. Other names share one label, so that messages cannot add series.
    """

    needs_summary = False
    content_type = CONTENT_TYPE

    def __init__(self, tasks: Collection[str]) -> None:
        self._tasks = tasks
        registry = CollectorRegistry()
        self._registry = registry

        self._outcomes = Counter("celeriac_tasks", "Task runs by outcome.", ("task", "state"), registry=registry)
        self._discarded = Counter(
            "celeriac_tasks_discarded", "Calls that ended without running.", ("task", "reason"), registry=registry
        )
        # Prometheus sees no increase in a series that first appears with a value above 0.
        for task in (*tasks, UNREGISTERED):
            self._discarded.labels(task, "expired")
            for state in (SUCCESS, FAILURE, RETRY):
                self._outcomes.labels(task, state)

        self._run_s, self._wait_s = (
            Histogram(name, text, ("task", "queue"), buckets=_BUCKETS_S, registry=registry)
            for name, text in (
                ("celeriac_task_run_seconds", "Time from the start of a run to its end."),
                ("celeriac_task_wait_seconds", "Time from when a task could run to its start."),
            )
        )

        self._slots = Gauge("celeriac_slots", "Tasks that a pool can run at once.", ("pool",), registry=registry)
        self._busy = Gauge("celeriac_slots_busy", "Slots of a pool that have a task.", ("pool",), registry=registry)
        self._ready = Gauge("celeriac_worker_ready", "1 if /readyz succeeds.", registry=registry)
        self._memory = Gauge(
            "celeriac_process_resident_bytes", "Resident memory of a process.", ("process",), registry=registry
        )
        self.processes: Callable[[], Mapping[int, str]] = dict
        """Returns the names of the worker's processes, by process id."""

    def shows_arguments(self) -> bool:
        """Return False, because no metric has them."""
        return False

    def on_finished(self, job: InFlightJob, done: DoneFrame) -> None:
        """Count a run and its times."""
        self._measure(job, done)
        self._count(job.head.task, done.state)

    def on_interrupted(self, job: InFlightJob, done: DoneFrame) -> None:
        """Count the times of a run. Its state is counted in `on_ended`."""
        self._measure(job, done)

    def on_ended(self, head: Head, delivery: Delivery | None, final: FinalState) -> None:
        """Count a final state that the node has decided, such as REVOKED."""
        self._count(head.task, final.state)

    def on_discarded(self, task: str, reason: DiscardReason) -> None:
        """Count a call that has ended without running."""
        self._discarded.labels(task, reason).inc()

    def _measure(self, job: InFlightJob, done: DoneFrame) -> None:
        head = job.head
        delivery = job.arrival.delivery
        self._run_s.labels(head.task, delivery.message.queue).observe(charged_s(done))
        wait_s = wait_of(delivery, head, wait_ended_at(done, time.time()))
        if wait_s is not None:
            self._wait_s.labels(head.task, delivery.message.queue).observe(wait_s)

    def _measure_memory(self) -> None:
        self._memory.clear()
        for pid, name in self.processes().items():
            if (size := resident_bytes_of(pid)) is not None:
                self._memory.labels(name).set(size)

    def _count(self, task: str, state: str) -> None:
        name = task if task in self._tasks else UNREGISTERED
        self._outcomes.labels(name, state).inc()

    def render(
        self,
        engine: EngineState | None,
        queues: Sequence[tuple[QueueCounts, ReadyAge | None]],
        task_ages: Sequence[TaskAge],
        *,
        is_ready: bool,
    ) -> bytes:
        """Return all metrics in Prometheus' text format. Calls must not overlap."""
        self._measure_memory()
        if engine is not None:
            for pool in pool_use(engine):
                self._slots.labels(pool.name).set(pool.slots)
                self._busy.labels(pool.name).set(pool.busy)
        self._ready.set(is_ready)
        return generate_latest(self._registry) + render([*queue_families(queues), *task_families(task_ages)])
