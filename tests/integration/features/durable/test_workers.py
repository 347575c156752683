"""Durable tasks on real workers and servers."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from celeriac import Celeriac, group
from celeriac._features.durable.journals.views import read_journal
from celeriac.exceptions import JournalMismatch, TaskRevokedError, TimeLimitExceeded
from support.events import Listener
from support.paths import celery_python
from support.reruns import never_rerun
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Worker, lines
from support.workflow_states import rows_of

from .cluster import cluster, waits_at

__all__ = ["cluster"]

PROOF = pytest.mark.proof

pytestmark = [pytest.mark.slow, pytest.mark.delays]


@pytest.fixture
def store():
    return "sqlite"


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("store", "pool"),
    [
        ("sqlite", "prefork"),
        *(pytest.param(*each, marks=PROOF) for each in [("redis", "threads"), ("postgres", "gevent")]),
    ],
)
def test_an_endless_task_keeps_a_short_journal_and_charges_once_through_deploys(cluster, pool, tmp_path):
    jobs, start = cluster
    (tmp_path / "release").write_text("first")
    start("-P", pool)
    result = jobs.subscription.delay("ledger")
    waits_at(jobs, result, "renewal")
    eventually(lambda: result.state == "PENDING", WAIT_S)  # its first step was retried

    (tmp_path / "release").write_text("unguarded")
    assert result.notify("renewal")
    assert isinstance(result.get(WAIT_S, propagate=False), JournalMismatch)
    (tmp_path / "release").write_text("guarded")
    eventually(lambda: jobs.app.operations.failures.retry(result.id).count, WAIT_S)
    assert all(result.notify("renewal") for _ in range(8))
    eventually(lambda: "charge 9" in lines(tmp_path / "ledger"), WAIT_S)
    waits_at(jobs, result, "renewal")
    assert [step.name for step in read_journal(jobs.app, result.id).steps] == ["open", "fee", "charge", "renewal"]

    jobs.app.AsyncResult(result.id).revoke()
    eventually(lambda: jobs.app.AsyncResult(result.id).state == "REVOKED", WAIT_S)
    months = [f"{name} {month}" for month in range(1, 10) for name in ("fee", "charge")]
    assert lines(tmp_path / "ledger") == ["charge 0", *months, "close"]


def test_a_stopping_worker_suspends_a_loop_after_its_item_and_the_history_says_so(cluster, tmp_path):
    jobs, start = cluster
    old, result = start(), jobs.items.delay("items")
    eventually(lambda: lines(tmp_path / "items") == ["0", "1"], WAIT_S)
    new = start()
    assert old.stop() == 0
    result.get(WAIT_S)
    assert new.stop() == 0
    with never_rerun():
        assert lines(tmp_path / "items") == ["0", "1", "2", "3"]
    runs = jobs.app.history.runs(result.id)
    assert [(run.state, [name for name, _ in run.durable_steps]) for run in runs] == [
        ("SUSPENDED", []),
        ("SUCCESS", ["items"]),
    ]


def test_monitors_get_no_outcome_event_while_a_task_is_suspended(cluster):
    jobs, start = cluster
    start("-E")
    with Listener(jobs.app) as listener:
        result = jobs.limited.delay("limited")
        waits_at(jobs, result, "go")
        result.notify("go")
        listener.the("task-succeeded", result.id)
        kinds = [kind.removeprefix("task-") for kind in listener.kinds(result.id)]
    assert sorted(kinds) == ["received", "started", "started", "succeeded"]


def test_the_list_has_the_running_tasks_that_have_never_waited(cluster, tmp_path):
    jobs, start = cluster
    start()
    running = jobs.gated.delay("gated")
    eventually(lambda: lines(tmp_path / "gated") == ["first", "gate"], WAIT_S)
    waiting = jobs.limited.delay("limited")
    waits_at(jobs, waiting, "go")

    def listed(**filters):
        return [(each.id, each.state) for each in rows_of(jobs.app, **filters).values()]

    eventually(lambda: listed() == [(waiting.id, "SUSPENDED"), (running.id, "RUNNING")], WAIT_S)
    eventually(lambda: listed(task=jobs.gated.name) == [(running.id, "RUNNING")], WAIT_S)
    assert listed(awaits="go") == [(waiting.id, "SUSPENDED")]


def test_waiting_holds_no_permit_and_counts_against_no_time_limit(cluster, tmp_path):
    jobs, start = cluster
    start()
    results, slow = [jobs.limited.delay("limited") for _ in range(3)], jobs.slow.delay("slow")
    for result in results:
        waits_at(jobs, result, "go")
    assert [result.notify("go", 1) and result.get(WAIT_S) for result in results] == [1, 1, 1]
    with never_rerun():
        assert (slow.get(WAIT_S), lines(tmp_path / "slow")) == ("SoftTimeLimitExceeded", ["gate"])


@pytest.mark.parametrize("store", ["redis"])
def test_a_frozen_run_that_wakes_after_the_end_starts_no_further_step(cluster, tmp_path):
    jobs, start = cluster
    lease = ("--", f"worker_lease_s={SCALE}")
    frozen, result = start(*lease), (jobs.gated.s("gated") | jobs.write.s("gated")).delay()
    eventually(lambda: lines(tmp_path / "gated") == ["first", "gate"], WAIT_S)
    pids, children = frozen.tree(), frozen.children
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    (tmp_path / "gated.open").touch()
    start(*lease)
    result.get(WAIT_S)
    for pid in children:  # without their node, which would stop them
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    eventually(lambda: "taken the task over" in frozen.output(), WAIT_S)
    with never_rerun():
        assert lines(tmp_path / "gated") == ["first", "gate", "gate", "last", "last"]


@pytest.mark.parametrize("store", ["sqlite"])
def test_a_step_is_recorded_after_an_outage_of_the_store_and_the_body_sees_no_error(
    make_redis, monkeypatch, cluster, tmp_path
):
    jobs, start = cluster
    server = make_redis({"appendonly": "yes", "appendfsync": "always"})
    monkeypatch.setenv("STATE_BACKEND", server.url())
    worker, result = start(), jobs.gated.delay("gated")
    eventually(lambda: lines(tmp_path / "gated") == ["first", "gate"], WAIT_S)
    server.stop()
    (tmp_path / "gated.open").touch()
    eventually(lambda: "trying again" in worker.output(), WAIT_S)
    server.start()
    with never_rerun():
        assert (result.get(WAIT_S), lines(tmp_path / "gated")) == ("last", ["first", "gate", "last"])


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["redis", "postgres", pytest.param("mysql", marks=PROOF)])
def test_an_id_stays_protected_after_its_steps_have_expired(cluster, tmp_path):
    jobs, start = cluster
    start("--", f"result_expires={SCALE}")
    result = jobs.limited.apply_async(["steps"], task_id="order")
    waits_at(jobs, result, "go")
    assert result.notify("go", "done")
    eventually(lambda: read_journal(jobs.app, "order").has_expired_steps, WAIT_S)

    assert not result.notify("go", "late")
    result.forget()
    assert jobs.limited.apply_async(["steps"], task_id="order").get(WAIT_S) == "done"
    assert lines(tmp_path / "steps") == ["first"]


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["sqlite", "redis", "rabbit"])
def test_an_id_that_is_sent_twice_at_once_runs_and_continues_once(cluster, store, monkeypatch, tmp_path):
    jobs, start = cluster
    if store == "rabbit":
        monkeypatch.setenv("CELERY_RESULT_BACKEND", "rpc://")
        jobs.app.conf.result_backend = "rpc://"
    worker = start()
    with Celeriac("sender", set_as_current=False) as stranger:
        stranger.conf.state_backend = jobs.app.conf.state_backend
        for name, app in [("known", jobs.app), ("by name", stranger)]:
            send = partial(app.send_task, jobs.gated.name, [name], task_id=name, link=jobs.write.s(name))
            send()
            eventually(lambda name=name: lines(tmp_path / name) == ["first", "gate"], WAIT_S)
            second = send()
            if (store, name) != ("rabbit", "known"):
                jobs.write.delay("", "other").get(WAIT_S)  # by now the second has been delivered
            (tmp_path / f"{name}.open").touch()
            assert second.get(WAIT_S) == "last"
    eventually(lambda: worker.output().count("is not run again") == 2, WAIT_S)
    eventually(lambda: len(lines(tmp_path / "known") + lines(tmp_path / "by name")) >= 8, WAIT_S)
    assert lines(tmp_path / "known") == lines(tmp_path / "by name") == ["first", "gate", "last", "last"]


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["sqlite", pytest.param("postgres", marks=PROOF), "rabbit"])
def test_a_revoked_task_is_undone_and_is_reported_once(cluster, tmp_path):
    jobs, start = cluster
    start("-E")
    with Listener(jobs.app) as listener:
        results = {work: jobs.saga.delay(work, work) for work in ("step", "event", "call")}
        eventually(lambda: lines(tmp_path / "step") == ["charge", "gate"] and lines(tmp_path / "call.child"), WAIT_S)
        waits_at(jobs, results["event"], "go")
        jobs.app.control.revoke([result.id for result in results.values()])
        (tmp_path / "step.open").touch()
        for work, result in results.items():
            with pytest.raises(TaskRevokedError):
                result.get(WAIT_S)
            assert [line for line in lines(tmp_path / work) if line != "gate"] == ["charge", "refund"]
            listener.the("task-revoked", result.id)
    eventually(lambda: lines(tmp_path / "call.child") == ["charge", "refund"], WAIT_S)


@pytest.mark.parametrize("pool", ["prefork", "threads", "asyncio", pytest.param("gevent", marks=PROOF)])
def test_a_step_is_limited_and_no_step_starts_after_a_termination_or_a_hard_limit(cluster, pool, tmp_path):
    jobs, start = cluster
    start("-P", pool)
    courier, slow = (jobs.async_courier, jobs.async_slow_step) if pool == "asyncio" else (jobs.courier, jobs.slow_step)
    with never_rerun():
        assert (slow.delay("slow").get(WAIT_S), lines(tmp_path / "slow")) == ("limited", ["gate", "gate"])
    terminated = courier.delay("terminated")
    eventually(lambda: lines(tmp_path / "terminated"), WAIT_S)
    terminated.revoke(terminate=True)
    assert isinstance(terminated.get(WAIT_S, propagate=False), TaskRevokedError)
    late = courier.apply_async(["late"], time_limit=0.3 * SCALE)
    assert isinstance(late.get(WAIT_S, propagate=False), TimeLimitExceeded)
    with never_rerun():
        assert lines(tmp_path / "terminated") == lines(tmp_path / "late") == ["gate"]


@pytest.mark.parametrize("store", ["postgres"])
def test_an_event_commits_and_rolls_back_with_a_session(cluster):
    jobs, start = cluster
    start()
    result = jobs.limited.delay("limited")
    waits_at(jobs, result, "go")
    engine = sa.create_engine(sa.make_url(jobs.app.conf.broker_url).set(drivername="postgresql+psycopg"))
    with Session(engine) as session:
        assert result.notify("go", "rolled back", transaction=session)
        session.rollback()
        assert result.notify("go", "committed", transaction=session)
        session.commit()
    engine.dispose()
    assert result.get(WAIT_S) == "committed"


THEIR_TASKS = """
from celery import Celery

