"""What real workers record of wait, run time, CPU time and memory, and how it is shown."""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from celeriac import Celeriac, chain
from celeriac._core.monitoring.history.stats import StatsWriter
from celeriac._core.monitoring.stats import Summary, SummaryTable
from celeriac.cli import main
from support.apps.stats_jobs import LEAK_BYTES
from support.databases import new_url
from support.paths import APPS
from support.servers.ports import free_port
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow


@contextmanager
def worker_on(folder: Path, url: str, *options: str, **environment: str) -> Iterator[tuple[Celeriac, Worker]]:
    shutil.copy(APPS / "stats_jobs.py", folder)
    environment |= {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": url}
    worker = Worker(folder, *options, app="stats_jobs", environment=environment)
    try:
        with Celeriac(broker=url, backend=url, set_as_current=False) as app:
            yield app, worker.ready()
    finally:
        worker.kill_all()


def run_all(app: Celeriac, calls: list[tuple[object, ...]], **options: object) -> list[str]:
    results = [app.send_task(name, args, **options) for name, *args in calls]
    for result in results:
        result.get(WAIT_S, propagate=False)
    return [result.id for result in results]


@pytest.fixture(scope="module")
def shop(tmp_path_factory) -> Iterator[Celeriac]:
    """An app whose one child has run a bit of everything, and whose worker has stopped."""
    folder = tmp_path_factory.mktemp("stats")
    with worker_on(folder, f"sqlite:///{folder}/celeriac.db", "-c", "1") as (app, worker):
        run_all(app, [("report", f"tenant-{number}") for number in range(300)])
        run_all(app, [("report", "globex", 0.1)] * 5 + [("compute", 0.1)] * 2 + [("leak",), ("borrow",)] * 7)
        run_all(app, [("fair", "acme"), ("secret", "hunter2"), ("coroutine", 7), ("report", {"token": "hunter2"})])
        run_all(app, [("report", "hunter2")], argsrepr="(...)")
        run_all(app, [("hang",)])
        assert worker.stop() == 0
        yield app


def test_cpu_time_and_memory_are_charged_to_the_task_that_used_them(shop):
    tasks = {each.name: each for each in shop.operations.stats.list()}
    assert {name: (each.runs, each.failures) for name, each in tasks.items()} == {
        "report": (307, 0),
        "compute": (2, 0),
        "leak": (7, 0),
        "borrow": (7, 0),
        "fair": (1, 1),
        "secret": (1, 0),
        "coroutine": (1, 0),
        "hang": (1, 1),
    }
    assert tasks["compute"].cpu_s >= 0.2
    assert tasks["leak"].memory_growth_bytes == pytest.approx(7 * LEAK_BYTES, rel=0.1)
    assert abs(tasks["borrow"].memory_growth_bytes) < LEAK_BYTES
    assert (tasks["coroutine"].cpu_s, tasks["coroutine"].memory_growth_bytes) == (None, None)
    assert tasks["hang"].run_max_s >= 0.2
    assert tasks["borrow"].wait_p95_s >= 0.3  # behind the runs that sleep and compute
    assert shop.operations.stats.list("7d", sort="memory")[0] == tasks["leak"]


def test_the_slow_value_among_many_and_the_leaking_task_are_found(shop):
    slow, growing = shop.operations.stats.outliers()
    assert (slow.kind, slow.task, slow.split_by, slow.stats.name) == ("slow_value", "report", "tenant", "globex")
    assert slow.stats.cpu_s < slow.stats.run_total_s / 2
    assert (growing.kind, growing.task) == ("memory_growth", "leak")
    report = shop.operations.stats.get("report", "24h")
    assert sum(each.runs for each in [*report.values, report.other_values]) == 307
    assert sum(point.stats.runs for point in shop.operations.stats.get("report", value="globex").points) == 5


def test_runs_are_split_by_the_fair_key_but_never_by_what_is_hidden(shop):
    values = {name: shop.operations.stats.get(name).values for name in ("fair", "coroutine", "secret")}
    assert {name: [each.name for each in found] for name, found in values.items()} == {
        "fair": ["acme"],
        "coroutine": ["7"],
        "secret": [],
    }
    store = shop._celeriac.state_store.open("this test")
    assert b"hunter2" not in b"".join(store.unscoped().get_many(list(store.scan("stats:"))))


def test_the_history_has_the_wait_and_usage_of_a_run(shop):
    for run in shop.history.search(name="compute").runs:
        assert run.cpu_s >= 0.1
        assert run.wait_s > 0
    grown = [run.memory_growth_bytes for run in shop.history.search(name="leak").runs]
    assert grown == [pytest.approx(LEAK_BYTES, rel=0.2)] * 7


def test_top_lists_tasks_and_values(shop, capsys):
    assert main(["top", "--sort", "memory", "-n", "1"], app=shop) == 0
    printed = capsys.readouterr()
    assert [line.split()[:2] for line in printed.out.splitlines()] == [["task", "runs"], ["leak", "7"]]
    assert "report is slow for tenant=globex" in printed.err
    assert "leak has kept 5" in printed.err
    assert main(["top", "report", "--period", "7d", "--sort", "time"], app=shop) == 0
    rows = [line.split()[:2] for line in capsys.readouterr().out.splitlines()]
    assert rows[:3] == [["tenant", "runs"], ["(all)", "307"], ["globex", "5"]]
    assert main(["top", "--json", "--sort", "runs"], app=shop) == 0
    assert json.loads(capsys.readouterr().out)["tasks"][0]["runs"] == 307
    assert main(["top", "misspelt"], app=shop) == 1
    assert "No run of misspelt" in capsys.readouterr().err


@pytest.mark.one_store
@pytest.mark.parametrize("server", ["redis", "postgres"])
def test_statistics_are_on_by_default_and_threads_have_cpu_time_but_no_memory(request, tmp_path, server):
    url = request.getfixturevalue("redis_url") if server == "redis" else new_url(request, server, tmp_path)
    with worker_on(tmp_path, url, "-P", "threads", "-c", "2") as (app, worker):
        run_all(app, [("compute", 0.1), ("report", "acme", 0.2)] * 2)
        assert worker.stop() == 0
        compute, report = app.operations.stats.list(sort="cpu")
        assert (compute.name, compute.runs, compute.memory_growth_bytes) == ("compute", 2, None)
        assert compute.cpu_s >= 0.2
        assert report.cpu_s < 0.1
        assert [(each.name, each.runs) for each in app.operations.stats.get("report").values] == [("acme", 2)]


@pytest.mark.one_store
@pytest.mark.parametrize("server", ["sqlite", "redis", "postgres"])
def test_the_wait_of_a_step_a_retry_and_an_own_id_counts_from_when_it_was_queued(request, tmp_path, server):
    url = f"sqlite:///{tmp_path}/c.db" if server == "sqlite" else request.getfixturevalue(f"{server}_url")
    with worker_on(tmp_path, url, "-c", "1", "--task-history") as (app, worker):
        started_at = time.time()
        steps = [app.signature(name, args, immutable=True) for name, *args in [("again", 0.5), ("leak", 1)]]
        chain(*steps).delay().get(WAIT_S)
        run_all(app, [("borrow",)], task_id="own-id")
        queued_s = time.time() - started_at - 0.5
        assert worker.stop() == 0
        waits = {name: app.history.search(name=name).runs[0].wait_s for name in ("again", "leak", "borrow")}
        assert all(wait_s is not None and wait_s < queued_s for wait_s in waits.values()), waits


@pytest.mark.parametrize(
    ("growth_mb", "expected"),
    [
        ({"steady": 50, "rare": 90}, ["steady"]),
        ({"steady": 50, "rare": 900}, ["rare", "steady"]),
        ({"steady": 1, "rare": 90}, ["rare"]),
    ],
)
def test_a_task_that_only_replaces_the_memory_that_a_leak_has_taken_is_no_outlier(tmp_path, growth_mb, expected):
    table = SummaryTable()
    for name, runs in {"steady": 40, "rare": 1200}.items():
        table.rows[name] = Summary(memory_runs=runs, grown_runs=30, growth_bytes=growth_mb[name] * 2**20)
        table.rows[name].add_run_times([0.01] * runs)
    with Celeriac(broker=f"sqlite:///{tmp_path}/c.db", set_as_current=False) as app:
        writer = StatsWriter(app._celeriac.state_store.open("this test"))
        writer.add(time.time(), table)
        writer.flush()
        assert [each.task for each in app.operations.stats.outliers()] == expected


@pytest.mark.parametrize(("pool", "is_measured"), [("solo", True), ("gevent", False)])
def test_usage_is_measured_only_where_it_belongs_to_one_run(tmp_path, pool, is_measured):
    if pool == "gevent":
        pytest.importorskip("gevent")
    with worker_on(tmp_path, f"sqlite:///{tmp_path}/c.db", "-P", pool) as (app, worker):
        run_all(app, [("leak",)])
        assert worker.stop() == 0
        (leak,) = app.operations.stats.list()
        assert None not in (leak.wait_p50_s, leak.run_p50_s)
        assert (leak.cpu_s is not None, leak.memory_growth_bytes is not None) == (is_measured, is_measured)


def test_memory_is_shown_for_each_process_and_the_task_that_crosses_the_limit_is_logged(tmp_path):
    port = free_port()
    options = ("-c", "1", "--http-port", str(port), "--max-memory-per-child", "400000")
    with worker_on(tmp_path, f"sqlite:///{tmp_path}/c.db", *options, NO_STATS="1") as (app, worker):

        def sizes() -> dict[str, int]:
            return {
                each.name: each.resident_bytes for each in app.operations.workers.list(timeout_s=WAIT_S)[0].processes
            }

        run_all(app, [("leak", 1)])
        before = sizes()
        run_all(app, [("leak", 10 * LEAK_BYTES)])
        after = sizes()
        assert list(after) == ["supervisor", "node", "Worker-1"]
        assert after["Worker-1"] - before["Worker-1"] == pytest.approx(10 * LEAK_BYTES, rel=0.1)
        metrics = httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=WAIT_S, trust_env=False).text
        size = re.search(r'celeriac_process_resident_bytes{process="Worker-1"} (.+)', metrics)[1]
        assert float(size) == pytest.approx(after["Worker-1"], rel=0.1)
        (task_id,) = run_all(app, [("leak", 40 * LEAK_BYTES)])
        assert worker.stop() == 0
        assert re.search(rf"WARNING.* It crossed the limit in task leak\[{task_id}]", worker.output())
        assert app.operations.stats.list() == []


def test_a_task_that_blocks_the_event_loop_is_named_once_in_the_log_and_in_top(tmp_path, capsys):
    with worker_on(tmp_path, f"sqlite:///{tmp_path}/celeriac.db", "-c", "1") as (app, worker):
        app.send_task("awaits", ["end"])
        first = app.send_task("blocks_in_subtask", ["next"])
        eventually(lambda: "has blocked" in worker.output())
        (tmp_path / "next").touch()
        second = app.send_task("blocks", ["end"])
        eventually(lambda: app.operations.stats.get("blocks").total.loop_blocked_s >= 2)
        for arguments in (["top"], ["top", "blocks"]):
            assert main(arguments, app=app) == 0
            assert "blocks has blocked the event loop" in capsys.readouterr().err
        (tmp_path / "end").touch()
        assert worker.stop() == 0
        named = re.findall(r'Task (\S+) has blocked the event loop.*pool="prefork"', worker.output())
        assert named == [f"blocks_in_subtask[{first.id}]", f"blocks[{second.id}]"]
