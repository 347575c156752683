"""Calls that end without running are counted by task and reason, and many expiries cause a warning."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import httpx
import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from celeriac import Celeriac
from celeriac._core.model.marks.equal_calls import STAMP_PROPERTY, SendStamp
from celeriac._core.model.marks.ticks import TICK_HEADER, TickMark
from celeriac._core.model.message import Message
from celeriac._core.monitoring.history.stats import StatsWriter
from celeriac._core.monitoring.stats import Summary, SummaryTable
from celeriac.cli import main
from support.paths import APPS
from support.servers.ports import free_port
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

DISCARDED = {
    "plain": {"expired": 11, "revoked": 1},
    "linked": {"expired": 1, "revoked": 1},
    "coroutine": {"expired": 1, "revoked": 1},
    "durable": {"expired": 1, "revoked": 1, "duplicate": 1},
    "debounced": {"expired": 1, "revoked": 1, "superseded": 1},
    "periodic": {"duplicate": 1, "overlapped": 1},
    "malformed": {"undecodable": 2},
    "unregistered": {"unregistered": 2},
}


class Aftermath(NamedTuple):
    app: Celeriac
    metrics: dict[str, dict[str, float]]


def send_calls(app: Celeriac) -> None:
    for task in ("plain", "linked", "coroutine", "durable", "debounced"):
        link = app.signature("plain") if task == "linked" else None
        app.send_task(task, task_id=f"late-{task}", expires=-1, link=link)
        app.send_task(task, task_id=f"revoked-{task}", link=link).revoke()
    now = time.time()
    for stamp in (
        SendStamp("later", now),
        SendStamp("earlier", now - 1),
    ):  # in this order, none has to wait to be revoked
        app.send_task("debounced", **{STAMP_PROPERTY: stamp.encode()})
    for number in range(10):
        app.send_task("plain", task_id=f"ignored-{number}", expires=-1, ignore_result=True)
    app._celeriac.state_store.open("this test").set("beat:running:busy", b"another run", 600)
    for mark in (
        TickMark("twice", "a", 600),
        TickMark("twice", "b", 600),
        TickMark("next", "a", 600, "beat:running:busy"),
    ):
        app.send_task("periodic", task_id=mark.id, headers={TICK_HEADER: msgspec.to_builtins(mark)})
    for task in ("unknown", "also_unknown", "durable", "durable", "begun"):
        app.send_task(task, task_id=task)
    for headers in (b'{"id": "bad", "task": "malformed"}', b'{"id": "bad", "task": "malformed", "expires": "?"}'):
        app._celeriac.producer.broker().publish(
            [Message(id="bad", task="malformed", queue="celery", headers=headers, body=b"[[")]
        )


def read_metrics(port: int) -> dict[str, dict[str, float]]:
    counts = defaultdict(dict)
    for family in text_string_to_metric_families(httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text):
        for sample in family.samples:
            if sample.name == "celeriac_tasks_discarded_total" and sample.value:
                counts[sample.labels["task"]][sample.labels["reason"]] = sample.value
    return counts


@pytest.fixture(scope="module", params=["prefork", pytest.param("threads", marks=pytest.mark.proof)])
def aftermath(request, tmp_path_factory) -> Iterator[Aftermath]:
    """What a worker has left that has discarded calls in every way."""
    with closing(Site(tmp_path_factory.mktemp("discarded"), APPS / "discarded_jobs.py")) as site:
        app = site.app
        send_calls(app)
        port = free_port()
        worker = site.start_worker(
            "-P", request.param, "-c", "1", "--http-port", str(port), environment={"TASK_UNKNOWN": "fail"}
        )
        eventually(lambda: app.operations.tasks.why("begun").kind == "suspended")
        app.AsyncResult("begun").revoke()
        eventually(lambda: app.AsyncResult("begun").state == "REVOKED")
        eventually(lambda: not any(queue.ready or queue.running for queue in app.operations.queues.list()))
        metrics = read_metrics(port)
        assert worker.stop() == 0
        yield Aftermath(app, metrics)


@pytest.mark.never_rerun
def test_each_discarded_call_is_counted_once_and_not_as_a_run(aftermath):
    tasks = aftermath.app.operations.stats.list()
    assert {task.name: task.discarded_by_reason for task in tasks if task.discarded} == DISCARDED
    assert {task.name: task.runs for task in tasks if task.runs} == {"periodic": 1, "durable": 1, "begun": 2}
    assert aftermath.metrics == DISCARDED


@pytest.mark.parametrize("arguments", [["plain"], ["--sort", "discarded"]])
def test_top_shows_a_task_that_never_ran(aftermath, capsys, arguments):
    assert main(["top", *arguments], app=aftermath.app) == 0
    printed = capsys.readouterr()
    rows = [line.split() for line in printed.out.splitlines()[:2]]
    assert [(row[0], row[-1]) for row in rows] == [("task", "discarded"), ("plain", "12")]
    assert "Calls of plain ended without running: 11 expired, 1 cancelled." in printed.err


def test_why_tells_an_expiry_from_a_revocation(aftermath):
    why = aftermath.app.operations.tasks.why
    for task in ("plain", "linked", "coroutine", "durable"):
        assert why(f"late-{task}").text.startswith("it expired")
        assert why(f"revoked-{task}").text == "it was cancelled"
    assert why("ignored-0").text.startswith("it expired")


@pytest.mark.parametrize("broker", ["redis", pytest.param("rabbit", marks=pytest.mark.proof)])
def test_a_worker_without_history_or_metrics_counts_and_warns(request, broker, redis_url, tmp_path, capsys):
    url = request.getfixturevalue(f"{broker}_url")
    with closing(Site(tmp_path, APPS / "discarded_jobs.py", url, redis_url)) as site:
        results = [site.app.send_task("plain", expires=0.001) for _ in range(10)]
        unfit = site.app.send_task("malformed", ["surplus"])
        worker = site.start_worker("-c", "1")
        eventually(unfit.failed)
        eventually(lambda: all(result.state == "REVOKED" for result in results))
        assert worker.stop() == 0
        assert site.app.operations.stats.get("malformed").total.discarded_by_reason == {"unfit": 1}
        assert site.app.operations.tasks.why(results[0].id).text.startswith("it expired")
        assert main(["status", "--warnings", "--json", "-t", "0.1"], app=site.app) == 1
        (warning,) = json.loads(capsys.readouterr().out)
        assert warning["text"] == "Calls expire before they can run: plain (10 of 10 in the last 5 minutes)."


def test_only_a_large_and_recent_share_of_expiries_warns(tmp_path):
    with Celeriac(broker=f"sqlite:///{tmp_path}/celeriac.db", set_as_current=False) as app:
        writer = StatsWriter(app._celeriac.state_store.open("this test"))
        for task, age_s, runs, discarded in (
            ("a fifth", 0, 40, {"expired": 10, "superseded": 1000}),
            ("less", 0, 41, {"expired": 10}),
            ("few", 0, 0, {"expired": 9, "revoked": 100}),
            ("earlier", 360, 0, {"expired": 100}),
        ):
            writer.add(time.time() - age_s, SummaryTable({task: Summary(runs=runs)}))
            writer.add_discarded(time.time() - age_s, SummaryTable({task: Summary(discarded=discarded)}))
        writer.flush()
        warnings = app.operations.health.warnings(timeout_s=0.1)
        assert [warning.names for warning in warnings if warning.kind == "expiring_tasks"] == [["a fifth"]]
