"""Batch tasks and debounced tasks through real workers."""

from __future__ import annotations

import re
import runpy
import shutil
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from celeriac import chord, group
from celeriac.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, is_alive, lines

pytestmark = pytest.mark.slow

proof = pytest.mark.proof
STORES = ["redis", *(pytest.param(name, marks=proof) for name in ("sqlite", "postgres", "rabbit"))]


@pytest.fixture
def store():
    return "sqlite"


@pytest.fixture
def jobs(store, tmp_path, monkeypatch, request):
    """The tasks of `batch_jobs`, with `start` for a worker."""
    url = f"sqlite:///{tmp_path}/celeriac.db" if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    monkeypatch.setenv("CELERY_BROKER_URL", url)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", request.getfixturevalue("redis_url") if store == "rabbit" else url)
    site = Site(tmp_path, "batch_jobs")

    def start(*options):
        return site.start_worker("-c", "1", *options)

    tasks = runpy.run_path(shutil.copy(APPS / "batch_jobs.py", tmp_path), run_name="batch_jobs")
    yield SimpleNamespace(**tasks, start=start)
    site.close()
    tasks["app"].close()


def send(task, items, **options):
    with task.app.batch():
        return [task.apply_async((item,), **options) for item in items]


def values(results):
    return [result.get(WAIT_S, propagate=False) for result in results]


def wait_until_held(jobs, count):
    eventually(lambda: sum(map(len, (jobs.app.control.inspect().active() or {}).values())) == count, WAIT_S)


@pytest.mark.parametrize(
    "options",
    [
        (),
        *(pytest.param(("-P", pool), marks=proof) for pool in ("prefork", "threads", "asyncio", "gevent")),
        pytest.param(("--", "worker_start=exec"), marks=proof),
    ],
    ids=str,
)
def test_full_and_partial_batches_run_beside_every_pool(jobs, options):
    jobs.start(*options)
    for task in (jobs.full, jobs.full_later):
        assert values(send(task, "abc")) == [["a", 3], ["b", 3], ["c", 3]]
    assert values(send(jobs.soon, ["again", "once"])) == ["again", "once"]
    assert chord([jobs.full.s(item) for item in "abc"], jobs.soon.s()).delay().get(WAIT_S)[2] == ["c", 3]


@pytest.mark.parametrize("store", STORES)
def test_a_batch_fills_whatever_the_prefetch_and_the_slots(jobs):
    jobs.start("--prefetch-multiplier", "1", "--async-slots", "2", "--max-tasks-per-child", "10")
    size = jobs.large._celeriac.batching.size
    assert set(group(jobs.large.s(number) for number in range(size)).delay().get(WAIT_S)) == {size}


def test_a_solo_worker_says_that_it_runs_batches_of_one(jobs):
    worker = jobs.start("-P", "solo")
    assert values([jobs.full.delay("a"), jobs.full_later.delay("b")]) == [["a", 1], ["b", 1]]
    assert worker.output().count("get batches of one item") == 1


@pytest.mark.never_rerun
def test_a_kill_loses_no_waiting_item_and_a_shutdown_runs_them(jobs):
    killed, results = jobs.start("--", "worker_lease_s=2"), send(jobs.full, "ab")
    wait_until_held(jobs, 2)
    killed.kill_all()
    worker = jobs.start("-n", "second")
    wait_until_held(jobs, 2)
    assert worker.stop() == 0
    assert [result.result for result in results] == [["a", 2], ["b", 2]]


@pytest.mark.never_rerun
def test_an_item_that_crashes_the_process_is_buried_alone(jobs):
    results = send(jobs.full, ["a", "die", "c"])
    jobs.start()
    first, fatal, last = values(results)
    assert (first, type(fatal), last) == (["a", 1], WorkerLostError, ["c", 1])
    assert [letter.message.id for letter in jobs.app._celeriac.producer.broker().admin.dead(None, 10)] == [
        results[1].id
    ]


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["sqlite", pytest.param("rabbit", marks=proof)])
@pytest.mark.parametrize("name", ["slowly", pytest.param("slowly_later", marks=proof)])
def test_a_finished_batch_is_not_repeated_when_the_next_one_crashes_the_process(jobs, tmp_path, name):
    results = send(getattr(jobs, name), ["a", "b", "c", "die", "e", "f"])
    jobs.start()
    wait_until_held(jobs, 6)
    (tmp_path / "go").touch()

    values(results)
    assert sorted(lines(tmp_path / "notes")) == ["a", "b", "c", "e", "f"]


