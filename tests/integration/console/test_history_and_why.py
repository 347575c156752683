"""What a real worker records in the task history, and what `celeriac why` says of its tasks."""

from __future__ import annotations

import json
import time
from contextlib import suppress

import pytest

from celeriac import Celeriac, chain, chord
from celeriac._core.monitoring.history import TaskRun
from celeriac._core.monitoring.history.writer import HistoryWriter
from celeriac.cli import main
from celeriac.result.diagnosis import Reason
from celeriac.testing.worker import start_worker
from support.apps.shop_jobs import make_app
from support.console import NODE, runs_of, shop_on
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow


def reason_of(app: Celeriac, task_id: str, kind: str) -> Reason:
    """Wait until the reason is of this kind, and return it."""
    seen: list[Reason] = []

    def has_kind() -> bool:
        seen[:] = [app.operations.tasks.why(task_id)]
        return seen[0].kind == kind

    with suppress(pytest.fail.Exception):  # the assertion shows the reason
        eventually(has_kind, WAIT_S)
    assert seen[0].kind == kind, seen[0].text
    return seen[0]


def test_each_way_in_which_a_run_ends_is_recorded(shop):
    added, failed = shop.send_task("add", (2,), {"y": 3}), shop.send_task("fail", ("no stock",))
    quiet, flaky = shop.send_task("quiet"), shop.send_task("flaky")
    expired = shop.send_task("add", (1, 1), expires=-1)

    (run,) = runs_of(shop, added.id)
    assert (run.name, run.state, run.queue, run.worker) == ("add", "SUCCESS", "celery", NODE)
    assert (run.args, run.kwargs, run.outcome) == ("(2,)", "{'y': 3}", "5")
    assert run.runtime_s >= 0
    (run,) = runs_of(shop, failed.id)
    assert (run.state, run.outcome) == ("FAILURE", "ValueError('no stock')")
    assert "raise ValueError(text)" in run.traceback
    assert runs_of(shop, quiet.id)[0].outcome == "'not stored'"
    assert [(run.state, run.retries) for run in runs_of(shop, flaky.id, 2)] == [("RETRY", 0), ("SUCCESS", 1)]
    assert [(run.state, run.runtime_s) for run in runs_of(shop, expired.id)] == [("REVOKED", None)]
    died = shop.send_task("die")  # only now, so that it interrupts no other task
    first, last = runs_of(shop, died.id, 2)
    assert (first.state, first.outcome, last.state) == ("INTERRUPTED", "its process died", "FAILURE")
    assert "WorkerLostError" in last.outcome
    assert [run.id for run in shop.history.search(state="FAILURE", text="NO STOCK").runs] == [failed.id]

    assert "is a dead letter of queue 'celery'" in reason_of(shop, died.id, "dead_letter").text
    assert reason_of(shop, quiet.id, "finished").text == "it has succeeded"


def test_arguments_that_the_sender_hides_stay_hidden(shop):
    result = shop.send_task("quiet", ("secret",), argsrepr="(<hidden>)")
    (run,) = runs_of(shop, result.id)
    assert run.args == "(<hidden>)"
    assert "secret" not in repr(run)


def check_reasons(app: Celeriac, gate: str) -> None:
    app._celeriac.producer.broker().admin.pause("held", True)
    hourly = [app.send_task("hourly") for _ in range(2)]
    expected = {
        "not_due": (app.send_task("add", (1, 2), countdown=3600), "it is delayed until 2"),
        "paused": (app.send_task("add", (1, 2), queue="held"), "queue 'held' is paused"),
        "no_worker": (app.send_task("add", (1, 2), queue="nobody"), "no worker consumes queue 'nobody'"),
        "unknown_task": (app.send_task("misspelt"), "has no task named 'misspelt'"),
        "limited": (hourly[1], "is held back by its rate limit (one start in 3600 s)"),
        "finished": (hourly[0], "it has succeeded"),
        "not_found": (app.AsyncResult("never-sent"), "its message was not found"),
    }
    for kind, (result, text) in expected.items():
        assert text in reason_of(app, result.id, kind).text
    retried = app.send_task("flaky", (3600,))
    assert reason_of(app, retried.id, "not_due").text.endswith("(retry 1)")

    step, hold = app.signature("add", (1,)), app.signature("hold", (gate,))
    for length in (2, 20):
        last = chain(app.signature("add", (0, 0), queue="held"), *(step.clone() for _ in range(length))).delay()
        assert "which has to finish first, is waiting in queue 'held'" in reason_of(app, last.id, "earlier_step").text
    held = hold.freeze().id
    body = chord([hold], app.signature("total") | step.clone()).delay()
    assert reason_of(app, held, "running").text == f"it is running on {NODE}"
    assert (
        reason_of(app, body.id, "earlier_step").text
        == f"the task hold, which has to finish first, is running on {NODE}"
    )


