"""Packages that extend Celery, unchanged, on the compatibility package and a real worker."""

import json
import os
import signal

import pytest

from ecosystem.conftest import PROJECTS, install_python
from support.paths import ROOT
from support.projects import SampleProject

PINS = (
    "celery-batches==0.11",
    "celery-once==3.0.1",
    "django-structlog[celery]==11.0.0",
    "Flask-CeleryExt==0.5.1",
    "pytest",
)


@pytest.fixture(scope="module")
def python():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CELERY_SHIM_VERSION", "5.6.3")  # celery-batches requires celery<5.7
        return install_python("addons", "-e", str(ROOT / "shim"), *PINS)


def start_worker(site, app, *options):
    site.start("worker", "-m", "celery", "-A", app, "worker", "-c", "1", "-l", "info", *options)


def read_lines(site, name):
    file = site.folder / name
    return file.read_text().split("\n")[:-1] if file.exists() else []


# celery-batches


@pytest.fixture(scope="module")
def clicks(python, tmp_path_factory):
    with SampleProject(PROJECTS / "batches", tmp_path_factory.mktemp("batches"), python) as site:
        start_worker(site, "clicks")
        yield site


@pytest.fixture
def own_clicks(python, tmp_path):
    with SampleProject(PROJECTS / "batches", tmp_path, python) as site:
        yield site


def send_all(site, task, values, **options):
    return [site.app.send_task(f"clicks.{task}", (value,), **options).id for value in values]


def wait_until_buffered(site):
    """Wait until the worker has started two batch messages."""
    site.wait_for(lambda: sum(map(len, (site.app.control.inspect().active() or {}).values())) == 2)


def test_a_batch_runs_when_it_is_full_and_sends_the_task_signals_once(clicks):
    first = send_all(clicks, "by_count", [1, 2])
    wait_until_buffered(clicks)
    assert clicks.call("clicks.plain") == "plain"  # buffered messages take no slot of other tasks
    assert [clicks.app.AsyncResult(each).state for each in first] == ["PENDING"] * 2
    ids = first + send_all(clicks, "by_count", [3, 4, 5, 6])
    assert [clicks.value(each) for each in ids] == [[1, 2, 3]] * 3 + [[4, 5, 6]] * 3
    clicks.wait_for(lambda: read_lines(clicks, "signals") == ["task_prerun 3", "task_postrun 3"] * 2)
    assert set(ids) <= set(read_lines(clicks, "received"))
    assert clicks.app.AsyncResult(ids[0]).name == "clicks.by_count"
    assert "no effect" not in clicks.log("worker")


def test_a_batch_that_is_not_full_runs_after_the_interval_with_the_fields_of_its_messages(clicks):
    seen = clicks.call("clicks.by_time", 1, kwargs={"page": "home"}, headers={"tenant": "acme"}, countdown=0.1)
    assert seen == ["clicks.by_time", [1], {"page": "home"}, "acme", "celery"]


def test_a_batch_can_be_larger_than_the_default_number_of_slots(clicks):
    with clicks.app.batch():
        send_all(clicks, "many", range(1200))
    assert clicks.value("many") == 1200


def test_a_batch_runs_before_the_time_limit_of_a_message(clicks):
    assert clicks.call("clicks.by_count", 7, time_limit=8) == [7]


def test_a_failed_batch_keeps_the_results_that_it_has_stored(clicks):
    marked, _ = send_all(clicks, "faulty", ["mark", "raise"])
    assert repr(clicks.value(marked)) == "KeyError('marked')"
    clicks.wait_for(lambda: "ValueError: a bad batch" in clicks.log("worker"))
    done, exited = send_all(clicks, "faulty", ["a", "exit"])
    assert "its batch ended with" in str(clicks.value(exited))
    assert clicks.value(done) == "fine"


def test_a_message_that_kills_its_batch_does_not_fail_the_others(own_clicks):
    fatal, other = send_all(own_clicks, "faulty", ["die", "other"])
    start_worker(own_clicks, "clicks")
    assert type(own_clicks.value(fatal)).__name__ == "WorkerLostError"
    assert own_clicks.value(other) == "fine"


