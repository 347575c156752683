"""Pausing a bundle, and what operators see of its notes, through real workers."""

from __future__ import annotations

from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.model.marks.bundles import NOTE_TASK
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

JOBS = "paused_bundle_jobs"


@pytest.fixture
def site(request, redis_url, tmp_path):
    url = request.getfixturevalue(f"{getattr(request, 'param', 'redis')}_url")
    app = Celeriac(broker=url, backend=redis_url, set_as_current=False)
    with closing(Site(tmp_path, APPS / f"{JOBS}.py", url, redis_url, client=app)) as made:
        yield made


def bundle_of(site):
    return site.app.bundle("campaign", on_end=site.app.signature(f"{JOBS}.report"))


@pytest.mark.parametrize("site", ["redis", "rabbit", pytest.param("postgres", marks=pytest.mark.proof)], indirect=True)
def test_a_pause_outlasts_a_worker_and_its_calls_count_as_blocked(site):
    app = site.app
    has_lanes = app.operations.queues.has_weights()
    with bundle_of(site) as bundle:
        for number in range(10):
            app.send_task(f"{JOBS}.send", [number])
            app.send_task(f"{JOBS}.mail", ["acme", number], fair_key={"tenant": "acme"} if has_lanes else None)
    bundle.pause()

    for is_first in (True, False):
        worker = site.start_worker("-c", "1")
        app.send_task(f"{JOBS}.send", ["single"]).get(WAIT_S)
        assert "Bundle campaign is paused" in worker.output()
        if is_first:
            worker.stop()

    def counts():
        (queue,) = app.operations.queues.list("celery", exact=True)
        return queue.ready, queue.blocked

    eventually(lambda: counts() == (0, 20))
    assert site.lines("sent") == ["single"] * 2

    bundle.resume()
    eventually(lambda: site.lines("reports") == ["succeeded=20"], 30)


def test_calls_that_the_node_ends_are_counted_and_notes_are_not_shown(site):
    app = site.app
    worker = site.start_worker("-c", "2", "-E")
    with bundle_of(site):
        app.send_task(f"{JOBS}.hang")
        app.send_task(f"{JOBS}.die")
        app.send_task(f"{JOBS}.send", ["a"])
    eventually(lambda: site.lines("reports") == ["succeeded=1 failed=2"])

    (stats,) = app.control.inspect().stats().values()
    assert NOTE_TASK not in stats["total"]

    worker.stop()
    names = {f"{JOBS}.{name}" for name in ("hang", "die", "send", "report")}
    assert {run.name for run in app.history.search(limit=50).runs} == names
    assert {each.name for each in app.operations.stats.list()} == names
    assert NOTE_TASK not in worker.output()
