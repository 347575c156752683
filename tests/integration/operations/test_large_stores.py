"""Frequent questions cost about the same on a large store. `bench/large_stores.py` measures all operations."""

from __future__ import annotations

import pytest

from celeriac._core.monitoring import depths
from celeriac.console.cluster import Cluster
from celeriac.console.metrics import ClusterMetrics
from celeriac.result.counters import make_counter
from celeriac.result.diagnosis import data_formats
from celeriac.worker import probes
from celeriac.worker.health import ConsumerStatus
from support.apps.counted_jobs import make_app
from support.large_stores import STORES, WEEK_S

pytestmark = pytest.mark.slow


def costs_of(store, app):
    counter = make_counter(app, app._celeriac.producer.broker, data_formats, imports_tasks=False)
    idle = ConsumerStatus(("celery",), wants_messages=True, delivered_at=0.0, is_connected=True)
    delayed, revoked = (app.tasks["plain"].apply_async(countdown=2 * WEEK_S) for _ in range(2))
    questions = {
        "probe": lambda: probes._claimable(app._celeriac.producer.broker(), idle),
        "autoscale": lambda: counter.count_ready(["celery"], 1000, ()),
        "revoke": revoked.revoke,
        "why": lambda: app.operations.tasks.why(delayed.id),
        "peek": lambda: app.operations.queues.peek("celery"),
        "metrics": lambda: ClusterMetrics(Cluster(app)).render(),
    }
    assert questions["why"]().kind == "not_due"
    # The least of three leaves out the first count, and what a timer adds to any one call.
    return {name: min(store.cost(question) for _ in range(3)) for name, question in questions.items()}


@pytest.mark.parametrize("kind", STORES)
def test_twenty_times_as_many_tasks_cost_at_most_three_times_as_much(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(depths, "_REUSE_MAX_S", 0)
    monkeypatch.setattr(depths, "_PERIODIC_ROWS_PER_S", 1)
    with STORES[kind](tmp_path) as store, make_app(store.url) as app:
        store.add_tasks(app, 2000)
        small = costs_of(store, app)
        store.add_tasks(app, 40_000)
        large = costs_of(store, app)
    assert {name: (cost, large[name]) for name, cost in small.items() if large[name] > 3 * cost} == {}
