"""`inspect` lists a task that waits behind busy workers, as Celery's does, and a free worker still gets that task."""

from __future__ import annotations

import json
import warnings
from contextlib import closing

import pytest

from celeriac.exceptions import CeleriacWarning
from support.paths import SHIM_PYTHON
from support.processes import run_python
from support.waiting import WAIT_S, eventually
from support.workers import Site, lines

pytestmark = pytest.mark.slow

APP = """
import os, time
from celery import Celery

app = Celery("jobs")
app.conf.task_default_queue_type = os.environ.get("QUEUE_TYPE", "classic")

@app.task
def busy():
    with open("busy", "a") as file:
        print("started", file=file)
    time.sleep(600)

@app.task
def note(text, password=None):
    with open("notes", "a") as file:
        print(text, file=file)

@app.task(bind=True)
def tell_delivery(self):
    note(f"{self.request.attempt} {self.request.delivery_info['redelivered']}")
"""
ASK_RESERVED = """
import json, jobs
print(json.dumps(jobs.app.control.inspect(timeout=60, limit=2).reserved()))
"""


@pytest.fixture
def site(request, tmp_path):
    is_file = request.param == "sqlite"
    broker = f"sqlite:///{tmp_path}/store.db" if is_file else request.getfixturevalue(f"{request.param}_url")
    (tmp_path / "jobs.py").write_text(APP)
    with closing(Site(tmp_path, "jobs", broker)) as site:
        yield site


def start(site, *options):
    name = f"w{len(site.workers)}@h"
    program = ("-m", "celery", "-A", site.module)
    return site.start_worker("-c", "1", "-n", name, *options, program=program, python=SHIM_PYTHON)


def start_busy(site, *options):
    worker = start(site, *options)
    site.app.send_task("jobs.busy")
    eventually(lambda: len(lines(site.folder / "busy")) == len(site.workers))
    return worker


def send_notes(site, count):
    return [site.app.send_task("jobs.note", [number]).id for number in range(count)]


def inspect(site):
    return site.app.control.inspect(timeout=WAIT_S, limit=len(site.workers))


def reserved(site):
    return [task for tasks in inspect(site).reserved().values() for task in tasks]


@pytest.mark.parametrize("site", ["sqlite", "redis"], indirect=True)
def test_tasks_behind_a_busy_worker_are_listed_and_stay_available_to_a_free_one(site):
    start_busy(site)
    ids = send_notes(site, 3)

    for _ in range(2):
        listed = {task["id"]: (task["name"], task["args"]) for task in reserved(site)}
        assert listed == {task_id: ("jobs.note", [number]) for number, task_id in enumerate(ids)}
    found = inspect(site).query_task(*ids)["w0@h"]
    assert {task_id: state for task_id, (state, _) in found.items()} == dict.fromkeys(ids, "reserved")

    start(site)
    eventually(lambda: sorted(lines(site.folder / "notes")) == ["0", "1", "2"])


@pytest.mark.parametrize("site", ["redis"], indirect=True)
def test_a_task_is_listed_once_by_several_workers_and_without_its_secrets(site):
    start_busy(site)
    start_busy(site)
    ids = [site.app.send_task("jobs.note", [number], {"password": "hunter2"}).id for number in range(8)]

    done = run_python(["-c", ASK_RESERVED], cwd=site.folder, env=site.environment, python=SHIM_PYTHON)
    assert done.returncode == 0, done.stderr
    assert sorted(task["id"] for tasks in json.loads(done.stdout).values() for task in tasks) == sorted(ids)
    assert "hunter2" not in str(inspect(site).reserved(safe=True))


@pytest.mark.parametrize("site", ["redis"], indirect=True)
def test_a_long_queue_is_listed_as_far_as_the_whole_fleet_would_reserve_it(site):
    start_busy(site)
    ids = send_notes(site, 200)
    assert [task["id"] for task in reserved(site)] == ids[:100]

    # These claims stand for the busy slots of other workers.
    with closing(site.app._celeriac.make_broker()) as broker:
        broker.open()
        assert len(broker.take(["celery"], 29, 0)) == 29
        assert [task["id"] for task in reserved(site)] == ids[29 : 29 + 4 * 30]


@pytest.mark.parametrize("site", ["redis", "rabbit"], indirect=True)
def test_a_fixed_prefetch_holds_and_lists_that_many_tasks(site):
    start_busy(site, "--prefetch-multiplier", "3")
    ids = send_notes(site, 5)

    eventually(lambda: inspect(site).stats()["w0@h"]["reserved"] == 2)
    assert [task["id"] for task in reserved(site)] == ids[:2]


@pytest.mark.filterwarnings("ignore:This answer misses the tasks")
@pytest.mark.parametrize("site", ["rabbit"], indirect=True)
def test_tasks_that_rabbitmq_has_pushed_to_a_busy_worker_are_listed(site):
    # Short tasks widen the worker's window, so that the later ones leave the server at once.
    send_notes(site, 200)
    start(site)
    eventually(lambda: len(lines(site.folder / "notes")) == 200)
    site.app.send_task("jobs.busy")
    eventually(lambda: lines(site.folder / "busy"))

    ids = send_notes(site, 1)
    eventually(lambda: not inspect(site).stats()["w0@h"]["reserved"] and reserved(site))
    assert [task["id"] for task in reserved(site)] == ids


@pytest.mark.clean_store("the queues must not exist as classic ones")
@pytest.mark.parametrize("kind", ["classic", pytest.param("quorum", marks=pytest.mark.proof)])
@pytest.mark.parametrize("site", ["rabbit"], indirect=True)
def test_a_queue_of_rabbitmq_is_not_read_and_the_caller_is_told_what_to_set(site, kind):
    site.environment["QUEUE_TYPE"] = kind
    site.app.conf.task_default_queue_type = kind
    worker = start_busy(site)
    # The worker's own window may take the first task.
    send_notes(site, 1)
    ids = [site.app.send_task("jobs.tell_delivery").id for _ in range(3)]

    for ask in (inspect(site).reserved, lambda: inspect(site).query_task(*ids)):
        with pytest.warns(CeleriacWarning) as caught:
            assert list(ask()) == ["w0@h"]
        assert "misses the tasks that wait in the queues celery" in str(caught[0].message)
    assert worker.output().count("Set worker_prefetch_multiplier = 4") == 1

    # An answer that is complete causes no warning.
    with warnings.catch_warnings():
        warnings.simplefilter("error", CeleriacWarning)
        (running,) = inspect(site).active()["w0@h"]
        assert running["id"] in inspect(site).query_task(running["id"])["w0@h"]

    start(site)
    eventually(lambda: lines(site.folder / "notes").count("1 False") == 3)
