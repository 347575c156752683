"""Fair shares, order and limited backlogs through real workers."""

from __future__ import annotations

import re
import runpy
import shutil
from types import SimpleNamespace

import pytest

from celeriac import Celeriac
from celeriac.app.migrate import migrate_tasks
from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, Worker, lines

pytestmark = pytest.mark.slow

proof = pytest.mark.proof
STORES = ["sqlite", "redis", "postgres"]
MAINLY_REDIS = ["redis", pytest.param("sqlite", marks=proof), pytest.param("postgres", marks=proof)]


@pytest.fixture(params=["two pools", pytest.param("one pool", marks=proof)])
def pools(request, monkeypatch):
    """Decide whether the app has coroutine tasks, for which its workers have a second pool."""
    monkeypatch.setenv("LANE_POOLS", request.param)


@pytest.fixture(params=[None, "low"])
def default_priority(request, monkeypatch):
    if request.param:
        monkeypatch.setenv("LANE_PRIORITY", request.param)


@pytest.fixture
def cluster(tmp_path, monkeypatch, request, pools):
    """The tasks of `lane_jobs` on a store, and a function that starts a worker for them."""
    store = request.param
    url = f"sqlite:///{tmp_path}/celeriac.db" if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    monkeypatch.setenv("CELERY_BROKER_URL", url)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", url)
    jobs = SimpleNamespace(**runpy.run_path(shutil.copy(APPS / "lane_jobs.py", tmp_path), run_name="lane_jobs"))
    site = Site(tmp_path, "lane_jobs", client=jobs.app)

    def start(*options):
        name, lease = f"w{len(site.workers)}", f"worker_lease_s={2 * SCALE}"
        return site.start_worker("-c", "2", "-n", name, *options, "--", lease)

    yield jobs, start
    site.close()


def in_turn(numbers):
    return [f"{sign}{n}" for n in numbers for sign in "+-"]


@pytest.mark.never_rerun
@pytest.mark.parametrize("cluster", STORES, indirect=True)
def test_a_retry_with_backoff_is_not_overtaken_after_a_kill_and_delays_no_other_key(cluster, tmp_path):
    jobs, start = cluster
    jobs.flaky.delay("ann", "ready")
    jobs.post.delay("bo", 0, "open")
    results = [jobs.post.delay(account, n) for account in ("ann", "bo") for n in (1, 2)]
    first = start()
    eventually(lambda: len(lines(tmp_path / "ann")) >= 2 and lines(tmp_path / "bo"), 30)
    first.kill_all()
    start()
    jobs.post.delay("cy", 0).get(WAIT_S)
    eventually(lambda: lines(tmp_path / "bo") == ["+0", "+0"], 30)
    (tmp_path / "next").write_text("done")
    (tmp_path / "next").rename(tmp_path / "ready")
    (tmp_path / "open").touch()
    for result in results:
        result.get(WAIT_S)
    assert lines(tmp_path / "bo") == ["+0", *in_turn(range(3))]
    tried, rest = lines(tmp_path / "ann")[:-5], lines(tmp_path / "ann")[-5:]
    assert (set(tried), rest) == ({"tried"}, ["done", *in_turn((1, 2))])


@pytest.mark.parametrize("cluster", MAINLY_REDIS, indirect=True)
@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(name, marks=proof) for name in ("threads", "solo", "gevent"))]
)
def test_an_order_holds_across_workers_pools_prefetch_and_a_shutdown(cluster, tmp_path, pool):
    jobs, start = cluster
    first = start("-P", pool, "--prefetch-multiplier", "8")
    start()
    results = [(jobs.post if n % 3 else jobs.post_later).delay(key, n) for n in range(30) for key in "abcd"]
    assert first.stop() == 0
    for result in results:
        result.get(WAIT_S)
    with never_rerun():
        assert [lines(tmp_path / key) for key in "abcd"] == [in_turn(range(30))] * 4


@proof
@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_the_next_task_starts_only_after_a_time_limit_has_ended_its_predecessor(cluster, tmp_path, pool):
    jobs, start = cluster
    jobs.slow.delay("ann")
    last = jobs.post.delay("ann", 1)
    start("-P", pool)
    last.get(WAIT_S)
    with never_rerun():
        assert lines(tmp_path / "ann") == ["+slow", "-slow", "+1", "-1"]


