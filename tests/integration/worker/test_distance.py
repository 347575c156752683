"""A worker whose broker is far away."""

from __future__ import annotations

from celeriac_conformance.proxy import FaultyProxy
from support.waiting import eventually
from support.workers import Worker, folder, jobs

__all__ = ["folder", "jobs"]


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
