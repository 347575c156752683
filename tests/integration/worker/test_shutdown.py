"""Tasks that a shutdown or a time limit stops: their cleanup, their messages and their workflows."""

from __future__ import annotations

import shutil
import signal
import time
from contextlib import closing

import pytest

from celeriac import chord
from celeriac.exceptions import TimeLimitExceeded, WorkerLostError
from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, lines

proof = pytest.mark.proof
POOLS = [
    ("prefork", "function"),
    ("threads", "function"),
    ("asyncio", "coroutine"),
    ("solo", "function"),
    *(pytest.param(pool, "coroutine", marks=proof) for pool in ("prefork", "threads", "solo", "gevent", "eventlet")),
    *(pytest.param(pool, "function", marks=proof) for pool in ("asyncio", "gevent", "eventlet")),
]


@pytest.fixture
def start(site):
    shutil.copy(APPS / "shutdown_jobs.py", site.folder)

    def start_worker(pool, *options):
        slots = () if pool == "solo" else ("-c", "1")
        return site.start_worker("-P", pool, *slots, *options, app="shutdown_jobs")

    return start_worker


def unwound(kind):
    return ["begin", *(["awaited"] if kind == "coroutine" else []), "finally"]


@pytest.mark.slow_variants("^(?!prefork-)")
@pytest.mark.parametrize(("pool", "kind"), POOLS)
def test_a_cold_shutdown_runs_finally_but_no_error_handler_and_requeues_the_task(site, start, pool, kind):
    # With this lease, a permit that was not released would keep the second run from starting.
    worker = start(pool, "--", "worker_lease_s=600")
    result = site.app.send_task(kind, ["noted"])
    eventually(lambda: lines(site.folder / "noted"))
    assert worker.stop(signal.SIGQUIT) == 1
    assert lines(site.folder / "noted") == unwound(kind)
    assert result.state == "PENDING"
    assert "ERROR" not in worker.output()
    (site.folder / "go").touch()
    worker = start(pool)
    result.get(WAIT_S)
    assert "(attempt 2): it was still running when the shutdown" in worker.output()


@pytest.mark.parametrize(
    ("pool", "kind", "shape"),
    [
        ("prefork", "function", "chain"),
        ("asyncio", "coroutine", "chord"),
        *(pytest.param(pool, "stubborn", "chord", marks=proof) for pool in ("prefork", "solo")),
        *(
            pytest.param(pool, "stubborn", "chain", marks=proof)
            for pool in ("asyncio", "threads", "gevent", "eventlet")
        ),
        *(pytest.param(pool, "function", "chord", marks=proof) for pool in ("threads", "solo", "gevent", "eventlet")),
    ],
)
def test_an_acknowledged_step_that_outlasts_the_grace_period_fails_its_workflow(site, start, pool, kind, shape):
    worker = start(pool, "--grace", "0.1")
    step = site.app.signature(kind if kind == "stubborn" else f"early_{kind}", ["noted"])
    last, errback = (site.app.signature("mark", [name], immutable=True) for name in ("last", "errback"))

    if shape == "chain":
        result = (step | last).on_error(errback).delay()
    else:
        result = chord([site.app.signature("mark", ["first"]), step], last.on_error(errback), app=site.app).delay()
    eventually(lambda: lines(site.folder / "noted"))
    assert worker.stop() == 0
    assert lines(site.folder / "noted").count("on_failure WorkerLostError") == 1
    start(pool)
    error = result.get(WAIT_S, propagate=False)
    assert isinstance(error, WorkerLostError) if shape == "chain" else "WorkerLostError" in str(error)
    assert eventually(lambda: lines(site.folder / "errback")) == ["marked"]
    assert not lines(site.folder / "last")
    with never_rerun():
        assert lines(site.folder / "noted").count("begin") == 1


@pytest.mark.parametrize("pool", ["prefork", *(pytest.param(pool, marks=proof) for pool in ("threads", "solo"))])
def test_a_task_that_always_times_out_unacknowledged_becomes_a_dead_letter(site, start, pool):
    worker = start(pool, "--", "task_crash_limit=2", "worker_lease_s=600")
    result = site.app.send_task("slow", ["noted"])
    with pytest.raises(TimeLimitExceeded):
        result.get(WAIT_S)
    assert worker.output().count("exceeded its hard time limit (0.2 s)") == 2
    assert lines(site.folder / "noted") == ["on_failure TimeLimitExceeded"]
    broker = site.app._celeriac.make_broker()
    broker.open()
    dead = broker.admin.dead(None, 10)
    broker.close()
    assert [(each.message.id, each.crashes) for each in dead] == [(result.id, 2)]


@pytest.mark.slow
@pytest.mark.proof_variants("rabbit")
def test_a_kill_during_a_shutdown_counts_as_no_crash(tmp_path, broker_url):
    with closing(Site(tmp_path, APPS / "jobs.py", broker_url)) as site:
        options = ("-c", "1", "--", "task_crash_limit=1", f"worker_lease_s={SCALE}")
        result = site.send("hold", "noted")

        # The second start is reported to the broker at once, because the message has come back from a lost worker.
        for starts in (1, 2):
            worker = site.start_worker(*options)
            eventually(lambda starts=starts: len(site.lines("noted")) == starts, WAIT_S)
            worker.process.terminate()
            eventually(lambda worker=worker: "warm shutdown" in worker.output(), WAIT_S)
            time.sleep(0.5 * SCALE)  # for the request that withdraws the report
            worker.kill_all()

        site.start_worker(*options)
        (site.folder / "noted.end").touch()
        assert result.get(timeout=WAIT_S) == "noted"