@pytest.mark.parametrize("cluster", MAINLY_REDIS, indirect=True)
def test_a_backlog_delays_no_other_tenant_and_a_deleted_one_leaves_no_delay(cluster, tmp_path):
    jobs, start = cluster
    with Celeriac("old", set_as_current=False) as old:  # it knows no lanes
        posts = [jobs.app.AsyncResult(old.send_task(jobs.post.name, ["ann", n]).id) for n in range(10)]
    with jobs.app.batch():
        for _ in range(300):
            jobs.export.delay("big")
            jobs.sync.delay("big", "never")
    small = [jobs.export.delay("small"), jobs.sync.delay("small", ".")]
    worker = start()
    for result in (*posts, *small):
        result.get(WAIT_S)
    with never_rerun():
        assert lines(tmp_path / "ann") == in_turn(range(10))
    # The order of the runs says less: a task that was given to the blocked child starts only after its recall.
    taken = re.findall(r"export\[(.+)\] received", worker.output())
    assert taken.index(small[0].id) < 20
    assert sorted(lines(tmp_path / "sync")) == ["big", "small"]
    assert worker.output().count(f"{posts[0].id}] received") == 1

    with jobs.app.batch():
        for _ in range(1500):
            jobs.mail.delay("flood")
    jobs.plain.delay().get(WAIT_S)  # by now the flood is in its lane
    (stats,) = jobs.app.operations.queues.stats("celery", interval_s=0)
    assert stats.depth.delayed == 0
    eventually(lambda: jobs.app.operations.queues.get("celery").blocked > 0, WAIT_S)
    jobs.app.control.purge()
    for result in [jobs.mail.delay("next") for _ in range(10)]:
        result.get(WAIT_S)
    assert lines(tmp_path / "mail").count("flood") < 1000


@pytest.mark.one_store
@pytest.mark.parametrize("cluster", STORES, indirect=True)
def test_urgent_tasks_go_first_and_ordered_ones_by_age_among_the_others(default_priority, cluster, tmp_path):
    jobs, start = cluster
    expected = ["urgent", "also urgent"]
    for n in range(20):
        jobs.record.delay(f"plain {n}")
        last = jobs.record.apply_async([f"ordered {n}"], order_key=n % 7)
        expected += [f"plain {n}", f"ordered {n}"]
    for text in expected[:2]:
        jobs.record.apply_async([text], priority="high")
    start("-c", "1", "--prefetch-multiplier", "1")
    last.get(WAIT_S)
    found = lines(tmp_path / "record")
    assert found[:16] == expected[:16]
    # A later message of a lane is claimed only after its predecessor has ended.
    assert [text for text in found if "plain" in text] == expected[2::2]
    assert found.index("plain 10") < found.index("ordered 10")


@pytest.mark.parametrize("cluster", MAINLY_REDIS, indirect=True)
@pytest.mark.parametrize("pools", ["two pools"], indirect=True)
def test_tenants_keep_their_turns_while_the_worker_looks_for_coroutines(cluster, tmp_path):
    jobs, start = cluster
    with jobs.app.batch():
        for tenant in ["a", "b"] * 600:
            jobs.export.delay(tenant, "open")
    start("-c", "1")
    small = [jobs.export.delay(tenant) for tenant in "cde"]
    assert jobs.greet.delay("c").get(WAIT_S) == "c"
    (tmp_path / "open").touch()
    for result in small:
        result.get(WAIT_S)
    assert set(lines(tmp_path / "export")[:7]) == set("abcde")


@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
def test_a_migration_keeps_the_order(cluster, tmp_path, redis_url):
    jobs, _ = cluster
    ids = [jobs.post.delay("ann", n).id for n in range(5)]
    for is_move in (False, True):
        with jobs.app.connection_for_write(redis_url) as dest:
            dest.broker.admin.purge("celery")
            migrate_tasks(jobs.app.conf.broker_url, dest, app=jobs.app, ack_messages=is_move, timeout=0.1)
            found = [one.message for one in dest.broker.admin.peek("celery", 9, "ready")]
        assert [(one.id, one.ordered) for one in found] == [(each, True) for each in ids]


def test_a_worker_refuses_to_start_on_a_broker_that_cannot_keep_an_order(tmp_path, pools):
    shutil.copy(APPS / "lane_jobs.py", tmp_path)
    addresses = {"CELERY_BROKER_URL": "amqp://127.0.0.1:1", "CELERY_RESULT_BACKEND": f"sqlite:///{tmp_path}/db"}
    worker = Worker(tmp_path, "-c", "1", app="lane_jobs", environment=addresses)
    try:
        assert worker.process.wait(WAIT_S) == 78
    finally:
        worker.kill_all()
    assert "task lane_jobs.post: the amqp broker cannot keep the order" in worker.output()


@pytest.mark.parametrize("cluster", MAINLY_REDIS, indirect=True)
def test_plain_tasks_are_not_overtaken_by_a_flood_of_limited_keys(cluster, tmp_path):
    jobs, start = cluster
    with jobs.app.batch():
        for _ in range(20):
            jobs.plain_work.delay("plain")
        for user in range(100):
            jobs.locked_work.delay(user)
    start()
    eventually(lambda: len(lines(tmp_path / "work")) >= 70, WAIT_S)
    assert lines(tmp_path / "work")[:70].count("plain") == 20


@pytest.mark.parametrize("pools", ["two pools"], indirect=True)
@pytest.mark.parametrize("cluster", ["postgres"], indirect=True)
def test_the_first_coroutine_is_found_beside_a_lane_that_fills_the_other_pool(cluster, tmp_path):
    jobs, start = cluster
    for _ in range(20):
        jobs.export.delay("big", "gate")
    start()
    eventually(lambda: len(lines(tmp_path / "export")) == 2, WAIT_S)
    assert jobs.greet.delay("small").get(timeout=WAIT_S) == "small"
    (tmp_path / "gate").touch()
