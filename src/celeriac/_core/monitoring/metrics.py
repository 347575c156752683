"""The Prometheus metrics that workers and the console share. Import this module only if prometheus-client is installed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from prometheus_client import generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric

from celeriac._core.monitoring.counts import QueueCounts, ReadyAge
from celeriac._core.monitoring.oldest_calls import TaskAge

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_STATES = ("ready", "blocked", "delayed", "timers", "running", "dead", "parked")


def gauge(name: str, text: str, labels: Sequence[str], values: Mapping[Any, float]) -> Metric:
    """Return a gauge. A key of `values` is a tuple with the value of each label, or that of the only label."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for key, value in values.items():
        family.add_metric(key if isinstance(key, tuple) else (key,), value)
    return family


def queue_families(queues: Sequence[tuple[QueueCounts, ReadyAge | None]]) -> Iterator[Metric]:
    """Yield the metrics of queues."""
    messages = {(each.queue, state): getattr(each, state) for each, _ in queues for state in _STATES}
    yield gauge("celeriac_queue_messages", "Tasks in a queue by state.", ("queue", "state"), messages)
    failures = {each.queue: each.failed for each, _ in queues}
    yield gauge("celeriac_queue_failures", "Failed tasks that are kept for a retry.", ("queue",), failures)
    ages = {each.queue: age.seconds for each, age in queues if age is not None}
    yield gauge("celeriac_queue_age_seconds", "How long the oldest ready task has waited.", ("queue",), ages)
    paused = {each.queue: each.paused for each, _ in queues}
    yield gauge("celeriac_queue_paused", "1 if the queue is paused.", ("queue",), paused)
    estimated = {each.queue: each.is_estimate for each, _ in queues}
    yield gauge("celeriac_queue_estimated", "1 if the counts of the queue are estimates.", ("queue",), estimated)


def task_families(calls: Sequence[TaskAge]) -> Iterator[Metric]:
    """Yield the metrics of the tasks that have a due call. Both have the same labels, so that a rule can compare them."""
    labels = ("queue", "task")
    by_labels = {(call.queue, call.task): call for call in calls}
    ages = {key: call.age_s for key, call in by_labels.items()}
    yield gauge("celeriac_task_age_seconds", "How long the oldest due call has waited, unless paused.", labels, ages)
    limits = {key: call.start_within_s for key, call in by_labels.items() if call.start_within_s}
    yield gauge("celeriac_task_start_within_seconds", "How long a due call may wait.", labels, limits)


class _Families(NamedTuple):
    families: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.families


def render(families: Iterable[Metric]) -> bytes:
    """Return metrics in Prometheus' text format."""
    return generate_latest(_Families(families))
