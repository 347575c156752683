"""Mistakes and refusals that need real processes to be noticed: a missing import, missing rights, an exit code."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys

import pytest

from celeriac import chord
from celeriac.operations import FailureFilter
from support.doctor import doctor, write
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

SITE = """
SECRET_KEY = "x"
INSTALLED_APPS = ["accounts"]
CELERY_BROKER_URL = "memory://site"
"""
APP = """
import os
from celeriac import Celeriac
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celeriac("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
"""
MODELS = """
from celeriac import shared_task

@shared_task
def welcome(): pass
"""


@pytest.mark.parametrize("imports_app", [False, True])
def test_a_django_site_that_does_not_import_its_app_is_told_so(tmp_path, imports_app):
    for package in ("mysite", "accounts"):
        (tmp_path / package).mkdir()
    write(tmp_path / "mysite", __init__="from .celery import app" if imports_app else "", settings=SITE, celery=APP)
    write(tmp_path / "accounts", __init__="", models=MODELS)

    def errors_of(*words):
        environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "mysite.settings"}
        options = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True, "timeout": WAIT_S}
        return subprocess.run([sys.executable, *words], check=False, **options).stderr

    sent = errors_of("-c", "import django; django.setup(); from accounts.models import welcome; welcome.delay()")
    checked = errors_of("-m", "django", "check")
    examined = doctor(tmp_path, "-A mysite.celery doctor --no-servers", code=0 if imports_app else 1)
    for text in (sent, checked, examined):
        assert ("Import the app in the project's __init__.py" in text) is not imports_app, text
    assert not list(tmp_path.glob("*.db"))


def test_the_system_check_reports_an_empty_broker_url(tmp_path):
    (tmp_path / "mysite").mkdir()
    settings = 'INSTALLED_APPS = ["celeriac.contrib.django"]\nCELERY_BROKER_URL = None'
    write(tmp_path / "mysite", __init__="from .celery import app", settings=settings, celery=APP)
    command = [sys.executable, "-m", "django", "check", "--settings", "mysite.settings"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert "was given as None" in done.stderr


RESERVING = """
import os, time
from celeriac import Celeriac

app = Celeriac("jobs", result_extended=True)

@app.task(name="hold")
def hold(number):
    while not os.path.exists("go"):
        time.sleep(0.02)
"""


def test_a_task_that_is_revoked_while_a_worker_reserves_it_keeps_its_name_and_arguments(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, jobs=RESERVING)
    with runpy.run_path("jobs.py")["app"] as app:
        app.send_task("hold", (1,))
        result = app.AsyncResult(app.send_task("hold", (2,)).id)
        worker = Worker(tmp_path, "-c", "1", "--prefetch-multiplier", "2", app="jobs")
        try:
            worker.ready()
            eventually(lambda: result.id in str(app.control.inspect(limit=1).reserved()))
            app.control.revoke(result.id, reply=True, limit=1, timeout=WAIT_S)
            (tmp_path / "go").touch()
            eventually(result.ready)
            assert (result.state, result.name, list(result.args or ())) == ("REVOKED", "hold", [2])
        finally:
            worker.kill_all()


WATCHDOG = """
from celeriac import Celeriac, bootsteps
from celeriac.exceptions import WorkerShutdown
import os

app = Celeriac("jobs")
app.task(name="patient", soft_time_limit=9, time_limit=5)(lambda: None)

class Watchdog(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Timer"}

    def start(self, worker):
        worker.timer.call_repeatedly(0.05, self.check)

    def check(self):
        if os.path.exists("gone"):
            raise WorkerShutdown(int(os.environ["CODE"]))

app.steps["worker"].add(Watchdog)
"""


@pytest.mark.parametrize(("code", "pool"), [(70, "prefork"), (78, "prefork"), (70, "threads"), (70, "solo")])
def test_a_worker_warns_of_likely_mistakes_and_exits_with_any_code_that_a_step_chooses(tmp_path, code, pool):
    write(tmp_path, jobs=WATCHDOG)
    environment = {"CODE": str(code)}
    if pool == "solo":
        environment["CELERY_BROKER_URL"] = "memory://"  # the whole worker is then one process
    worker = Worker(tmp_path, "-c", "1", "-P", pool, app="jobs", environment=environment)
    try:
        worker.ready()
        (tmp_path / "gone").touch()
        assert worker.process.wait(WAIT_S) == code
    finally:
        worker.kill_all()
    assert worker.output().count("task patient: soft_time_limit (9 s) is above time_limit") == 1


BILLING = """
from celeriac import Celeriac

app = Celeriac("jobs")
part = app.task(name="part")(lambda number: number)
total = app.task(name="total", queue="billing")(lambda numbers: sum(numbers))

@app.task(name="alarm")
def alarm():
    with open("alarm", "a") as file:
        file.write("alarm\\n")
"""


def test_a_chord_whose_body_redis_refuses_fails_and_calls_its_error_callback(
    tmp_path, redis_url, redis_server, monkeypatch
):
    rights = ["on", ">word", "~celery*", "~celeriac*", "~unacked*", "~_kombu*", "~*pidbox*", "&*", "+@all"]
    with redis_server.client() as client:
        client.execute_command("ACL", "SETUSER", "without-billing", *rights)
    monkeypatch.setenv("CELERY_BROKER_URL", redis_url.replace("//", "//without-billing:word@"))
    write(tmp_path, jobs=BILLING)
    jobs = runpy.run_path(str(tmp_path / "jobs.py"))
    worker = Worker(tmp_path, "-c", "1", "-Q", "celery", app="jobs")
    try:
        result = chord([jobs["part"].s(1), jobs["part"].s(2)], jobs["total"].s().on_error(jobs["alarm"].si())).delay()
        assert "lacks permission" in str(result.get(WAIT_S, propagate=False))
        eventually(lambda: lines(tmp_path / "alarm"))
        eventually(result.parent.ready)
        (letter,) = eventually(lambda: jobs["app"].operations.failures.list(FailureFilter(dead=True)).tasks)
        assert letter.reason.startswith("a retry runs this task again")
    finally:
        worker.kill_all()
        jobs["app"].close()
