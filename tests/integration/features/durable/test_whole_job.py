"""One durable job on real workers, from its first step to its continuation."""

from __future__ import annotations

import pytest

from support.waiting import WAIT_S, eventually
from support.workers import lines

from .cluster import cluster, waits_at

__all__ = ["cluster"]

PROOF = pytest.mark.proof


@pytest.mark.delays
@pytest.mark.slow_variants("postgres|rabbit")
@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("store", "pool"),
    [
        ("sqlite", "prefork"),
        pytest.param("redis", "threads", marks=PROOF),
        ("postgres", "asyncio"),
        ("rabbit", "prefork"),
        *(
            pytest.param(*each, marks=PROOF)
            for each in [("mariadb", "prefork"), ("sqlite", "solo"), ("redis", "gevent")]
        ),
    ],
)
def test_a_task_survives_a_kill_a_restart_and_a_failure_without_repeating_a_step(cluster, pool, tmp_path):
    jobs, start = cluster
    worker, results = start("-P", pool), {}
    for task in (jobs.order, jobs.async_order):  # one by one, because a kill may hit the other's process
        results[task.name] = (task.s(task.name) | jobs.write.s(task.name)).delay()
        waits_at(jobs, results[task.name].parent, "approval")
    assert worker.stop() == 0
    assert all(result.parent.notify("approval", "approved") for result in results.values())
    start("-P", pool)
    for result in results.values():
        assert isinstance(result.get(WAIT_S, propagate=False), KeyError)
        eventually(lambda result=result: jobs.app.operations.failures.retry(result.parent.id).count, WAIT_S)
    for name, result in results.items():
        eventually(lambda result=result: jobs.app.AsyncResult(result.id).successful(), WAIT_S)
        assert lines(tmp_path / name) == ["first", "dies", "dies", "label", "label", "fails", "fails", "approved 2"]
