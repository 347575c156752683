"""The guide's table of what is checked: each warning reaches `status`, the console, its metrics and the webhook."""

from __future__ import annotations

import json
import os
import re
import shutil
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime, timezone
from typing import get_args

import psycopg
import pytest

from celeriac._core.model.message import Bury, Settlement
from celeriac._core.monitoring import recent_runs
from celeriac.beat import catalog
from celeriac.beat.store_scheduler import StoreScheduler
from celeriac.console import console_app
from celeriac.operations import FailureFilter
from celeriac.operations.monitoring import health, workers
from celeriac.operations.monitoring.warning_monitor import WarningMonitor
from support.apps.troubled_jobs import make_app
from support.console import serving
from support.paths import APPS, ROOT
from support.receivers import webhook_server
from support.scenarios.faults import small_disk
from support.servers.sql import sql
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow


class Watched:
    """An app with a console, a webhook, and two monitors that check when they are told to."""

    def __init__(self, stack: ExitStack, capsys, broker: str, **settings) -> None:
        self._capsys = capsys
        self.webhook = stack.enter_context(webhook_server())
        settings.update(warning_webhook_url=self.webhook.url, warning_check_interval_s=3600)
        self.app = stack.enter_context(make_app(broker, **settings))
        self.client = stack.enter_context(serving(console_app(self.app)))
        self.monitors = [
            stack.enter_context(closing(WarningMonitor(self.app, self.app._celeriac.make_broker))) for _ in range(2)
        ]
        self.check()

    def check(self) -> None:
        for monitor in self.monitors:
            monitor.check()

    def warned(self) -> dict[str, list[str]]:
        return {each.kind: sorted(each.names) for each in self.app.operations.health.warnings()}

    def expect(self, **expected: list[str]) -> dict[str, str]:
        """Wait until each interface has these warnings, and return the texts by kind."""

        def has_all(found: list[dict]) -> bool:
            return expected == {each["kind"]: sorted(each["names"]) for each in found if each["kind"] in expected}

        def in_status() -> list[dict] | None:
            self._capsys.readouterr()
            code = self.app.start(["status", "--warnings", "--json"])
            found = json.loads(self._capsys.readouterr().out)
            return found if code == 1 and has_all(found) else None

        texts = {each["kind"]: each["text"] for each in eventually(in_status, WAIT_S)}
        eventually(lambda: has_all(self.client.get("/api/warnings").json()["warnings"]), WAIT_S)
        series = {f'celeriac_warnings{{kind="{kind}"}} {len(names)}.0' for kind, names in expected.items()}
        eventually(lambda: series <= set(self.client.get("/metrics").text.splitlines()), WAIT_S)
        eventually(lambda: self.check() or all(map(self.webhook.told, expected)), 2 * WAIT_S)
        return texts

    def expect_end(self, kind: str, name: str) -> None:
        """Wait for the end of a warning, which must have been announced once."""
        eventually(lambda: self.check() or self.webhook.told(kind)[1:], 2 * WAIT_S)
        assert self.webhook.told(kind) == [("firing", [name]), ("resolved", [name])]


@pytest.fixture
def watch(capsys, monkeypatch):
    monkeypatch.setattr(health, "_SLOW_STORE_S", WAIT_S)  # the machine may be busy
    with ExitStack() as stack:
        yield lambda broker, **settings: Watched(stack, capsys, broker, **settings)


@contextmanager
def working(folder, url: str, name: str, **environment: str):
    shutil.copy(APPS / "troubled_jobs.py", folder)
    options = ("-c", "1", "-n", f"w@{name}", "-Q", f"celery,{name}")
    worker = Worker(folder, *options, app="troubled_jobs", environment={"TROUBLED_BROKER": url, **environment})
    try:
        yield worker.ready()
    finally:
        worker.kill_all()


def send(app, task: str, count: int, *args, **options) -> list:
    return [app.tasks[task].apply_async(args, **options) for _ in range(count)]


def counted_runs(app) -> int:
    return sum(counts.runs for each in app.operations.workers.records() for counts in each.runs.values())


def warned_kinds(app) -> set[str]:
    return {each.kind for each in app.operations.health.warnings()}


