"""A worker whose broker or state store is far away."""

from __future__ import annotations

from contextlib import closing

import pytest

from celeriac_conformance.proxy import FaultyProxy
from support.waiting import WAIT_S, eventually
from support.workers import Site, Worker, folder, jobs

pytestmark = pytest.mark.slow

__all__ = ["folder", "jobs"]

HOURLY_JOBS = """
from celeriac import Celeriac, Limit

app = Celeriac("hourly_jobs")


@app.task(limits=[Limit("hourly", rate="1/h", by="tenant")])
def report(tenant):
    return tenant
"""


def test_a_distant_worker_claims_the_next_task_while_its_only_slot_is_busy(jobs, folder, redis_server, redis_url):
    jobs.app.conf.update(broker_url=redis_url, result_backend=redis_url)
    with FaultyProxy(("127.0.0.1", redis_server.port)) as proxy, redis_server.client() as outside:
        url = f"redis://127.0.0.1:{proxy.port}/0"
        worker = Worker(folder, "-c", "1", environment={"CELERIAC_BROKER_URL": url, "CELERIAC_RESULT_BACKEND": url})
        try:
            worker.ready()
            proxy.delay(0.04)
            for _ in range(100):
                jobs.sleep.delay(0.2)
            eventually(lambda: outside.hlen("unacked") >= 2)
        finally:
            worker.kill_all()


def test_a_worker_that_stops_before_the_store_has_answered_uses_up_no_token(tmp_path, redis_server, redis_url):
    (tmp_path / "hourly_jobs.py").write_text(HOURLY_JOBS)
    tenants = ["acme", "globex", "initech"]
    with (
        FaultyProxy(("127.0.0.1", redis_server.port)) as proxy,
        closing(Site(tmp_path, "hourly_jobs", backend=redis_url)) as site,
    ):
        distant_store = {"CELERY_RESULT_BACKEND": f"redis://127.0.0.1:{proxy.port}/0"}
        old_worker = site.start_worker("-c", "3", "-n", "old@test", environment=distant_store)
        site.send("report", "opens the connection").get(WAIT_S)
        proxy.delay(0.15)
        results = [site.send("report", tenant) for tenant in tenants]
        eventually(lambda: results[0].id in old_worker.output())
        assert old_worker.stop() == 0
        site.start_worker("-c", "1", "-n", "new@test")
        assert [result.get(WAIT_S) for result in results] == tenants
