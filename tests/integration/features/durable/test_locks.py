"""A worker that waits for the lock of a durable task reads that task's journal, on real workers and servers."""

from __future__ import annotations

import time

import pytest

from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import lines

from .cluster import cluster, signing

__all__ = ["cluster", "signing"]

pytestmark = [pytest.mark.slow, pytest.mark.delays, pytest.mark.clean_store("it counts the messages of a queue")]

JOBS = "lock_jobs"
STORES = ["sqlite", "redis", "postgres", "rabbit"]


def due_count(jobs):
    queue = jobs.app.operations.queues.get("celery")
    return queue.ready + queue.blocked


def stop_holder(jobs, start):
    """Return a call that has the lock, and whose continuation is due in its paused queue. No worker runs."""
    worker = start("-c", "1", "-Q", "celery")
    holder = jobs.deposit.delay("ann")
    eventually(lambda: jobs.app.AsyncResult(holder.id).state in ("RETRY", "SUSPENDED"), WAIT_S)
    worker.stop()
    eventually(lambda: due_count(jobs), WAIT_S)
    return holder


@pytest.mark.proof_variants("sqlite|postgres")
@pytest.mark.parametrize(("store", "is_signed"), [(store, store == "redis") for store in STORES])
def test_an_urgent_call_takes_the_holder_past_a_backlog(signing, cluster, tmp_path):
    jobs, start = cluster
    holder = stop_holder(jobs, start)
    jobs.report.delay_many([()] * 200)

    start("-c", "1", "-Q", "audits")
    urgent = jobs.audit.apply_async(["ann"], priority="high")
    eventually(lambda: due_count(jobs) == 202, WAIT_S)  # with the continuation and its copy
    time.sleep(2.5)  # the journal is read meanwhile
    (tmp_path / "answered").touch()
    jobs.app.operations.queues.resume("celery")
    start("-c", "1", "-Q", "celery")

    assert holder.get(WAIT_S) == "low"
    urgent.get(WAIT_S)
    eventually(lambda: lines(tmp_path / "ledger").count("report") == 200, WAIT_S)
    ledger = lines(tmp_path / "ledger")
    assert ledger.index("write") < 150
    with never_rerun():
        assert [line for line in ledger if line != "report"] == ["read", "write", "audit"]


@pytest.mark.parametrize("store", ["rabbit"])
def test_a_purge_frees_the_key_on_a_broker_that_cannot_show_its_messages(cluster, tmp_path):
    jobs, start = cluster
    stop_holder(jobs, start)
    time.sleep(1)  # a message with so short a delay is in its queue before it is due

    assert jobs.app.operations.queues.purge("celery") == 1
    start("-c", "1", "-Q", "audits")
    jobs.audit.delay("ann").get(WAIT_S)

    assert lines(tmp_path / "ledger") == ["read", "audit"]


@pytest.mark.one_store
@pytest.mark.parametrize("store", STORES)
def test_a_holder_whose_message_is_lost_blocks_its_key_until_it_is_terminated(cluster, tmp_path):
    jobs, start = cluster
    holder = stop_holder(jobs, start)
    assert jobs.app._celeriac.producer.broker().admin.purge("celery") == 1

    start("-c", "1", "-Q", "audits")
    waiting = jobs.audit.delay("ann")
    time.sleep(2.5)  # the journal is read meanwhile
    assert [each.task_id for each in jobs.app.operations.limits.use("account", "ann").holders] == [holder.id]

    holder.revoke(terminate=True)
    waiting.get(WAIT_S)
    assert lines(tmp_path / "ledger") == ["read", "audit"]