def test_the_table_in_the_guide_has_every_kind():
    rows = re.findall(
        r"^\| (?:Store|Queue|Task|Worker|Schedule) .*",
        (ROOT / "docs/operating/monitoring.md").read_text(),
        re.MULTILINE,
    )
    assert {*re.findall(r"`(\w+)`", "".join(rows)), "not_checked"} == set(get_args(health.WarningKind))


@pytest.mark.parametrize("use", ["results", "tasks in queues", "failures", "other data"])
def test_a_nearly_full_redis_says_what_takes_the_room(make_redis, use):
    server = make_redis({"appendonly": "no"})  # its buffer is in used_memory, and does not count for maxmemory
    with make_app(server.url()) as app, server.client() as client, closing(app._celeriac.make_broker()) as broker:
        broker.open()
        client.mset({f"celery-task-meta-{n}": bytes(3000 if use == "results" else 10) for n in range(3000)})
        if use == "other data":
            client.set("cache", bytes(9_000_000))
        elif use != "results":
            send(app, "hold", 80, os.urandom(40_000).hex())
        while use == "failures" and (taken := broker.take(["celery"], 4, 0)):
            broker.settle([Settlement(each.receipt, Bury("declined", failed=True)) for each in taken])
        client.config_set("maxmemory", 2 * client.info("memory")["used_memory"])
        assert broker.probe() is None
        client.config_set("maxmemory", client.info("memory")["used_memory"])
        assert f"mostly for {use}" in broker.probe().text


def test_a_redis_that_fills_up_is_announced_before_and_while_it_refuses_tasks(make_redis, watch):
    server = make_redis()
    watched = watch(server.url())
    with server.client() as client:
        client.setrange("cache", 90 * 2**20, "x")
        client.config_set("maxmemory", int(client.info("memory")["used_memory"] / 0.95))
        assert watched.expect(store_full=["broker"]).keys() == {"store_full"}
        assert any("of its maxmemory" in text for text in watched.app.operations.servers.check_broker())
        client.config_set("maxmemory", "50mb")
        assert watched.expect(store_failing=["broker"]).keys() == {"store_full", "store_failing"}
        with pytest.raises(Exception, match="`celeriac status` says what uses it"):
            send(watched.app, "poll", 1, retry=False)
        client.delete("cache")
    watched.expect_end("store_failing", "broker")
    watched.expect_end("store_full", "broker")


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("setting", "name"), [("broker", "broker"), ("backend", "result store"), ("state_backend", "state store")]
)
def test_a_store_that_takes_no_writes_is_announced_once_and_a_successor_announces_the_end(
    make_redis, watch, tmp_path, setting, name
):
    server = make_redis()
    watched = watch(**{"broker": f"sqlite:///{tmp_path}/q.db", setting: server.url()})
    with server.client() as client:
        client.config_set("min-replicas-to-write", 1)
        assert "min-replicas-to-write" in watched.expect(store_failing=[name])["store_failing"]
        client.config_set("min-replicas-to-write", 0)
    watched.check()
    watched.monitors.pop(0).close()
    watched.expect_end("store_failing", name)


def test_a_store_that_is_slow_and_then_gone_is_announced(make_redis, watch, monkeypatch):
    server = make_redis()
    watched = watch(server.url())
    monkeypatch.setattr(health, "_SLOW_STORE_S", 0.0)
    watched.expect(slow_store=["broker"])
    server.kill()
    watched.expect(store_failing=["broker"])
    watched.check()
    assert watched.webhook.told("slow_store") == [("firing", ["broker"])]
    server.start()
    watched.expect_end("store_failing", "broker")


def test_a_read_only_database_is_announced(postgres_server, postgres_url, watch):
    def set_read_only(value: str) -> None:
        name = postgres_url.rpartition("/")[2]
        sql(postgres_server.root, f"ALTER DATABASE {name} SET default_transaction_read_only = {value}")
        sql(
            postgres_server.root,
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = :name",
            name=name,
        )

    watched = watch(postgres_url)
    assert watched.warned() == {}
    set_read_only("on")
    try:
        assert "read-only" in watched.expect(store_failing=["broker"])["store_failing"]
    finally:
        set_read_only("off")
    watched.expect_end("store_failing", "broker")


