"""Rate limits, concurrency limits and unique tasks through real workers."""

from __future__ import annotations

import runpy
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from types import SimpleNamespace

import pytest

from celeriac import Celeriac
from celeriac.adapters.amqp import delays
from celeriac.testing import start_worker
from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Site, Worker, lines

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(broker_url, tmp_path, monkeypatch, request):
    """The tasks of `limit_jobs` on each broker, and a function that starts workers for them."""
    backend = request.getfixturevalue("redis_url") if broker_url.startswith("amqp") else broker_url
    monkeypatch.setenv("CELERY_BROKER_URL", broker_url)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", backend)
    jobs = SimpleNamespace(**runpy.run_path(shutil.copy(APPS / "limit_jobs.py", tmp_path), run_name="limit_jobs"))
    site = Site(tmp_path, "limit_jobs", client=jobs.app)

    def start(count, slots=2, options=()):
        names = [f"w{len(site.workers) + n}" for n in range(count)]
        workers = [site.start_worker("-c", str(slots), "-n", name, *options, is_awaited=False) for name in names]
        return [worker.ready() for worker in workers]

    yield jobs, start
    site.close()


def test_the_result_of_a_unique_call_is_kept_for_its_period(redis_url, redis_server, tmp_path, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", redis_url)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", redis_url)
    jobs = SimpleNamespace(**runpy.run_path(shutil.copy(APPS / "limit_jobs.py", tmp_path), run_name="limit_jobs"))
    worker = Worker(tmp_path, "-c", "1", "--", "result_expires=600", app="limit_jobs")
    try:
        results = [jobs.unique.delay(1), jobs.free.delay()]
        assert [result.get(WAIT_S) for result in results] == [1, "free"]
        with redis_server.client() as client:
            unique_s, ordinary_s = (client.ttl(f"celery-task-meta-{result.id}") for result in results)
        assert ordinary_s <= 600 < jobs.unique.unique_for < unique_s
    finally:
        worker.kill_all()
        jobs.app.close()


def most_at_once(notes):
    return max(accumulate(1 if note.startswith("+") else -1 for note in notes))


@pytest.mark.one_store
def test_an_override_prevails_over_a_rate_from_remote_control(cluster):
    jobs, start = cluster
    start(1)
    jobs.app.operations.limits.set(jobs.per_user.name, rate="100/s")
    assert jobs.app.control.rate_limit(jobs.per_user.name, "2/h", reply=True, timeout=WAIT_S, limit=1)
    for result in [jobs.per_user.delay("ann") for _ in range(3)]:
        result.get(WAIT_S)


@pytest.mark.one_store
@pytest.mark.filterwarnings("ignore:.*priorit")  # RabbitMQ's queue has none, so only the worker orders the calls
def test_an_urgent_call_passes_the_limited_backlog_of_its_key_and_of_others(cluster, tmp_path):
    jobs, start = cluster
    with jobs.app.batch():
        for number in range(90):
            jobs.sync.apply_async((number % 30, "backfill"), priority="low")
    start(1)
    eventually(lambda: len(lines(tmp_path / "sync")) >= 3, WAIT_S, "the backfill to begin")

    jobs.sync.apply_async((29, "urgent"), priority="high")
    before = len(lines(tmp_path / "sync"))
    eventually(lambda: "urgent" in lines(tmp_path / "sync"), WAIT_S, "the urgent call")

    assert lines(tmp_path / "sync").index("urgent") - before <= 8  # in turn, it would be the last of its key


