"""Workers that make few periodic requests still count crashes, keep their leases and start countdowns on time."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac.exceptions import WorkerLostError
from support.databases import clean_url
from support.deploy import url_of
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, Worker

pytestmark = pytest.mark.slow

LEASE_S = 1.5 * SCALE
SHORT_LEASE = ("--", f"worker_lease_s={LEASE_S}")


@pytest.fixture(params=["sqlite", "redis", "postgres", "rabbit"])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    is_clean = request.param == "postgres" and request.node.get_closest_marker("clean_store")
    url = (clean_url if is_clean else url_of)(request, request.param, tmp_path)
    backend = f"sqlite:///{tmp_path}/results.db" if request.param == "rabbit" else url
    with closing(Site(tmp_path, APPS / "ordinary_jobs.py", url, backend)) as site:
        yield site


def start_victim(site: Site) -> Worker:
    """Start a worker that takes tasks only once the killer knows its processes, and so kills it without a delay."""
    name = f"victim{len(site.workers)}@test"
    worker = site.start_worker("-c", "2", "-n", name, "-Q", "nothing", *SHORT_LEASE, "task_crash_limit=2")
    eventually(lambda: len(worker.children) == 2)
    processes = [worker.node, *worker.children, worker.process.pid]
    (site.folder / "processes").write_text(" ".join(map(str, processes)))
    site.app.control.add_consumer("celery", destination=[name])
    return worker


def test_a_task_that_kills_its_worker_at_once_becomes_a_dead_letter(site: Site):
    start_victim(site)
    killer = site.send("kill_worker")
    while not killer.ready():
        assert len(site.lines("killer")) <= 3, "only the first crash may go uncounted"
        if site.worker.process.poll() is not None:
            start_victim(site)
        eventually(lambda: site.worker.process.poll() or killer.ready(), WAIT_S)

    assert isinstance(killer.result, WorkerLostError)
    attempts = [int(attempt) for attempt in site.lines("killer")]
    assert attempts == sorted(set(attempts))
    logs = "".join(worker.output() for worker in site.workers)
    assert logs.count("becomes a dead letter") == 1
    assert all(f"(attempt {attempt})" in logs for attempt in attempts[1:])


@pytest.mark.one_store
def test_tasks_at_their_last_attempt_start_together_after_a_hard_deploy(site: Site):
    names = ("first", "second")
    victim = start_victim(site)
    results = [site.send("hold", name) for name in names]
    eventually(lambda: all(map(site.lines, names)), WAIT_S)
    time.sleep(LEASE_S * 0.6)  # so that their crashes are counted

    victim.kill_all()
    start_victim(site)

    eventually(lambda: all(len(site.lines(name)) == 2 for name in names), WAIT_S)
    for name in names:
        site.release(name)
    assert [result.get(WAIT_S) for result in results] == [2, 2]


@pytest.mark.one_store
def test_an_idle_worker_that_has_run_one_short_task_is_not_taken_for_dead(site: Site):
    worker = site.start_worker("-c", "1", *SHORT_LEASE)
    time.sleep(LEASE_S / 2)  # it has renewed its lease as an idle worker
    site.release("short")
    assert site.send("hold", "short").get(WAIT_S) == 1
    time.sleep(LEASE_S * 1.5)
    if site.url.startswith("redis"):
        import redis

        with redis.Redis.from_url(site.url) as client:
            assert client.zrange("celeriac:1:dead-owners", 0, -1) == []
    assert site.send("hold", "short").get(WAIT_S) == 1
    assert "lease" not in worker.output()


@pytest.mark.proof_variants("sqlite|postgres")
def test_a_countdown_does_not_wait_for_the_last_task_of_a_stopping_worker(site: Site):
    old_worker = site.start_worker("-c", "2", "-n", "old@test")
    last_task = site.send("hold", "last")
    eventually(lambda: site.lines("last"))
    countdown = site.send("timed", time.time(), 0, countdown=0.9)  # RabbitMQ delivers this one at once
    old_worker.process.terminate()
    site.start_worker("-c", "1", "-n", "new@test")
    assert countdown.get(WAIT_S) >= 0.9
    site.release("last")
    assert last_task.get(WAIT_S) == 1


@pytest.mark.proof
@pytest.mark.alone
@pytest.mark.clean_store("an unused pool on RabbitMQ and a long transaction on PostgreSQL are known to delay tasks")
@pytest.mark.parametrize("countdown_s", [1, 2])
def test_countdowns_start_on_time_although_workers_are_often_full(request, site: Site, countdown_s: int):
    if site.url.startswith("amqp") and countdown_s == 1:
        reason = "the task waits in a worker, which may be full when it is due (docs/design/rabbitmq.md)"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=False))

    for number in range(3):
        site.start_worker("-c", "1", "-n", f"w{number}@test")
    chance = random.Random(1)
    results = []
    for _ in range(60):  # at most two run at once, so one worker is always free
        results.append(site.send("timed", time.time() + countdown_s, chance.uniform(0.3, 0.55), countdown=countdown_s))
        time.sleep(0.3)
    delays_s = [result.get(WAIT_S) for result in results]
    assert min(delays_s) >= 0
    assert statistics.quantiles(delays_s, n=10)[-1] < 0.1, sorted(delays_s)
