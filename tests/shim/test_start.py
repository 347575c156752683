"""What a program changes while a worker or beat starts takes effect wherever it does in Celery 5.7.

The project ``changed_at_start`` makes a change in every signal and hook, which it calls a moment, so one start shows a
whole table. Each table is also checked against real Celery.
"""

import json

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow

MOMENTS = """import_modules on_worker_init on_before_init celeryd_init on_after_init worker_init after_setup_logger
step_init step_create on_start celeryd_after_setup worker_before_create_process worker_process_init step_start
consumer_step_start worker_ready beat_init beat_embedded_init""".split()  # noqa: SIM905
OPTIONS = ("-B", "--without-mingle", "--without-gossip", "-c", "0")
"""``-c 0`` leaves the concurrency to the setting."""


def until(last):
    return MOMENTS[: MOMENTS.index(last) + 1]


SCHEDULED = [*until("celeryd_after_setup"), "beat_init", "beat_embedded_init"]
NUMBERS = ("concurrency", "prefetch", "time limit")
"""For these subjects a table has only the last moment that counts, because each replaces the value of the others."""
FOLLOWED = {
    "settings": {
        "queues": until("on_after_init"),
        "routes": until("worker_process_init"),
        "imports": [moment for moment in until("celeryd_after_setup") if not moment.startswith("step_")],
        "content": until("celeryd_after_setup"),
        "schedule": SCHEDULED,
        **{subject: ["celeryd_init"] for subject in NUMBERS},
    },
    "objects": {
        "queues": [*until("celeryd_after_setup"), "step_start", "consumer_step_start"],
        "routes": [],
        "imports": [],
        "content": [],
        "schedule": SCHEDULED,
        **{subject: ["step_create"] for subject in NUMBERS},
    },
}
BY_CHANCE = {"schedule": {"worker_before_create_process", "step_start"}, "routes": {"step_start"}}
"""Celery starts its pool, its beat and a step without requirements in any order, so these count only in some runs."""


@pytest.fixture(params=["ours", "celery"])
def copy(request, tmp_path, redis_url):
    python = PYTHON if request.param == "ours" else celery_python()
    if python is None:
        pytest.skip("real Celery is not installed; run `make peers`")

    project = Project(PROJECTS / "changed_at_start", tmp_path, redis_url, python)
    project.environment["PYTHONPATH"] = str(project.folder)
    for moment in MOMENTS:
        (project.folder / f"module_{moment}.py").write_text("from jobs import app\n@app.task\ndef work(): pass\n")
    return project


@pytest.mark.parametrize("way", FOLLOWED)
def test_a_worker_follows_each_change_that_celery_follows(copy, way):
    refused = ["worker_before_create_process"] if way == "objects" else []
    copy.environment.update(WAY=way, MOMENTS=" ".join(moment for moment in MOMENTS if moment not in refused))

    table = json.loads(copy.run_with_worker("jobs", "python", "client.py", options=OPTIONS))

    ours = FOLLOWED[way]
    if copy.python == PYTHON:
        assert table == ours
        assert ("accept_content was changed to accept" in copy.log) == (way == "settings")
        return

    for subject, moments in table.items():
        followed = until(*ours[subject]) if subject in NUMBERS else ours[subject]
        assert set(moments) - BY_CHANCE.get(subject, set()) <= set(followed), subject
    assert all(table[subject] for subject in ours if ours[subject] and subject != "prefetch")


def test_queues_that_are_assigned_after_the_setup_replace_those_of_the_command_line(copy):
    copy.environment.update(WAY="assignment", MOMENTS="celeryd_after_setup")

    consumed = copy.run_with_worker("jobs", "python", "client.py", "queues", options=("-Q", "old", "--without-mingle"))

    assert consumed.split() == ["celery", "celeryd_after_setup"]
    assert "ignores a change" not in copy.log
    assert ("No module named 'absent_module'" in copy.log) == (copy.python == PYTHON)


READ_RESULT = """
import os
from celery import Celery
app = Celery(backend=os.environ["CELERY_BROKER_URL"])
result = app.send_task("jobs.node_name")
name = result.get(60)
days = app.backend.client.ttl(f"celery-task-meta-{result.id}") / 86400
print(name, result.name, round(days), len(app.control.ping([name], timeout=30, limit=1)))
"""


def test_a_worker_follows_a_name_from_celeryd_init_and_result_settings_from_worker_init(copy):
    del copy.environment["CELERY_RESULT_BACKEND"]
    copy.environment.update(WAY="results", MOMENTS="celeryd_init worker_init")

    printed = copy.run_with_worker("jobs", "python", "-c", READ_RESULT, options=("--without-mingle",))

    assert printed.split() == ["scanner@site", "jobs.node_name", "30", "1"]
    assert "ignores a change" not in copy.log


