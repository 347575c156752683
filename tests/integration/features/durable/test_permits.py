"""A durable task keeps its place under a concurrency limit through a deploy or a crash, on real workers and servers."""

from __future__ import annotations

import os
import signal
import time

import pytest

from support.waiting import WAIT_S, eventually
from support.workers import lines

from .cluster import cluster

__all__ = ["cluster"]

PROOF = pytest.mark.proof
STORES = ["sqlite", "redis", "postgres", "rabbit"]

pytestmark = [pytest.mark.slow, pytest.mark.delays]

each_store = pytest.mark.parametrize("store", [*STORES, pytest.param("filesystem", marks=PROOF)])
each_backlog = pytest.mark.parametrize("waiting_count", [10, pytest.param(400, marks=PROOF)])


def assert_no_overlap(jobs, ledger, first, others):
    first.get(WAIT_S)
    for result in others:
        result.get(4 * WAIT_S)

    assert lines(ledger) == ["read", "write"] * (1 + len(others))
    eventually(lambda: jobs.app.operations.limits.use("account", "ledger").running == 0, WAIT_S)


@pytest.mark.one_store
@each_backlog
@each_store
@pytest.mark.parametrize(("trouble", "stop"), [("pauses", "SIGTERM"), ("outlasts", "SIGQUIT")])
def test_the_place_outlasts_a_time_without_workers(cluster, tmp_path, waiting_count, trouble, stop):
    jobs, start = cluster
    old = start("-c", "1")
    first = jobs.deposit.delay("ledger", trouble)
    eventually(lambda: lines(tmp_path / trouble), WAIT_S)
    others = [jobs.deposit.delay("ledger") for _ in range(waiting_count)]
    old.stop(signal.Signals[stop])

    assert lines(tmp_path / "ledger") == ["read"]
    assert jobs.app.operations.limits.use("account", "ledger").running == 1
    eventually(lambda: jobs.app.operations.queues.get("celery").ready, WAIT_S)  # an autoscaler must start a worker

    start("-c", "1", "--prefetch-multiplier", "1")
    assert_no_overlap(jobs, tmp_path / "ledger", first, others)


@pytest.mark.one_store
@each_backlog
@each_store
def test_the_place_outlasts_crashes_and_the_pause_after_them(cluster, tmp_path, waiting_count):
    jobs, start = cluster
    start("-c", "1")
    start("-c", "1")
    first = jobs.deposit.delay("ledger", "dies")
    eventually(lambda: lines(tmp_path / "dies"), WAIT_S)
    others = [jobs.deposit.delay("ledger") for _ in range(waiting_count)]
    (tmp_path / "dies.open").touch()

    assert_no_overlap(jobs, tmp_path / "ledger", first, others)


def kill_whole(worker):
    for pid in worker.tree():
        os.kill(pid, signal.SIGKILL)


@pytest.mark.one_store
@pytest.mark.parametrize("store", ["redis", *(pytest.param(each, marks=PROOF) for each in STORES if each != "redis")])
def test_the_place_outlasts_a_worker_that_is_killed_in_the_first_run(cluster, tmp_path):
    jobs, start = cluster
    killed = start("-c", "1", "--", "worker_lease_s=2")
    first = jobs.deposit.delay("ledger", "outlasts")
    eventually(lambda: lines(tmp_path / "outlasts"), WAIT_S)
    others = [jobs.deposit.delay("ledger") for _ in range(10)]
    kill_whole(killed)
    time.sleep(3)  # the worker's own permits end with its lease

    assert jobs.app.operations.limits.use("account", "ledger").running == 1
    start()
    assert_no_overlap(jobs, tmp_path / "ledger", first, others)


@pytest.mark.parametrize("store", ["sqlite"])
@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=PROOF)])
def test_a_purge_frees_the_place(cluster, tmp_path, is_killed):
    jobs, start = cluster
    worker = start("-c", "1", "--", "worker_lease_s=2")
    jobs.deposit.delay("ledger", "pauses")
    eventually(lambda: lines(tmp_path / "pauses"), WAIT_S)
    if is_killed:
        kill_whole(worker)
        start("-Q", "other")  # it returns the message to its queue
        eventually(lambda: jobs.app.operations.queues.get("celery").ready, WAIT_S)
    else:
        worker.stop()
    assert jobs.app.operations.limits.use("account", "ledger").running == 1

    assert jobs.app.operations.queues.purge("celery") == 1
    assert jobs.app.operations.limits.use("account", "ledger").running == 0