@pytest.mark.never_rerun
def test_last_attempts_run_in_the_process_that_goes_on_to_run_batches(jobs, tmp_path):
    results = send(jobs.full, ["a", "die", "c"])
    jobs.start()
    values(results)
    assert values(send(jobs.full, "xyz")) == [["x", 3], ["y", 3], ["z", 3]]

    # The batch has crashed two processes, and the last attempt of its fatal item a third.
    assert len(set(lines(tmp_path / "pids"))) == 4


def test_the_statistics_count_the_time_of_a_batch_once(jobs):
    results = send(jobs.timed, "abc")
    jobs.start()
    batch_s, *_ = values(results)

    def rows():
        return [row for row in jobs.app.operations.stats.list() if row.runs == 3]

    eventually(rows, WAIT_S)
    (row,) = rows()
    assert row.run_total_s >= batch_s
    assert row.run_max_s == pytest.approx(row.run_total_s / 3), "the calls have equal shares"
    assert row.cpu_s is not None


@pytest.mark.parametrize("name", ["slow", "slow_later"])
def test_time_limits_and_terminations_reach_the_body(jobs, tmp_path, name):
    task = getattr(jobs, name)
    jobs.start()
    assert values(send(task, "ab", soft_time_limit=0.3 * SCALE)) == ["soft"] * 2
    assert [*map(type, values(send(task, "ab", time_limit=0.3 * SCALE)))] == [TimeLimitExceeded] * 2

    def terminate(count):
        began = len(lines(tmp_path / "notes"))
        results = send(task, "ab")
        eventually(lambda: len(lines(tmp_path / "notes")) > began, WAIT_S)
        jobs.app.control.revoke([result.id for result in results[:count]], terminate=True)
        assert [*map(type, values(results[:count]))] == [TaskRevokedError] * count
        return results[count:]

    terminate(2)  # the next batch begins only if this has stopped the body
    others = terminate(1)
    (tmp_path / "go").touch()
    assert type(*values(others)) is int


def test_a_body_that_stays_blocked_has_its_process_replaced(jobs):
    jobs.start()
    before, _ = values(send(jobs.slow, ["quick"] * 2))
    assert [*map(type, values(send(jobs.slow, ["blocked"] * 2, time_limit=0.3 * SCALE)))] == [TimeLimitExceeded] * 2
    eventually(lambda: not is_alive(before), WAIT_S)
    assert type(values(send(jobs.slow, ["quick"] * 2))[0]) is int


@pytest.mark.parametrize("store", STORES)
def test_of_racing_debounced_calls_only_the_last_runs_and_nothing_is_reported(jobs):
    jobs.last.debounce = 1.5 * SCALE
    with ThreadPoolExecutor(4) as threads:
        racing = list(threads.map(jobs.last.delay, range(20)))
    last = jobs.last.delay("last")
    worker = jobs.start()
    assert last.get(WAIT_S) == "last"
    assert {type(value) for value in values(racing)} == {TaskRevokedError}
    assert "superseded (debounce) by the later call" in jobs.app.operations.tasks.why(racing[0].id).text
    assert not re.findall("WARNING|ERROR", worker.output().partition(" ready.")[2])


def test_time_limits_apply_to_a_batch_of_one_in_the_solo_pool(jobs):
    jobs.start("-P", "solo")
    assert values(send(jobs.slow, "a", soft_time_limit=0.3 * SCALE)) == ["soft"]
    (error,) = values(send(jobs.slow, "a", time_limit=0.3))
    assert (type(error), error.args) == (TimeLimitExceeded, (0.3,))