@pytest.mark.proof_variants("rabbit")
def test_limits_hold_and_other_tasks_pass(cluster, tmp_path):
    jobs, start = cluster
    hourly = [jobs.hourly.delay(n) for n in range(30)]
    start(1)
    assert jobs.free.delay().get(WAIT_S) == "free"
    hourly[0].get(WAIT_S)
    assert lines(tmp_path / "hourly") == ["0"]

    start(1)
    replies = jobs.app.control.rate_limit(jobs.hourly.name, "100/s", reply=True, timeout=WAIT_S, limit=2)
    assert [list(reply.values()) for reply in replies] == [[{"ok": "new rate limit set successfully"}]] * 2
    users = [jobs.per_user.delay(user) for user in ("ann", "ann", "ann", "ann", "bo")]
    gated = [jobs.gated.delay("open") for _ in range(8)]
    eventually(lambda: len(lines(tmp_path / "gated")) >= 2, 30)
    with ThreadPoolExecutor(4) as threads:
        unique = list(threads.map(jobs.unique.delay, [7] * 8))
    assert [result.get(WAIT_S) for result in unique] == [7] * 8
    (tmp_path / "open").touch()
    for result in (*gated, *hourly, users[-1]):
        result.get(WAIT_S)

    assert most_at_once(lines(tmp_path / "gated")) == 2
    with never_rerun():
        assert sorted(map(int, lines(tmp_path / "hourly"))) == list(range(30))
    eventually(lambda: "ann" in lines(tmp_path / "per_user"), 30)  # the other worker may be slower
    assert sorted(lines(tmp_path / "per_user")) == ["ann", "bo"]
    with never_rerun():
        assert lines(tmp_path / "unique") == ["7"]


@pytest.mark.one_store
def test_the_calls_of_full_keys_start_when_another_worker_gives_up_their_permits(cluster, tmp_path):
    jobs, start = cluster
    users = range(30)
    (holder,) = start(1, slots=len(users), options=("-P", "asyncio", "-Q", "long"))
    start(1)
    for user in users:
        jobs.one_each.apply_async((user, True), queue="long")
    eventually(lambda: len(lines(tmp_path / "one_each")) == len(users))

    time.sleep(1)  # from then on, the permits count as held for long
    for user in (*users, "open"):
        jobs.one_each.delay(user)
    eventually(lambda: "open" in lines(tmp_path / "one_each"))
    with never_rerun():
        assert len(lines(tmp_path / "one_each")) == len(users) + 1

    holder.kill_all()
    eventually(lambda: len(lines(tmp_path / "one_each")) == 2 * len(users) + 1, 30)


@pytest.mark.delays
@pytest.mark.parametrize("broker_url", ["rabbit"], indirect=True)
def test_many_calls_that_wait_long_stay_in_the_delay_queues_of_rabbitmq(cluster, rabbit_vhost, tmp_path):
    jobs, start = cluster
    tenants = 600
    start(1)
    with jobs.app.batch():
        for user in [*range(tenants)] * 2:
            jobs.per_user.apply_async((user,), ignore_result=True)

    def count_deliveries():
        return rabbit_vhost.queue("celery")["message_stats"]["deliver"]

    # The server's counts are up to 5 seconds old. A short delay would end within the second pause.
    eventually(lambda: rabbit_vhost.queue(delays.QUEUES[8]).get("messages") == tenants, 90)
    time.sleep(6)
    deliveries = count_deliveries()
    time.sleep(16)
    assert count_deliveries() == deliveries >= 2 * tenants

    (tmp_path / "open").touch()
    for result in [jobs.gated.delay("open") for _ in range(20)]:
        result.get(WAIT_S)
    assert sorted(map(int, lines(tmp_path / "per_user"))) == list(range(tenants))


def test_limits_work_on_the_memory_broker():
    with Celeriac("memory", broker="memory://limits", set_as_current=False) as app:
        ran = []
        task = app.task(name="note", rate_limit="1/h", rate_scope="global", max_concurrency=1, limit_by="key")(
            lambda key: ran.append(key)  # noqa: PLW0108 - the parameter needs a name
        )
        with start_worker(app, perform_ping_check=False):
            results = [task.delay(key) for key in "aab"]
            results[0].get(WAIT_S)
            results[2].get(WAIT_S)
        with never_rerun():
            assert sorted(ran) == ["a", "b"]


