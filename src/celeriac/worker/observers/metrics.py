"""A worker's Prometheus metrics. This module is imported only by a worker that has an HTTP port."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from celeriac.control.queue_age import wait_of
from celeriac.core.engine.effects import FinalState
from celeriac.core.engine.state import EngineState, InFlightJob
from celeriac.model.message import Delivery, Depth, Head
from celeriac.system.processes import resident_bytes_of
from celeriac.wire.ipc import DoneFrame
from celeriac.worker.observers.base import NodeObserver

_BUCKETS_S = (0.005, 0.025, 0.1, 0.25, 1, 2.5, 10, 30, 60, 300, 900, 3600)
_MESSAGE_STATES = ("ready", "delayed", "claimed", "dead", "parked")


class WorkerMetrics(NodeObserver):
    """The metrics of one node.

    Args:
        tasks: The registered task names. Other names share one label, so that messages cannot add series.
    """

    needs_summary = False
    content_type = "text/plain; version=0.0.4; charset=utf-8"

    def __init__(self, tasks: Collection[str]) -> None:
        self._tasks = tasks
        registry = CollectorRegistry()
        self._registry = registry
        self._outcomes = Counter("celeriac_tasks", "Task runs by outcome.", ("task", "state"), registry=registry)
        self._run_s, self._wait_s = (
            Histogram(name, text, ("task", "queue"), buckets=_BUCKETS_S, registry=registry)
            for name, text in (
                ("celeriac_task_run_seconds", "Time from the start of a run to its end."),
                ("celeriac_task_wait_seconds", "Time from when a task could run to its start."),
            )
        )
        self._messages, self._failures, self._age_s, self._paused, self._slots, self._busy = (
            Gauge(name, text, labels, registry=registry)
            for name, text, labels in (
                ("celeriac_queue_messages", "Ready, delayed, claimed, dead and parked tasks.", ("queue", "state")),
                ("celeriac_queue_failures", "Failed tasks that are kept for a retry.", ("queue",)),
                ("celeriac_queue_age_seconds", "Age of the oldest message at the front of a queue.", ("queue",)),
                ("celeriac_queue_paused", "1 if the queue is paused.", ("queue",)),
                ("celeriac_slots", "Tasks that a pool can run at once.", ("pool",)),
                ("celeriac_slots_busy", "Slots of a pool that have a task.", ("pool",)),
            )
        )
        self._ready = Gauge("celeriac_worker_ready", "1 if /readyz succeeds.", registry=registry)
        self._memory = Gauge(
            "celeriac_process_resident_bytes", "Resident memory of a process.", ("process",), registry=registry
        )
        self.processes: Callable[[], Mapping[int, str]] = dict
        """Returns the names of the worker's processes, by process id."""
        self._ready_at: dict[str, dict[str, float]] = {}
        """By queue and task id, since when each of the first messages has been waiting."""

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

    def _measure(self, job: InFlightJob, done: DoneFrame) -> None:
        head = job.head
        delivery = job.arrival.delivery
        self._run_s.labels(head.task, delivery.message.queue).observe(done.runtime_s)
        wait_s = wait_of(delivery, head, time.time() - done.runtime_s)
        if wait_s is not None:
            self._wait_s.labels(head.task, delivery.message.queue).observe(wait_s)

    def _measure_memory(self) -> None:
        self._memory.clear()
        for pid, name in self.processes().items():
            if (size := resident_bytes_of(pid)) is not None:
                self._memory.labels(name).set(size)

    def _count(self, task: str, state: str) -> None:
        self._outcomes.labels(task if task in self._tasks else "unregistered", state).inc()

    def note_fronts(self, fronts: Mapping[str, Mapping[str, float | None]]) -> None:
        """Remember the `front_times` of each queue. A message without a known time is aged from now on."""
        now = time.time()
        found = {}
        for queue, times in fronts.items():
            known = self._ready_at.get(queue, {})
            found[queue] = {task_id: at or known.get(task_id, now) for task_id, at in times.items()}
        self._ready_at = found

    def render(self, engine: EngineState | None, depths: Sequence[Depth], *, is_ready: bool) -> bytes:
        """Return all metrics in Prometheus' text format. Calls must not overlap."""
        for gauge in (self._messages, self._failures, self._age_s, self._paused):
            gauge.clear()
        for depth in depths:
            for state in _MESSAGE_STATES:
                self._messages.labels(depth.queue, state).set(getattr(depth, state))
            self._failures.labels(depth.queue).set(depth.failed)
            self._paused.labels(depth.queue).set(depth.paused)
        now = time.time()
        for queue, times in self._ready_at.items():
            self._age_s.labels(queue).set(max(0.0, now - min(times.values(), default=now)))
        for pool in () if engine is None else engine.pools.values():
            children = [child for child in (*pool.hosts, *pool.spares, *pool.alone) if child.up]
            self._slots.labels(pool.name).set(sum(child.slots for child in children))
            self._busy.labels(pool.name).set(sum(min(len(child.in_flight), child.slots) for child in children))
        self._measure_memory()
        self._ready.set(is_ready)
        return generate_latest(self._registry)
