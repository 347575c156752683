"""The counts of a queue and the age of its oldest ready task are the same on each broker, and wherever they are shown."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import pytest
import redis

from celeriac import Celeriac, Limit, chain
from celeriac._core.monitoring import counts
from celeriac._core.monitoring.worker_registry import Holding, WorkerRegistry
from celeriac.console import console_app
from celeriac.result.counters import make_counter
from celeriac.result.diagnosis import data_formats
from support.apps.counted_jobs import make_app
from support.console import serving
from support.counted import counts_of, send, working
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_store]

STORES = [
    "sqlite",
    "redis",
    "postgres",
    *(pytest.param(name, marks=pytest.mark.proof) for name in ("mariadb", "mysql")),
]


@pytest.fixture(params=STORES)
def url(request, tmp_path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/q.db"
    if request.param == "redis":
        return request.getfixturevalue("redis_url")
    return request.getfixturevalue(f"{request.param}_server").new_database()


@pytest.fixture
def app(url) -> Iterator[Celeriac]:
    with make_app(url) as app:
        yield app


def age_s(app: Celeriac) -> float | None:
    return app.operations.queues.stats("celery", interval_s=0)[0].oldest_age_s


def test_an_autoscaler_sees_the_ready_tasks_behind_more_blocked_ones_than_it_counts(app):
    send(app, "ordered", 7, "a")
    send(app, "fair", 1, "b")
    send(app, "plain", 2)
    counter = make_counter(app, app._celeriac.producer.broker, data_formats, imports_tasks=False)
    assert [counter.count_ready(["celery", "mail"], limit, ()) for limit in (3, 5, 100)] == [3, 4, 4]
    app.operations.queues.pause("celery")
    assert counter.count_ready(["celery"], 3, ()) == 0


def test_tasks_that_wait_for_their_turn_a_limit_or_a_pause_are_blocked(app, capsys):
    send(app, "ordered", 4, "a")
    send(app, "ordered", 2, "b")
    assert counts_of(app) == {"ready": 2, "blocked": 4}
    send(app, "capped", 5, "a")
    assert counts_of(app) == {"ready": 4, "blocked": 7}
    send(app, "fair", 3, "c")
    app.tasks["plain"].apply_async(countdown=3600)
    app.tasks["plain"].apply_async(countdown=0.05)
    eventually(lambda: counts_of(app) == {"ready": 8, "blocked": 7, "delayed": 1}, WAIT_S)
    app.operations.queues.pause("celery", key="account=c")
    (waiting,) = send(app, "plain", 1)
    expected = {"ready": 6, "blocked": 10, "delayed": 1, "running": 0}

    assert app.start(["queues", "--json", "--interval", "0"]) == 0
    assert json.loads(capsys.readouterr().out)[0].items() >= expected.items()
    assert "(6 ready, 10 blocked)" in app.operations.tasks.why(waiting).text
    with serving(console_app(app)) as client:
        assert client.get("/api/queues").json()["queues"][0].items() >= expected.items()

    app.operations.queues.pause("celery")
    assert (counts_of(app), age_s(app)) == ({"blocked": 16, "delayed": 1}, None)


@pytest.mark.parametrize("by", [None, "host"])
def test_a_long_backlog_that_is_not_set_aside_yet_is_blocked_by_its_limit(app, by):
    limit = Limit("egress", rate="2/s", by=by)
    deliver = app.task(name="deliver", fair_by="account", limits=[limit], shared=False)(lambda account, host: None)
    deliver.delay_many([("a", "example.com")] * 300)
    assert counts_of(app) == {"ready": 2, "blocked": 298}

    # Even if none can start, one call stays ready, so that an autoscaler starts a worker for what is behind them.
    app.operations.queues.pause_task("deliver")
    assert counts_of(app) == {"ready": 1, "blocked": 299}

    app.tasks["fair"].delay_many([("a",)] * 300)
    assert 200 < counts_of(app)["ready"] < 400


def test_a_backlog_stays_ready_while_workers_claim_its_first_messages(app, monkeypatch):
    app.tasks["fair"].delay_many([("a",)] * 50)
    lanes = app._celeriac.producer.broker().lanes
    total, (lane,) = lanes.count_lanes("celery", 10)
    # A database reads the first message after the count, when it may be gone.
    monkeypatch.setattr(type(lanes), "count_lanes", lambda *_: (total, [lane._replace(first=None)]))
    assert counts_of(app) == {"ready": 50}


def test_lanes_beyond_those_that_are_examined_are_estimated(app, monkeypatch):
    monkeypatch.setattr(counts, "LANES_MAX", 3)
    for account in range(10):
        send(app, "ordered", 4, account)
    assert counts_of(app) == {"ready": 10, "blocked": 30}
    assert app.operations.queues.get("celery").is_estimate


def test_a_worker_has_only_what_it_runs_and_the_age_is_that_of_a_ready_workflow_step(app, url, tmp_path):
    gate = str(tmp_path / "gate")
    send(app, "paced", 6)
    send(app, "capped", 7, "a", gate)
    send(app, "ordered", 3, "a", gate)
    assert counts_of(app) == {"ready": 9, "blocked": 7}, "a plain rate limit holds nothing back without a worker"
    with working(tmp_path, url, "-P", "threads", "-c", "6"):
        # The counts come from several readings, which disagree if the worker claims a task between them.
        settled = {"celery": Holding(claimed=5, limited=2, deferred=0)}
        registry = WorkerRegistry(app._celeriac.state_store.open("test"))
        eventually(lambda: [each.holdings for each in registry.read()] == [settled], WAIT_S)
        eventually(lambda: counts_of(app) == {"blocked": 12, "running": 3}, WAIT_S)
        assert age_s(app) is None

        started_at = time.time()
        chain(app.tasks["plain"].si(), app.tasks["mail"].si()).delay()
        eventually(lambda: counts_of(app, "mail") == {"ready": 1}, WAIT_S)
        (stats,) = app.operations.queues.stats("mail", interval_s=0)
        assert 0 <= stats.oldest_age_s <= time.time() - started_at + 0.01


def test_the_age_leaves_out_older_tasks_that_are_blocked(app):
    send(app, "fair", 2, "c")
    app.operations.queues.pause("celery", key="account=c")
    time.sleep(0.1)
    started_at = time.time()
    send(app, "plain", 1)
    time.sleep(0.02)
    assert 0.01 <= age_s(app) <= time.time() - started_at + 0.01


@pytest.mark.parametrize("blocked_by", ["order", "paused lane", "paused queue"])
def test_the_age_leaves_out_the_time_for_which_a_task_was_seen_blocked(app, blocked_by):
    queues = app.operations.queues
    first, _ = send(app, "ordered", 2, "a")
    lane = "account=a" if blocked_by == "paused lane" else None
    if blocked_by != "order":
        queues.pause("celery", key=lane)
    time.sleep(0.3)
    blocked_at = time.time()
    assert counts_of(app)["blocked"]
    if blocked_by == "order":
        queues.deleting("celery", [first]).run()
    else:
        queues.resume("celery", key=lane)
    for waited_s in (0.02, 0.04):
        time.sleep(0.02)
        assert waited_s <= age_s(app) <= time.time() - blocked_at


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_retried_failure_does_not_make_a_queue_old_that_was_seen_empty(app, url, tmp_path):
    (failed,) = send(app, "fail", 1)
    with working(tmp_path, url, "-c", "1") as worker:
        eventually(lambda: app.operations.queues.get("celery").failed, WAIT_S)
        assert worker.stop() == 0
    empty_at = time.time()
    assert counts_of(app) == {}
    assert app.start(["retry", failed]) == 0
    assert age_s(app) <= time.time() - empty_at


def test_queues_that_tasks_and_routes_name_are_listed_while_they_are_empty(app):
    assert [each.queue for each in app.operations.queues.list(configured=True)] == ["celery", "mail", "reports"]


def test_a_backlog_stays_ready_while_a_worker_searches_it_for_coroutines(redis_url, tmp_path):
    store = f"sqlite:///{tmp_path}/state.db"
    with make_app(redis_url, store) as app:
        send(app, "plain", 30, None, str(tmp_path / "gate"))
        registry = WorkerRegistry(app._celeriac.state_store.open("test"))
        searching = {"celery": Holding(claimed=1, limited=0, deferred=0, skipped=29)}
        # A coroutine that keeps waiting keeps its pool in use.
        app.operations.queues.pause("mail")
        app.send_task("fetch", queue="mail")
        # With a fixed prefetch, each search holds the tasks for half a second.
        with working(
            tmp_path, redis_url, "-c", "1", "--prefetch-multiplier", "1", "-Q", "celery,mail", state_store=store
        ):
            eventually(lambda: [each.holdings for each in registry.read()] == [searching], WAIT_S)
            broker_admin = app._celeriac.producer.broker().admin

            def ready_during_a_search() -> int | None:
                before = broker_admin.depth(["celery"])[0].ready
                ready = app.operations.queues.get("celery").ready
                return ready if before == broker_admin.depth(["celery"])[0].ready == 0 else None

            eventually(lambda: ready_during_a_search() == 29, WAIT_S)


@pytest.mark.delays
def test_on_rabbitmq_the_workers_tell_what_runs_and_what_a_limit_holds_back(rabbit_url, tmp_path):
    store = f"sqlite:///{tmp_path}/state.db"
    with make_app(rabbit_url, store) as app, working(tmp_path, rabbit_url, "-c", "2", state_store=store):
        send(app, "plain", 1, None, str(tmp_path / "gate"))
        send(app, "paced", 5)
        eventually(lambda: counts_of(app) == {"blocked": 4, "running": 1}, WAIT_S)


def test_on_rabbitmq_a_new_process_finds_the_queues_that_only_a_task_or_a_worker_names(rabbit_url, tmp_path):
    store = f"sqlite:///{tmp_path}/state.db"
    with make_app(rabbit_url, store) as sender:
        with working(tmp_path, rabbit_url, "-c", "1", "-Q", "extra", state_store=store) as worker:
            kept = sender.tasks["plain"].apply_async((None, str(tmp_path / "gate")), queue="extra").id
            eventually(sender.operations.workers.running, WAIT_S)
            sender.operations.tasks.terminate_and_keep(kept)
            eventually(lambda: sender.operations.queues.list("extra")[0].dead, WAIT_S)
            assert worker.stop() == 0  # a kill could come between the dead letter and the acknowledgement
        send(sender, "mail", 2)
    with make_app(rabbit_url, store) as app:
        assert ["mail"] in [each.names for each in app.operations.health.warnings() if each.kind == "no_consumer"]
    with make_app(rabbit_url, store) as app:
        assert app.start(["retry", kept]) == 0
        ready = {each.queue: each.ready for each in app.operations.queues.list() if each.ready}
        assert ready == {"extra": 1, "mail": 2}


def test_on_rabbitmq_without_a_state_store_the_workers_are_asked_what_runs(rabbit_url, tmp_path):
    with make_app(rabbit_url) as app, working(tmp_path, rabbit_url, "-c", "1"):
        send(app, "plain", 1, None, str(tmp_path / "gate"))
        eventually(lambda: counts_of(app) == {"running": 1}, WAIT_S)


@pytest.mark.parametrize("url", ["redis"], indirect=True)
def test_autoscale_grows_for_ready_tasks_only(app, url, tmp_path):
    def scaler() -> dict[str, int]:
        (stats,) = app.control.inspect(timeout=WAIT_S, limit=1).stats().values()
        return stats["autoscaler"]

    gate = str(tmp_path / "gate")
    send(app, "ordered", 30, "a", gate)
    with working(tmp_path, url, "-P", "threads", "--autoscale=8,1"):
        eventually(lambda: counts_of(app) == {"blocked": 29, "running": 1}, WAIT_S)
        eventually(lambda: scaler()["qty"] == 1, WAIT_S)
        assert scaler()["current"] <= 2
        send(app, "plain", 3, None, gate)
        eventually(lambda: counts_of(app) == {"blocked": 29, "running": 4}, WAIT_S)


@pytest.mark.parametrize("url", ["redis"], indirect=True)
def test_the_redis_list_is_not_empty_while_a_plain_rate_limit_holds_tasks_back(app, url, tmp_path):
    send(app, "paced", 20)
    with redis.Redis.from_url(url) as outside, working(tmp_path, url, "-c", "1") as worker:
        eventually(lambda: counts_of(app) == {"blocked": 19}, WAIT_S)
        eventually(lambda: outside.llen("celery") == 1, WAIT_S)
        assert worker.stop() == 0
        assert (outside.llen("celery"), counts_of(app)) == (19, {"ready": 19})
