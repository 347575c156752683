"""What published applications do with Celery works in the same way with the shim. Real Celery is each test's control."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from shim.conftest import PYTHON, Project
from support.paths import celery_python
from support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def both(tmp_path: Path) -> Callable[..., tuple[Project, Project]]:
    """Makes a project with the module `jobs`, once with real Celery and once with the shim."""
    theirs = celery_python()
    if theirs is None:
        pytest.skip("real Celery is not installed; run `make peers`")

    def make(jobs: str) -> tuple[Project, Project]:
        source = tmp_path / "source"
        source.mkdir()
        (source / "jobs.py").write_text(jobs)
        projects = Project(source, tmp_path / "real", python=theirs), Project(source, tmp_path / "shim", python=PYTHON)
        for project in projects:
            del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
        return projects

    return make


def test_objects_that_celery_has_pickled_can_be_loaded(both, redis_url):
    """celery-longterm-scheduler 1.3 keeps a pickled task with each call, for months."""
    real, shim = both(f"""
from celery import Celery
app = Celery("jobs", broker="memory://", backend={redis_url!r})
@app.task
def add(a, b):
    return a + b
""")
    write = """
import pickle, sys
from celery import group
from jobs import add, app
app.backend.mark_as_done("done", 3)
result = app.AsyncResult("done", parent=app.AsyncResult("before"))
results = [result, add.AsyncResult("done"), app.GroupResult("g", [result]), add.apply((1, 2))]
print(pickle.dumps([add, app, app.backend, group(add.s(1, 2)) | add.s(1), *results]).hex())
"""
    read = """
import pickle, sys
task, app, backend, workflow, *results = pickle.loads(bytes.fromhex(sys.argv[1]))
print(task(1, 2), app.main, app.conf.broker_url, backend.get_task_meta("done")["result"], workflow.body.task)
print([result.get(timeout=30) for result in results], results[0].parent.id)
"""
    pickled = real.run("python", "-c", write).strip()

    for project in (real, shim):
        printed = project.run("python", "-c", read, pickled)
        assert printed.splitlines() == ["3 jobs memory:// 3 jobs.add", "[3, 3, [3], 3] before"]


def test_an_app_with_the_default_test_settings_needs_no_server(both):
    program = """
from celery import Celery
from celery.contrib.testing.app import DEFAULT_TEST_CONFIG
from celery.contrib.testing.worker import start_worker
app = Celery()
app.conf.update(DEFAULT_TEST_CONFIG)
@app.task(name="celery.ping")
def ping():
    return "pong"
with start_worker(app):
    answer = ping.delay().get(timeout=30)
print(answer, sorted(DEFAULT_TEST_CONFIG))
"""
    real, shim = (project.run("python", "jobs.py") for project in both(program))

    assert real.startswith("pong")
    assert shim == real


def test_a_command_of_an_application_can_take_the_options_of_a_service_and_detach(both):
    """GWCelery 3.0 runs its web server in this way."""
    program = """
import os, pathlib, sys, click
from celery import Celery
from celery.bin.base import CeleryDaemonCommand
from celery.bin.celery import celery
from celery.platforms import create_pidlock, detached
app = Celery("jobs", broker="memory://")
app.conf.site_pidfile = "site.pid"

@celery.command(cls=CeleryDaemonCommand)
def site(**options):
    session = os.getsid(0)
    with detached(**options):
        create_pidlock(options["pidfile"])
        facts = [os.getsid(0) != session, oct(os.umask(0)), os.path.exists("site.pid"), os.path.exists("site.log")]
        pathlib.Path("facts").write_text(str(facts))

if __name__ == "__main__":
    celery(["-A", "jobs", "site", "-f", "site.log", "--umask", "027"])
"""
    for project in both(program):
        project.run("python", "jobs.py")

        facts = project.folder / "facts"
        eventually(lambda facts=facts: facts.exists() and facts.read_text())
        assert facts.read_text() == "[True, '0o27', True, True]"


@pytest.mark.parametrize(
    ("group", "command", "answer"),
    [("inspect", "ping", '{"ok": "pong"}'), ("control", "enable_events", '{"ok": "task events enabled"}')],
)
def test_a_command_of_an_application_can_invoke_a_remote_command(both, redis_url, group, command, answer):
    jobs = f"""
from celery import Celery
app = Celery("jobs", broker={redis_url!r}, backend={redis_url!r})
@app.task
def nothing():
    pass
"""
    client = f"""
import sys, click
from celery.bin.celery import celery
import jobs

@celery.command()
@click.pass_context
def check(ctx):
    remote = celery.commands[{group!r}]
    ctx.invoke(remote, command={command!r}, timeout=float(sys.argv[1]), destination=["shop@host"], json=True)

if sys.argv[2] == "online":
    jobs.nothing.delay().get(timeout=60)
celery(["-A", "jobs", "check"])
"""
    for project in both(jobs):
        project.run("python", "-c", client, "0.2", "offline", code=69)

        online = ("python", "-c", client, "30", "online")
        printed = project.run_with_worker("jobs", *online, options=("-n", "shop@host"))
        assert f'"shop@host": {answer}' in json.dumps(json.loads(printed))


def test_reading_the_folders_of_the_file_system_broker_is_refused_with_the_reason(project):
    """DVC 3.67 lists its queue by reading the files there."""
    program = """