@pytest.mark.one_store
@pytest.mark.parametrize("store", ["postgres", "redis"])
def test_a_login_that_may_only_read_gets_the_other_warnings_and_announces_none(store, request, make_redis, watch):
    server = make_redis() if store == "redis" else None
    url = server.url() if server else request.getfixturevalue("postgres_url")
    with make_app(url) as app:
        app.schedules.add("daily", "poll", 86400)
        app.operations.health.warnings()  # creates the tables
    if server:
        with server.client() as client:
            client.execute_command("ACL SETUSER reader on >secret ~* &* +@all -@write")
        url = url.replace("://", "://reader:secret@")
    else:
        reader = f"reader_{os.urandom(4).hex()}"
        sql(url, f"CREATE USER {reader} IN ROLE pg_read_all_data")
        url = url.replace("test@", f"{reader}@")
    watched = watch(url)
    assert watched.warned() == {"no_scheduler": ["daily"]}
    watched.app.operations.servers.check_broker()
    watched.app.operations.servers.check_backend()
    watched.check()
    assert watched.webhook.bodies == []


@pytest.mark.parametrize(
    "table", [pytest.param("celeriac.celeriac_message", marks=pytest.mark.proof), "celery_taskmeta"]
)
def test_a_table_that_is_locked_against_writes_is_a_failing_store(postgres_url, table):
    with make_app(postgres_url) as app, closing(app._celeriac.make_broker()) as broker:
        broker.open()
        broker.probe()
        with psycopg.connect(postgres_url.replace("+psycopg", "")) as other:
            other.execute(f"LOCK {table} IN SHARE MODE")
            assert app.operations.health.warnings()[0].kind == "store_failing"


def test_a_redis_that_has_evicted_keys_is_reported_although_it_has_room(make_redis):
    server = make_redis({"maxmemory-policy": "allkeys-lru"})
    with make_app(server.url()) as app, server.client() as client, closing(app._celeriac.make_broker()) as broker:
        client.set("lost", "1")
        client.config_set("maxmemory", 1)
        eventually(lambda: not client.exists("lost"), WAIT_S)
        client.config_set("maxmemory", "100mb")
        broker.open()
        assert "loses data" in broker.probe().text
        client.config_set("maxmemory-policy", "noeviction")
        assert broker.probe() is None


@pytest.mark.never_rerun
def test_a_worker_that_has_lost_a_right_is_named(make_redis, tmp_path):
    def failing() -> list:
        send(app, "render", 1)
        return [list(each.names) for each in app.operations.health.warnings() if each.kind == "failing_worker"]

    server = make_redis()
    with make_app(server.url()) as app, server.client() as client:
        client.execute_command("ACL SETUSER worker on >secret ~* &* +@all")
        with working(tmp_path, server.url().replace("://", "://worker:secret@"), "good"):
            client.execute_command("ACL SETUSER worker -@hash")
            eventually(lambda: failing() == [["w@good"]], WAIT_S)
            client.execute_command("ACL SETUSER worker +@all")
            eventually(lambda: not failing(), WAIT_S)


@pytest.mark.proof
@pytest.mark.parametrize("ready", [0, 1])
def test_more_delayed_tasks_than_are_counted_need_no_worker(redis_url, ready):
    with make_app(redis_url) as app:
        send(app, "render", ready)
        with app.batch():
            send(app, "render", 10_100, countdown=86400)
        assert sum(each.kind == "no_consumer" for each in app.operations.health.warnings()) == ready


def test_a_schedule_fails_also_by_a_single_run_by_expiry_and_by_long_retries(tmp_path):
    def have_all_run() -> bool:
        scheduler.tick()
        return all(each.last_task_id for each in app.schedules.list() if not each.name.startswith("celery."))

    def failing() -> set[str]:
        return {
            name
            for each in app.operations.health.of_schedules()
            if each.kind == "failing_schedule"
            for name in each.names
        }

    url = f"sqlite:///{tmp_path}/q.db"
    with make_app(url) as app, closing(StoreScheduler(app)) as scheduler:
        app.schedules.add("single", "fail", datetime.now(timezone.utc))
        app.schedules.add("expires", "render", 0.2, options={"expires": 0.0001})
        for task in ("retried", "render", "poll"):
            app.schedules.add(task, task, 0.2)
        eventually(have_all_run, WAIT_S)
        with working(tmp_path, url, "good"):
            eventually(lambda: failing() == {"single", "expires"}, WAIT_S)
            send(app, "retried", 1, retries=3)
            eventually(lambda: failing() == {"single", "expires", "retried"}, WAIT_S)