app = Celery("theirs")

@app.task(name="divide")
def divide(x, y):
    return x / y
"""


@pytest.mark.skipif(celery_python() is None, reason="real Celery is not installed; run `make peers`")
@pytest.mark.parametrize("store", ["redis"])
def test_the_tasks_of_a_call_may_run_on_celerys_workers(cluster, tmp_path):
    jobs, start = cluster
    (tmp_path / "theirs.py").write_text(THEIR_TASKS)
    options = ("-P", "solo", "-Q", "theirs", "--without-mingle", "--without-gossip")
    theirs = Worker(tmp_path, *options, program=("-m", "celery", "-A", "theirs"), python=str(celery_python()))
    try:
        start()
        good, bad = (jobs.app.signature("divide", (1, y), queue="theirs") for y in (2, 0))
        results = [jobs.caller.delay(each) for each in (good, bad, group(good, good), group(good, bad))]
        assert [each.get(WAIT_S) for each in results] == [0.5, "ZeroDivisionError", [0.5, 0.5], "ChordError"]
    finally:
        theirs.kill_all()


@pytest.mark.skipif(celery_python() is None, reason="real Celery is not installed; run `make peers`")
@pytest.mark.parametrize("store", ["redis"])
def test_a_task_that_celerys_workers_or_clients_revoke_is_undone(cluster, tmp_path):
    jobs, start = cluster
    start()
    results = {work: jobs.saga.delay(work, work) for work in ("step", "event")}
    eventually(lambda: lines(tmp_path / "step") == ["charge", "gate"], WAIT_S)
    waits_at(jobs, results["event"], "go")
    program = "import sys, celery; assert celery.Celery().control.revoke(sys.argv[1:], reply=True, limit=1, timeout=30)"
    subprocess.run([celery_python(), "-c", program, *(each.id for each in results.values())], check=True, cwd=tmp_path)
    (tmp_path / "step.open").touch()
    for work, result in results.items():
        assert isinstance(result.get(WAIT_S, propagate=False), TaskRevokedError)
        with never_rerun():
            assert [line for line in lines(tmp_path / work) if line != "gate"] == ["charge", "refund"]
