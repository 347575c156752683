"""A console that nobody watches asks less while the queues are empty, and still notices tasks."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.console import cluster
from celeriac.operations.monitoring import activity
from support.waiting import eventually

pytestmark = pytest.mark.slow


def test_an_unwatched_console_only_counts_the_known_queues_while_they_are_empty(redis_server, redis_url, monkeypatch):
    monkeypatch.setattr(cluster, "SAMPLE_S", 0)
    monkeypatch.setattr(cluster, "_DISCOVER_S", 600)
    monkeypatch.setattr(activity, "_IDLE_FLUSH_S", 600)
    with Celeriac(broker=redis_url, set_as_current=False) as app, redis_server.client() as client:
        console = cluster.Cluster(app)
        console.sample_depths(is_watched=False)
        console.forget()
        client.config_resetstat()
        assert console.sample_depths(is_watched=False) > 0
        assert not {"cmdstat_scan", "cmdstat_multi"} & set(client.info("commandstats"))

        app.send_task("job")
        eventually(lambda: console.sample_depths(is_watched=False) == 0)
        assert 1 in [point.waiting for point in app.operations.activity.report().points]