def test_a_disk_that_fills_up_under_sqlite_is_announced(watch):
    with small_disk(16 * 1024) as folder:
        watched = watch(f"sqlite:///{folder}/q.db")
        assert watched.warned() == {}
        (folder / "logs").write_bytes(bytes(shutil.disk_usage(folder).free - 1_500_000))
        assert "MB left on its disk" in watched.expect(store_full=["broker"])["store_full"]
        (folder / "more logs").write_bytes(bytes(shutil.disk_usage(folder).free))
        assert "no space" in watched.expect(store_failing=["broker"])["store_failing"]
        (folder / "logs").unlink()
        watched.expect_end("store_failing", "broker")


def test_a_purge_on_a_full_disk_says_to_make_room_first(capsys):
    with small_disk(16 * 1024) as folder, make_app(f"sqlite:///{folder}/q.db") as app:
        send(app, "render", 1)
        (folder / "logs").write_bytes(bytes(shutil.disk_usage(folder).free))
        assert app.start(["purge", "-f"]) == 69
        assert "Deleting tasks needs room too" in capsys.readouterr().err
        (folder / "logs").unlink()
        assert app.start(["purge", "-f"]) == 0


@pytest.mark.proof
def test_an_alarm_of_rabbitmq_is_announced(make_rabbit, watch, tmp_path):
    server = make_rabbit()
    watched = watch(server.make_vhost().url(), backend=f"sqlite:///{tmp_path}/q.db")
    assert watched.warned() == {}
    with server.short_of_memory():
        assert "store_failing" in watched.warned()
        assert "low on memory" in watched.expect(store_failing=["broker"])["store_failing"]
    watched.expect_end("store_failing", "broker")


