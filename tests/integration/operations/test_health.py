"""The warnings, and the console's actions on workers, with a real worker on each store."""

from __future__ import annotations

import json
import logging
import time
from contextlib import closing

import pytest

from celeriac._core.model.message import Bury, Settlement
from celeriac._core.monitoring.worker_registry import LOST_S, WorkerRecord, WorkerRegistry
from celeriac.beat import catalog
from celeriac.beat.store_scheduler import StoreScheduler
from celeriac.console import Access, console_app
from celeriac.operations.monitoring import health, workers
from celeriac.worker.observers.presence import make_presence
from support.apps.shop_jobs import make_app
from support.console import NODE, serving, shop_on
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.proof)])
def url(request, tmp_path) -> str:
    return (
        f"sqlite:///{tmp_path}/q.db" if request.param == "sqlite" else request.getfixturevalue(f"{request.param}_url")
    )


def warned(app) -> dict[str, list[str]]:
    return {each.kind: list(each.names) for each in app.operations.health.warnings(timeout_s=WAIT_S)}


def status(app, capsys, *options: str) -> tuple[int, str, str]:
    code = app.start(["status", "-t", "0.2", *options])
    return code, *capsys.readouterr()


@pytest.mark.one_store
def test_each_fault_is_reported_in_python_by_status_and_in_the_console(url, tmp_path, monkeypatch, capsys):
    with shop_on(tmp_path, url) as (app, worker), serving(console_app(app)) as client:
        assert warned(app) == {"no_scheduler": ["nightly"]}
        app.schedules.pause("nightly")
        eventually(app.operations.workers.records, WAIT_S)
        monkeypatch.setattr(workers, "LOST_S", -1.0)  # an old record alone does not make a worker lost
        assert warned(app) == {}

        app.schedules.add("often", "add", 0.01, args=(1, 1))
        monkeypatch.setattr(catalog, "LATE_S", 0.0)
        for queue in ("unserved", "paused"):
            app.send_task("add", (1, 2), queue=queue)
        app.operations.queues.pause("paused")
        for result in [app.send_task("fail", ("declined",)) for _ in range(10)]:
            result.get(WAIT_S, propagate=False)
        worker.kill_all()
        expected = {
            "no_consumer": ["unserved"],
            "lost_worker": [NODE],
            "no_scheduler": ["often"],
            "overdue_schedule": ["often"],
            "failures_rising": ["fail"],
        }
        eventually(lambda: {w.kind: list(w.names) for w in app.operations.health.warnings()} == expected, WAIT_S)
        assert {each["kind"]: each["names"] for each in client.get("/api/warnings").json()["warnings"]} == expected
        code, out, _ = status(app, capsys, "--warnings", "--json")
        assert (code, {each["kind"]: each["names"] for each in json.loads(out)}) == (1, expected)
        code, out, err = status(app, capsys, "--json")
        assert (code, out, err.count("Warning: ")) == (69, "{}\n", len(expected))

        assert status(app, capsys, "--dismiss", NODE)[0] == 0
        assert app.operations.workers.lost() == []
        assert client.post("/api/workers/dismiss", json={"name": NODE}).status_code == 404


@pytest.mark.never_rerun
def test_a_worker_is_changed_and_stopped_from_the_console_and_is_not_lost(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "celeriac.console")
    with shop_on(tmp_path, f"sqlite:///{tmp_path}/q.db") as (app, _):
        with serving(console_app(app, access=Access(token="secret"))) as client:

            def post(path: str, **body):
                return client.post(f"/api/{path}", json=body, auth=("ada", "secret"))

            assert post("workers/resize", name=NODE, by=1).is_success
            assert post("workers/add-queue", name=NODE, queue="mail").is_success
            assert post("workers/remove-queue", name=NODE, queue="celery").is_success
            sent = post("task/send", name="add", args_json="[40, 7102]", queue="mail").json()["id"]
            assert app.AsyncResult(sent).get(WAIT_S) == 7142
            (found,) = app.operations.workers.list(timeout_s=WAIT_S)
            assert (found.concurrency, found.queues) == (3, ["mail"])
            assert post("task/send", name="add", args_json="[1]").status_code == 400
            assert post("task/send", name="celery.map").status_code == 404
            assert post("workers/stop", name=NODE).is_success
        eventually(lambda: all(each.has_stopped for each in app.operations.workers.records()), WAIT_S)
        monkeypatch.setattr(workers, "LOST_S", -1.0)
        assert app.operations.workers.lost() == []
    lines = [record.getMessage() for record in caplog.records if record.name == "celeriac.console"]
    assert [line.startswith("User 'ada' at 127.0.0.1: ") for line in lines] == [True] * 7
    assert lines[4].endswith("failed with status 400")
    assert "7102" not in "".join(lines)


@pytest.mark.never_rerun
def test_a_new_worker_replaces_one_lost_worker_that_differs_only_in_its_host(tmp_path):
    with make_app(broker=f"sqlite:///{tmp_path}/q.db") as app:
        for name, queue in (("web@a", "mail"), ("web@b", "mail"), ("web@0", "other"), ("batch@a", "mail")):
            WorkerRegistry(app._celeriac.state_store.open("test")).write(
                WorkerRecord(name, (queue,), time.time() - 2 * LOST_S)
            )
        successor = make_presence(app, lambda: WorkerRecord("web@c", ("mail",), time.time()), is_listening=True)
        successor.on_node_start()
        eventually(lambda: "web@a" not in {each.name for each in app.operations.workers.records()}, WAIT_S)
        successor.close()
        assert [each.name for each in app.operations.workers.lost(timeout_s=0)] == ["batch@a", "web@0", "web@b"]


@pytest.mark.parametrize(("minutes", "is_rising"), [(2, True), (10, True), (20, True), (40, False)])
def test_failures_that_go_on_are_reported_until_they_are_usual(tmp_path, monkeypatch, minutes, is_rising):
    monkeypatch.setattr(health, "_SAMPLE_MAX", 20)
    now = time.time()
    with make_app(broker=f"sqlite:///{tmp_path}/q.db") as app, closing(app._celeriac.make_broker()) as broker:
        broker.open()
        for age_s in range(minutes * 60, 0, -10):
            app.send_task("fail", ("declined",))
            (delivery,) = broker.take(["celery"], 1, 0)
            with monkeypatch.context() as patch:
                patch.setattr(time, "time", lambda at=now - age_s: at)
                broker.settle([Settlement(delivery.receipt, Bury("declined", failed=True))])
        assert ("failures_rising" in warned(app)) is is_rising


def test_a_restart_of_the_scheduler_or_a_worker_gives_no_health_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "LOST_S", 3600.0)
    with make_app(broker=f"sqlite:///{tmp_path}/q.db") as app:
        scheduler = StoreScheduler(app)
        scheduler.tick()
        scheduler.close()
        app.send_task("add", (1, 2))
        WorkerRegistry(app._celeriac.state_store.open("test")).write(
            WorkerRecord("web@a", ("celery",), time.time(), has_stopped=True)
        )
        assert warned(app) == {}


@pytest.mark.proof
def test_without_kept_failures_the_history_shows_that_they_rise(rabbit_url, redis_url, tmp_path):
    with shop_on(tmp_path, rabbit_url, backend=redis_url, task_acks_on_failure=False) as (app, _):
        for _ in range(10):
            app.send_task("fail", ("declined",))
        expected = {"no_scheduler", "failures_rising"}
        eventually(lambda: {each.kind for each in app.operations.health.warnings()} == expected, WAIT_S)
