"""A budget that tasks, batches and durable steps share on two real workers. Load can only lengthen the measured times."""

from __future__ import annotations

import runpy
import shutil
import time
from types import SimpleNamespace

import pytest

from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow


@pytest.fixture
def jobs(redis_url, tmp_path, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", redis_url)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", redis_url)
    module = SimpleNamespace(**runpy.run_path(shutil.copy(APPS / "cost_jobs.py", tmp_path), run_name="cost_jobs"))
    site = Site(tmp_path, "cost_jobs", client=module.app)
    for worker in [site.start_worker("-c", "1", "-n", name, is_awaited=False) for name in ("w1", "w2")]:
        worker.ready()
    yield module
    site.close()


def test_two_workers_share_costs_corrections_and_holds(jobs):
    tasks = [jobs.spend_plainly, jobs.spend_in_batch, jobs.spend_in_step]
    operations = jobs.app.operations
    for task in tasks:
        task.delay({"account": f"corrected {task.name}", "tokens": 1, "used": 10**15}).get(WAIT_S)
        task.delay({"account": f"held {task.name}", "tokens": 1, "used": 1, "hold_s": 3600}).get(WAIT_S)
    accounts = [f"{cause} {task.name}" for cause in ("corrected", "held") for task in tasks]
    waiting = [jobs.spend_plainly.delay({"account": account, "tokens": 1, "used": 1}) for account in accounts]

    sent_at = time.time()
    paced = [task.delay({"account": "shared", "tokens": 100, "used": 100}) for task in tasks * 4]
    assert max(result.get(WAIT_S) for result in paced) - sent_at >= 1.0

    step = jobs.spend_in_step.delay({"account": accounts[-1], "tokens": 1, "used": 1})
    eventually(lambda: "waits for a limit" in str(operations.tasks.why(step.id)))
    assert not any(result.ready() for result in waiting)
    assert all(operations.limits.reset("budget", key=account) for account in accounts)
    assert all(result.get(WAIT_S) for result in waiting)