def test_healthy_load_gives_no_warning_and_retry_storms_and_a_broken_worker_do(watch, monkeypatch, tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    watched = watch(url)
    app = watched.app
    with working(tmp_path, url, "good"), working(tmp_path, url, "bad", IS_BROKEN="1"):
        for task in ("poll", "apoll", "expected"):
            send(app, task, 20, queue="good")
        for number in range(90):
            send(app, "flaky", 1, number, queue=("good", "bad")[number % 2])
        eventually(lambda: counted_runs(app) == 150, WAIT_S)
        assert watched.warned() == {}

        storms = ["caught", "retried", "stepped"]
        for task in storms:
            send(app, task, 20, queue="good")
        send(app, "retried", 20, queue="bad")
        eventually(lambda: counted_runs(app) == 230, WAIT_S)
        monkeypatch.setattr(health, "_BRIEF_S", 3600.0)
        assert watched.warned() == {}
        monkeypatch.setattr(health, "_BRIEF_RETRIES_MAX", 30)
        assert watched.warned() == {"retry_storm": ["retried"]}
        monkeypatch.setattr(health, "_BRIEF_S", 0.0)
        assert watched.expect(retry_storm=storms).keys() == {"retry_storm"}

        for result in [*send(app, "render", 11, queue="bad"), *send(app, "render", 1, True, queue="bad")]:
            result.get(WAIT_S, propagate=False)
        send(app, "render", 5, queue="good")
        eventually(lambda: counted_runs(app) == 247, WAIT_S)
        texts = watched.expect(failing_worker=["w@bad"], failures_rising=["render"])
        assert "w@bad (12 of 12 runs of render, against 0 of 5 elsewhere)" in texts["failing_worker"]
        assert len(app.operations.failures.list(FailureFilter(search="w@bad")).tasks) == 12
        assert not app.operations.failures.list(FailureFilter(search="w@")).tasks
        assert {each["worker"] for each in watched.client.get("/api/tasks?tab=failed").json()["tasks"]} == {"w@bad"}
        eventually(
            lambda: (
                [each["latest"]["errors"] for each in watched.client.get("/api/workers").json()["workers"]] == [47, 75]
            ),
            WAIT_S,
        )
        eventually(lambda: app.operations.stats.get("retried").total.retries == 40, WAIT_S)

        app.operations.workers.command("w@bad", "cancel_consumer", {"queue": "celery"}, timeout_s=WAIT_S)
        for queue in ("good", "bad"):
            app.operations.queues.purge(queue)
        eventually(lambda: watched.warned().keys() == {"failures_rising"}, WAIT_S)


def test_a_storm_ends_with_its_tasks_while_others_wait_and_lasts_while_its_own_do(monkeypatch, tmp_path):
    monkeypatch.setattr(health, "_BRIEF_S", 0.0)
    monkeypatch.setattr(recent_runs, "_QUIET_S", 0.0)
    url = f"sqlite:///{tmp_path}/q.db"
    with make_app(url) as app, working(tmp_path, url, "good"):
        send(app, "recovers", 2, 15)
        send(app, "flaky", 20, 0)
        eventually(lambda: counted_runs(app) == 52, WAIT_S)
        send(app, "flaky", 1, 1)
        eventually(lambda: counted_runs(app) == 53, WAIT_S)
        assert [each.names for each in app.operations.health.warnings() if each.kind == "retry_storm"] == [["flaky"]]


def test_maps_of_a_paused_task_are_no_storm(monkeypatch, tmp_path):
    monkeypatch.setattr(health, "_BRIEF_S", 0.0)
    url = f"sqlite:///{tmp_path}/q.db"
    with make_app(url) as app, working(tmp_path, url, "good"):
        app.operations.queues.pause_task("render")
        app.tasks["render"].chunks([()] * 20, 1).delay()
        eventually(lambda: counted_runs(app) >= 20, WAIT_S)
        assert "retry_storm" not in warned_kinds(app)


def test_a_new_worker_is_not_blamed_for_an_outage_that_hits_all(tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    with make_app(url) as app, working(tmp_path, url, "old"), working(tmp_path, url, "new"):
        send(app, "pay", 60, False, queue="old")
        eventually(lambda: counted_runs(app) == 60, WAIT_S)
        send(app, "pay", 10, True, queue="new")
        eventually(lambda: counted_runs(app) == 70, WAIT_S)
        send(app, "pay", 5, True, queue="old")
        eventually(lambda: counted_runs(app) == 75, WAIT_S)
        assert "failing_worker" not in warned_kinds(app)


@pytest.mark.parametrize("keeps_failures", [True, False])
def test_a_schedule_whose_last_run_has_failed_is_announced_until_the_next_run(watch, tmp_path, keeps_failures):
    def run_next() -> str:
        before = app.schedules.get("often").last_task_id
        eventually(lambda: (scheduler.tick(), app.schedules.get("often").last_task_id != before)[1], WAIT_S)
        return app.schedules.get("often").last_task_id

    url = f"sqlite:///{tmp_path}/q.db"
    watched = watch(url, task_keep_failures=keeps_failures)
    app = watched.app
    app.schedules.add("often", "fail", 0.05)
    with closing(StoreScheduler(app)) as scheduler:
        with working(tmp_path, url, "good"):
            task_id = run_next()
            assert task_id in watched.expect(failing_schedule=["often"])["failing_schedule"]
        run_next()
        assert "failing_schedule" not in watched.warned()


def test_what_is_slow_or_absent_is_announced(redis_url, watch, tmp_path, monkeypatch):
    watched = watch(redis_url, warning_queue_age_s={"celery": 0.001}, warning_run_time_s=0.001)
    app = watched.app
    monkeypatch.setattr(catalog, "LATE_S", 0.0)
    app.schedules.add("often", "poll", 0.01)
    with working(tmp_path, redis_url, "good"):
        app.send_task("unknown")
        send(app, "poll", 1, queue="unserved")
        send(app, "hold", 40, str(tmp_path / "never"))
        texts = watched.expect(
            late_queue=["celery"],
            no_consumer=["unserved"],
            long_run=["hold"],
            parked_tasks=["celery"],
            overdue_schedule=["often"],
            no_scheduler=["often"],
        )
        assert "on w@good" in texts["long_run"]
        eventually(app.operations.workers.records, WAIT_S)
    monkeypatch.setattr(workers, "LOST_S", -1.0)
    watched.expect(lost_worker=["w@good"])