def test_other_tasks_run_while_the_state_store_is_unavailable(caplog):
    with Celeriac(broker="memory://no-state", state_backend="redis://127.0.0.1:1", set_as_current=False) as app:
        limited, free = app.task(name="limited", max_concurrency=1)(lambda: 1), app.task(name="free")(lambda: 2)
        with start_worker(app, perform_ping_check=False):
            waiting = limited.delay()
            eventually(lambda: "because the state store fails" in caplog.text)
            assert free.delay().get(WAIT_S) == 2
            assert waiting.state == "PENDING"


def test_a_redis_broker_is_the_state_store_when_results_are_disabled(redis_url):
    with Celeriac(broker=redis_url, backend="disabled", set_as_current=False) as app:
        task = app.task(name="once", unique_for=60)(lambda: None)
        assert task.delay().id == task.delay().id


def test_a_worker_without_a_state_store_says_what_is_missing(tmp_path):
    shutil.copy(APPS / "limit_jobs.py", tmp_path)
    worker = Worker(tmp_path, "-c", "1", app="limit_jobs", environment={"CELERY_BROKER_URL": "amqp://127.0.0.1:1"})
    try:
        assert worker.process.wait(WAIT_S) == 78
    finally:
        worker.kill_all()
    assert "option rate_scope of task limit_jobs.per_user needs a store" in worker.output()
    assert "set state_backend" in worker.output()


@pytest.mark.never_rerun
@pytest.mark.proof
def test_the_permits_of_a_killed_worker_come_back(cluster, tmp_path):
    jobs, start = cluster
    (first,) = start(1)
    results = [jobs.gated.delay("open") for _ in range(3)]
    eventually(lambda: len(lines(tmp_path / "gated")) == 2)
    (second,) = start(1, slots=3)
    first.kill_all()
    eventually(lambda: lines(tmp_path / "gated").count(f"+ {second.process.pid}") == 2, 30)
    (tmp_path / "open").touch()
    for result in results:
        result.get(WAIT_S)
    assert most_at_once(lines(tmp_path / "gated")[2:]) == 2


@pytest.mark.proof
@pytest.mark.parametrize("end", ["none", "stop", "kill"])
def test_the_reserve_behind_a_long_run_goes_to_another_worker(cluster, tmp_path, end):
    jobs, start = cluster
    notes = tmp_path / "roomy"
    permits = jobs.roomy.max_concurrency
    with jobs.app.batch():
        for number in range(300):
            jobs.roomy.delay(number, "open" if number >= 200 else None)
    start(1, slots=permits + 2, options=("-P", "threads", "-Q", "other"))
    (first,) = start(1, slots=1)
    eventually(lambda: any(f"+ {number}" in lines(notes) for number in range(200, 300)))
    if end == "stop":
        first.process.terminate()
    elif end == "kill":
        first.kill_all()
        notes.unlink()
    for _ in range(permits + 2):
        jobs.roomy.apply_async(("rival", "open"), queue="other")
    eventually(lambda: lines(notes).count("+ rival") >= (permits if end == "kill" else permits - 1), 30)
    (tmp_path / "open").touch()
    eventually(lambda: lines(notes).count("- rival") == permits + 2)
    with never_rerun():
        assert most_at_once(lines(notes)) == permits


def measured_rate(task, notes, count):
    """Send a backlog and return the starts per second, without the first and the last fifth."""
    with task.app.batch():
        for _ in range(count):
            task.delay()
    eventually(lambda: len(lines(notes)) >= count * 4 // 5, 60)
    starts = sorted(map(float, lines(notes)))[count // 5 : count * 4 // 5]
    return (len(starts) - 1) / (starts[-1] - starts[0])


@pytest.mark.proof
@pytest.mark.alone
def test_ten_workers_together_start_fifty_a_second(cluster, tmp_path):
    jobs, start = cluster
    start(10, slots=1)
    rate = measured_rate(jobs.paced, tmp_path / "paced", 1000)
    print(f"{rate:.2f} starts per second")
    assert rate == pytest.approx(50, rel=0.02)


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.alone
def test_two_workers_start_twice_the_rate_of_one(cluster, tmp_path):
    jobs, start = cluster
    start(2, slots=1)
    assert measured_rate(jobs.local, tmp_path / "local", 500) == pytest.approx(40, rel=0.05)