from celery import Celery
try:
    Celery().connection_for_read("filesystem://").channel().data_folder_in
except AttributeError as error:
    print(error)
"""
    assert "a program that reads them needs Celery" in project("helpers").run("python", "-c", program)


def test_an_error_from_the_apply_async_of_a_later_step_reaches_the_caller_as_it_is(both, redis_url):
    """CeleryFlow 0.2 checks a step's condition there."""
    program = f"""
from celery import Celery, Task
app = Celery("jobs", broker={redis_url!r}, backend={redis_url!r})

class Guarded(Task):
    def apply_async(self, *args, **options):
        raise PermissionError("not this order")

@app.task
def first():
    return 1

@app.task(base=Guarded)
def second(value):
    return value
"""
    client = """
from jobs import first, second
try:
    (first.s() | second.s()).delay().get(timeout=60)
except PermissionError as error:
    print(error)
"""
    printed = [project.run_with_worker("jobs", "python", "-c", client) for project in both(program)]

    assert printed == ["not this order\n"] * 2


def test_a_test_worker_runs_in_a_test_that_forbids_sockets(both):
    """pytest-socket forbids them in this way."""
    program = """
import socket
from celery import Celery
from celery.contrib.testing.worker import start_worker
app = Celery(broker="memory://", backend="cache+memory://")
@app.task
def answer():
    return 42

class Forbidden(socket.socket):
    def __new__(cls, *args, **options):
        raise RuntimeError("no sockets in this test")

socket.socket = Forbidden
with start_worker(app, perform_ping_check=False):
    print(answer.delay().get(timeout=30))
"""
    assert [project.run("python", "jobs.py") for project in both(program)] == ["42\n"] * 2


def test_an_extension_can_initialize_its_app_again_and_add_to_the_early_settings(both):
    """Flask-Celery-Tools 1.7 does both when it gets the Flask application."""
    program = """
from celery import Celery
app = Celery()
@app.task(name="name")
def name():
    return app.main
Celery.__init__(app, "site", broker="memory://")
app._preconf["result_backend"] = "cache+memory://"
print(name.apply().get(), app.conf.broker_url, app.conf.result_backend, "name" in app.tasks)
"""
    assert [project.run("python", "jobs.py") for project in both(program)] == [
        "site memory:// cache+memory:// True\n"
    ] * 2


@pytest.mark.parametrize("reset", ["app._local.__dict__.clear()", "app._local.backend = None"])
def test_a_test_can_discard_the_backend_so_that_a_changed_setting_applies(both, reset):
    """The tests of GWCelery 3.0 do so, after its modules have read `app.backend`."""
    program = f"""
from celery import Celery
app = Celery(broker="memory://", backend="redis://127.0.0.1:1")
app.backend
app.conf.result_backend = "cache+memory://"
{reset}
print(app.AsyncResult("unknown").state)
"""
    assert [project.run("python", "jobs.py") for project in both(program)] == ["PENDING\n"] * 2


def test_a_test_can_replace_the_function_of_a_task_that_retries_automatically(both):
    """The tests of GWCelery 3.0 patch `_orig_run`. A program's own wrapper may use that name too."""
    program = """
from unittest import mock
from celery import Celery
app = Celery(broker="memory://")

@app.task(autoretry_for=(KeyError,))
def fetch():
    return "real"

@app.task
def plain():
    return "plain"

with mock.patch.object(fetch, "_orig_run", side_effect=[KeyError(), "retried", "called"]):
    print(fetch.apply().get(), fetch())
print(fetch.apply().get(), fetch._orig_run(), hasattr(plain, "_orig_run"))

plain._orig_run, plain.run = plain.run, lambda: plain._orig_run().upper()
print(plain.apply().get())
"""
    printed = [project.run("python", "jobs.py").splitlines() for project in both(program)]

    assert printed == [["retried called", "real real False", "PLAIN"]] * 2


@pytest.mark.parametrize(
    ("package", "related_name", "found"),
    [("shop.optional", None, []), ("shop.optional", "tasks", ["pay"]), ("shop.absent", "tasks", ["pay"])],
)
def test_autodiscovery_skips_a_submodule_that_lacks_its_dependency(both, package, related_name, found):
    """secator 0.52 lists a module that needs pymongo, which is optional. Unlike Celery, the shim warns."""
    program = f"""
import warnings
from celery import Celery
app = Celery()
with warnings.catch_warnings(record=True) as caught:
    app.autodiscover_tasks([{package!r}], related_name={related_name!r}, force=True)
print([name for name in app.tasks if name == "pay"], any("skips {package}" in str(one.message) for one in caught))
"""
    real, shim = both(program)
    for project in (real, shim):
        shop = project.folder / "shop"
        shop.mkdir()
        (shop / "optional.py").write_text("import a_driver_that_is_not_installed")
        (shop / "tasks.py").write_text("import celery\n@celery.shared_task(name='pay')\ndef pay(): pass")

    assert real.run("python", "jobs.py") == f"{found} False\n"
    assert shim.run("python", "jobs.py") == f"{found} True\n"