def test_buffered_messages_survive_a_killed_worker(own_clicks):
    start_worker(own_clicks, "clicks", "-P", "prefork")
    ids = send_all(own_clicks, "by_count", [1, 2])
    wait_until_buffered(own_clicks)
    worker = own_clicks.processes.pop("worker")
    os.killpg(worker.pid, signal.SIGKILL)
    worker.wait(30)
    ids += send_all(own_clicks, "by_count", [3])
    start_worker(own_clicks, "clicks", "-P", "threads")
    assert [own_clicks.value(each) for each in ids] == [[1, 2, 3]] * 3


def test_a_warm_shutdown_runs_the_buffered_messages_and_the_workers_time_limit_does_not_apply(own_clicks):
    start_worker(own_clicks, "clicks", "--time-limit=0.1")
    ids = send_all(own_clicks, "by_count", [1, 2])
    wait_until_buffered(own_clicks)
    worker = own_clicks.processes["worker"]
    worker.terminate()
    assert worker.wait(100) == 0
    assert [own_clicks.app.AsyncResult(each).result for each in ids] == [[1, 2]] * 2


def test_a_solo_worker_and_eager_calls_run_batches_of_one(own_clicks):
    start_worker(own_clicks, "clicks", "-P", "solo")
    assert [own_clicks.value(each) for each in send_all(own_clicks, "by_count", [1, 2])] == [[1], [2]]
    assert own_clicks.log("worker").count("gets batches of one message") == 1
    program = (
        "from clicks import *; from celery import group; by_count.apply((8,), task_id='eager', throw=True); "
        "group(by_count.s(9).set(task_id='member')).apply(throw=True)"
    )
    own_clicks.run("-c", program)
    assert (own_clicks.value("eager"), own_clicks.value("member")) == ([8], [9])


def test_an_embedded_worker_fills_batches_and_runs_the_rest_when_it_stops(own_clicks):
    program = """
from clicks import *
from celery.contrib.testing.worker import start_worker

with start_worker(app, shutdown_timeout=60):
    results = [by_count.delay(number) for number in range(4)]
    assert plain.delay().get(timeout=60) == "plain"
    full = [result.get(timeout=60) for result in results[:3]]
print(full, results[3].result)
"""
    assert "[[0, 1, 2], [0, 1, 2], [0, 1, 2]] [3]" in own_clicks.run("-c", program)


# The others


def test_django_structlog_carries_the_request_id_through_tasks_retries_and_revocations(python, tmp_path):
    with SampleProject(PROJECTS / "structlog", tmp_path, python, {"DJANGO_SETTINGS_MODULE": "settings"}) as site:

        def events(task_id):
            lines = map(json.loads, read_lines(site, "events.jsonl"))
            return [line for line in lines if line.get("task_id") == task_id]

        start_worker(site, "shop")
        site.serve_wsgi("wsgi:application")
        order, request_id = site.post("/order/3600")
        charge = site.value(order)
        assert isinstance(site.value(charge), ValueError)
        # In a worker the package connects two instances of its receiver. As in Celery 5.7, both are called.
        enqueued = ["task_enqueued"] * 2
        assert [line["event"] for line in events(order)] == ["task_started", "ordered", *enqueued, "task_succeeded"]
        names = ["task_started", *enqueued, "task_retrying", "task_started", "task_failed"]
        assert [line["event"] for line in events(charge)] == names
        assert {line["request_id"] for line in events(order) + events(charge)} == {request_id}
        assert events(charge)[0]["parent_task_id"] == order
        assert "duration_ms" in events(order)[-1]

        expired, request_id = site.post("/order/0.000001")
        [line] = site.wait_for(lambda: events(expired))
        assert (line["event"], line["request_id"], line["expired"]) == ("task_revoked", request_id, True)
        unknown = site.app.send_task("shop.missing").id
        assert site.wait_for(lambda: events(unknown))[0]["event"] == "task_not_found"


def test_flask_celeryext_configures_the_app_and_runs_tasks_in_flasks_contexts(python, tmp_path):
    with SampleProject(PROJECTS / "celeryext", tmp_path, python) as site:
        start_worker(site, "shop.celery", "-Q", "shop")
        site.serve_wsgi("shop:web")
        assert site.value(site.post("/describe")["id"]) == ["CHF", False]
        assert site.value(site.post("/language")["id"]) == "fr"


def test_celery_once_refuses_a_duplicate_until_the_task_has_ended(python, tmp_path):
    with SampleProject(PROJECTS / "once", tmp_path, python) as site:
        start_worker(site, "reports")
        site.run("client.py")