def test_why_names_each_cause(shop, tmp_path):
    check_reasons(shop, str(tmp_path / "gate"))
    (tmp_path / "gate").touch()


def test_the_command_prints_the_reason_and_a_remedy(shop, capsys):
    result = shop.send_task("add", (1, 2), queue="unserved")
    assert main(["why", result.id], app=shop) == 0
    printed = capsys.readouterr()
    assert printed.out.startswith("It is waiting in queue 'unserved' (1 ready), and no worker consumes")
    assert printed.err.endswith("worker -Q unserved\n")
    assert main(["why", "never-sent", "--json"], app=shop) == 1
    assert json.loads(capsys.readouterr().out)["kind"] == "not_found"


@pytest.mark.parametrize("store", ["redis", pytest.param("postgres", marks=pytest.mark.proof)])
def test_on_a_server_old_runs_expire_reasons_are_named_and_a_shutdown_writes_the_last_runs(store, request, tmp_path):
    url = request.getfixturevalue(f"{store}_url")
    with Celeriac(broker=url, set_as_current=False) as earlier:
        writer = HistoryWriter(earlier._celeriac.state_store.backend("the task history"))
        writer.add_runs(TaskRun(time.time() - days * 86400, str(days), "old", "SUCCESS", "celery") for days in (6, 8))
        writer.flush()
    with shop_on(tmp_path, url) as (app, worker):
        eventually(lambda: [run.id for run in app.history.search(name="old").runs] == ["6"], WAIT_S)
        check_reasons(app, str(tmp_path / "gate"))
        (tmp_path / "gate").touch()
        result = app.send_task("add", (1, 2))
        result.get(WAIT_S)
        assert worker.stop() == 0
        assert [run.outcome for run in app.history.runs(result.id)] == ["3"]


@pytest.mark.proof
def test_on_rabbitmq_the_history_is_in_the_result_store_and_workers_are_asked(rabbit_url, tmp_path):
    with shop_on(tmp_path, rabbit_url, backend=f"sqlite:///{tmp_path}/results.db") as (app, _):
        assert runs_of(app, app.send_task("add", (1, 2)).id)[0].outcome == "3"
        reason_of(app, app.send_task("hold", (str(tmp_path / "gate"),)).id, "running")
        reason_of(app, app.send_task("misspelt").id, "unknown_task")
        assert "cannot be searched" in reason_of(app, "never-sent", "not_found").text
        reason_of(app, app.send_task("add", (1, 2), queue="nobody").id, "no_worker")


@pytest.mark.proof
def test_tasks_run_while_the_history_store_is_down_and_are_recorded_afterwards(make_redis, tmp_path):
    server = make_redis()
    with shop_on(tmp_path, f"sqlite:///{tmp_path}/celeriac.db", state_backend=server.url()) as (app, worker):
        server.kill()
        result = app.send_task("add", (1, 2))
        assert result.get(WAIT_S) == 3
        eventually(lambda: "the task history cannot be written" in worker.output(), WAIT_S)
        server.start()
        assert [run.outcome for run in runs_of(app, result.id)] == ["3"]


def test_a_worker_whose_store_cannot_hold_the_history_warns_and_works(tmp_path):
    settings = {"state_backend": "disabled", "worker_task_history": True}
    (tmp_path / "plain.py").write_text(f"from celeriac import Celeriac\napp = Celeriac(**{settings!r})")
    worker = Worker(tmp_path, "-P", "solo", app="plain")
    try:
        assert "No task history is recorded: worker_task_history needs a store" in worker.ready().output()
    finally:
        worker.kill_all()


@pytest.mark.parametrize(
    ("store", "settings", "option", "is_recorded"),
    [
        ("sqlite", {}, None, True),
        ("sqlite", {}, False, False),
        ("sqlite", {"worker_task_history": False}, None, False),
        ("sqlite", {"worker_task_history": False}, True, True),
        ("redis", {}, None, False),
    ],
)
def test_the_history_is_on_by_default_only_on_sqlite(request, tmp_path, store, settings, option, is_recorded):
    url = f"sqlite:///{tmp_path}/celeriac.db" if store == "sqlite" else request.getfixturevalue("redis_url")
    with make_app(broker=url, **settings) as app:
        result = app.send_task("add", (1, 2))
        with start_worker(app, perform_ping_check=False, task_history=option):
            assert result.get(timeout=WAIT_S) == 3
        assert bool(app.history.runs(result.id)) is is_recorded