def test_beat_follows_each_change_of_the_schedule_that_celery_follows(copy):
    ours = ["import_modules", "on_worker_init", "after_setup_logger", "beat_init"]

    assert copy.run("python", "beat.py").split() == (ours if copy.python == PYTHON else ours[:-1])


def run_worker(copy, *options):
    words = ["-m", "celery", "-A", "jobs", "worker", "-c", "1", *options]
    return run_python(words, cwd=copy.folder, env=copy.environment, python=PYTHON)


def test_a_worker_stops_if_queues_are_selected_when_it_already_consumes(project):
    copy = project("changed_at_start")
    copy.environment.update(WAY="objects", MOMENTS="worker_before_create_process")

    done = run_worker(copy)

    assert done.returncode == 78, done.stderr
    assert "app.amqp.queues" in done.stderr
    assert "connect that receiver to celeryd_after_setup" in done.stderr


@pytest.mark.parametrize(
    ("way", "moment", "pool", "code"),
    [
        ("refusal", "step_start", "prefork", 78),
        ("refusal", "worker_before_create_process", "prefork", 78),
        ("refusal", "worker_process_init", "solo", 1),
        ("signing", "step_start", "prefork", 78),
    ],
)
def test_a_worker_stops_if_a_format_is_refused_after_it_has_read_them(project, way, moment, pool, code):
    copy = project("changed_at_start")
    copy.environment.update(WAY=way, MOMENTS=moment)
    copy.run("python", "-c", "import jobs; jobs.note.delay('unsigned')")

    done = run_worker(copy, "-P", pool)

    assert done.returncode == code, done.stderr
    assert "accept_content was changed to refuse json" in done.stderr
    assert "in a receiver of celeryd_init" in done.stderr
    assert not (copy.folder / "sent_unsigned").exists()


def test_a_worker_runs_if_a_step_only_stores_attributes_or_renames_a_format(copy):
    copy.environment.update(WAY="storing", MOMENTS="consumer_step_start")

    assert copy.run_with_worker("jobs", "python", "client.py", "queues", options=("--without-mingle",)) == "celery\n"


def test_a_worker_follows_or_refuses_each_attribute_that_is_assigned_in_worker_init(project):
    assert project("changed_at_start").run("python", "attributes.py") == "checked\n"


def test_a_worker_that_a_program_starts_holds_its_pid_file(copy):
    copy.run("python", "launcher.py")

    assert (copy.folder / "seen").read_text() == "True 73"
    assert not (copy.folder / "worker.pid").exists()


UNSET = """
from celery import Celery
app = Celery(broker="memory://")
names = "worker_log_format worker_task_log_format worker_prefetch_multiplier task_acks_on_failure_or_timeout"
print([app.conf[name] for name in names.split()], app.conf.result_backend_max_retries)
"""
PREFETCH = """
from celery import Celery
apps = [Celery(broker="memory://") for _ in range(3)]
apps[1].conf.worker_prefetch_multiplier = 4
apps[2].add_defaults({"worker_prefetch_multiplier": 4})
print(*(app.Worker().config.policy.prefetch_multiplier for app in apps))
"""


def test_unset_settings_read_as_in_celery(copy):
    line, task_line = (
        f"[%(asctime)s: %(levelname)s/%(processName)s] {task}%(message)s"
        for task in ("", "%(task_name)s[%(task_id)s]: ")
    )

    assert copy.run("python", "-c", UNSET) == f"{[line, task_line, 4, True]} inf\n"


def test_the_prefetch_adapts_unless_it_is_set(project):
    assert project("changed_at_start").run("python", "-c", PREFETCH) == "None 4 4\n"


FROZEN = """
from celery import Celery, signals
from celery.contrib.testing.worker import start_worker
from freezegun import freeze_time
app = Celery()
job = app.task(lambda: "ran", name="job")
signals.before_task_publish.connect(lambda headers, **_: print(headers["eta"]), weak=False)
with freeze_time("2020-01-02"):
    result = job.apply_async(countdown=60)
with start_worker(app, perform_ping_check=False):
    print(result.get(60))
    with freeze_time("2020-01-02"):
        print(job.delay().get(60))
"""


def test_a_countdown_starts_from_the_time_that_freezegun_has_set(project):
    printed = project("changed_at_start").run("python", "-c", FROZEN)

    assert printed.split() == ["2020-01-02T00:01:00+00:00", "ran", "None", "ran"]
