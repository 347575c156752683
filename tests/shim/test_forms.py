"""Less common ways in which programs choose their broker, their result backend and their worker."""

import sqlite3
from contextlib import closing

import pytest

from shim.conftest import PROJECTS, Project

pytestmark = pytest.mark.slow

HEAD = """
import os
from pathlib import Path
from celery import Celery
from celery.app.backends import by_name
from celery.backends.base import DisabledBackend, KeyValueStoreBackend
from celery.loaders.app import AppLoader

class Files(KeyValueStoreBackend):
    def get(self, key):
        return Path(key.decode()).read_text() if os.path.exists(key) else None
    def set(self, key, value):
        Path("new").write_text(value)
        os.replace("new", key)

def choosing(get_backend, **options):
    return type("App", (Celery,), {"_get_backend": get_backend})(**options)
"""
TAIL = """
@app.task(name="work")
def work():
    Path("ran").touch()
    return "done"
"""
CLIENT = """
import glob, os, time
from shop import DisabledBackend, app, work
result = work.delay()
while not os.path.exists("ran"):
    time.sleep(0.01)
print("disabled" if isinstance(app.backend, DisabledBackend) else result.get(40), len(glob.glob("celery-task-meta-*")))
"""


@pytest.fixture
def shop(tmp_path):
    def make(source):
        project = Project(PROJECTS / "first_steps", tmp_path)
        del project.environment["CELERY_RESULT_BACKEND"]
        (project.folder / "shop.py").write_text(HEAD + source + TAIL)
        return project

    return make


BACKENDS = {
    "inherited": ("app = choosing(lambda app: Celery._get_backend(app), backend='sqlite:///store.db')", "done 0"),
    "own": ("app = choosing(lambda app: Files(app))", "done 1"),
    "instead": ("app = choosing(lambda app: Files(app), backend='sqlite:///store.db')", "done 1"),
    "database": (
        "app = choosing(lambda app: by_name('db')(app=app, url='sqlite:///own.db'), backend='sqlite:///store.db')",
        "done 0",
    ),
    "disabled": ("app = choosing(lambda app: DisabledBackend(app), backend='shop:Files')", "disabled 0"),
    "loader": ("app = Celery(backend='redis://'); app.loader.override_backends = {'redis': 'shop:Files'}", "done 1"),
    "before-plus": (
        "app = Celery(backend='cache+memory://'); app.conf.timezone; app.loader.override_backends = {'cache': Files}",
        "done 1",
    ),
    "alias-disables": (
        "app = Celery(backend='redis://', override_backends={'redis': 'celery.backends.base:DisabledBackend'})",
        "disabled 0",
    ),
    "loader-class": (
        "class Own(AppLoader): override_backends = {'own': Files}\napp = Celery(loader=Own, backend='own://', config_source={})",
        "done 1",
    ),
}


@pytest.mark.parametrize(("source", "printed"), BACKENDS.values(), ids=BACKENDS)
def test_the_client_and_the_worker_use_the_backend_that_the_app_or_its_loader_chooses(shop, source, printed):
    assert shop(source).run_with_worker("shop", "python", "-c", CLIENT).strip() == printed


def test_the_queue_and_the_results_can_be_in_the_sqlite_file_of_the_application(shop):
    project = shop("app = Celery(broker='sqla+sqlite:///site.db', backend='db+sqlite:///site.db')")
    del project.environment["CELERY_BROKER_URL"]
    with closing(sqlite3.connect(project.folder / "site.db")) as site:
        site.executescript("CREATE TABLE message (text); INSERT INTO message VALUES ('own')")
        assert project.run_with_worker("shop", "python", "-c", CLIENT) == "done 0\n"
        assert site.execute("SELECT * FROM message").fetchall() == [("own",)]
        assert site.execute("PRAGMA journal_mode").fetchone() == ("delete",)


def test_tasks_in_a_sqlite_store_still_run_under_celerys_url(shop):
    project = shop("app = Celery(backend='shop:Files')")
    project.run("python", "-c", "import shop; shop.work.apply_async(task_id='earlier')")
    project.environment["CELERY_BROKER_URL"] = "sqla+sqlite:///store.db"
    client = "import shop; print(shop.app.AsyncResult('earlier').get(40))"
    assert project.run_with_worker("shop", "python", "-c", client) == "done\n"


WORKER = """
from shop import app
worker = app.Worker(optimization="fair", without_mingle=True, without_gossip=True, pool_cls="solo", task_time_limit=7)
print(worker.optimization, worker.config.is_solo, worker.time_limit)
"""


def test_a_worker_takes_celerys_arguments(shop):
    assert shop("app = Celery()").run("python", "-c", WORKER) == "fair True 7\n"


LEGACY_AND_TEST_TOOLS = """
import threading
from celery.contrib.testing.manager import Manager
from celery.contrib.testing.worker import setup_app_for_worker, start_worker
from celery.task import control
from celery.task.sets import TaskSet
from shop import app, work

tasks = TaskSet([work.s(), work.s()])
tasks.apply_async()
assert control.discard_all() == tasks.total == len(tasks.tasks) == 2
setup_app_for_worker(app, "ERROR", None)
release = threading.Event()
hold = app.task(lambda: release.wait(40), name="hold")
manager = Manager(app)
with start_worker(app, perform_ping_check=False):
    options = {"reply": True, "timeout": 40}
    assert control.ping(timeout=40) == control.broadcast("ping", **options) == [control.inspect(timeout=40).ping()]
    for (reply,) in control.rate_limit("work", "9/s", **options), control.time_limit("work", 9, **options):
        assert [list(answer) for answer in reply.values()] == [["ok"]]
    result = hold.delay()
    manager.assert_received([result.id])
    assert manager.missing_results([result]) == [result.id]
    release.set()
    manager.wait_until_idle()
    assert result.get(40)
    control.revoke("unwanted")
    assert type(work.apply_async(task_id="unwanted").get(40, propagate=False)).__name__ == "TaskRevokedError"
"""


def test_the_legacy_control_functions_and_the_test_manager_reach_a_worker(shop):
    shop("app = Celery(backend='sqlite:///store.db')").run("python", "-c", LEGACY_AND_TEST_TOOLS)


DJANGO_FIXUP = """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "celery.states"  # any module serves as settings
from celery import Celery
from celery.fixups.django import DjangoWorkerFixup
from django.apps import apps
from django.core.cache import caches

app = Celery(fixups=["celery.fixups.django:fixup"])
app.loader.import_default_modules()
caches["default"].close = lambda: print("closed", apps.ready)
DjangoWorkerFixup(app).close_cache()
"""


def test_the_django_fixup_can_be_named(shop):
    assert shop("app = Celery()").run("python", "-c", DJANGO_FIXUP) == "closed True\n"


LOADER_HOOKS = """
class Loader(AppLoader):
    def on_worker_process_init(self):
        Path("started").touch()
    def on_process_cleanup(self):
        Path("cleaned").touch()
    def on_worker_shutdown(self):
        Path("stopped").touch()

app = Celery(loader=Loader)
"""


def test_a_worker_calls_the_hooks_of_the_loader(shop):
    project = shop(LOADER_HOOKS)
    project.run_with_worker("shop", "python", "-c", CLIENT)
    assert {"started", "cleaned", "stopped"} <= {path.name for path in project.folder.iterdir()}


RARE_HELPERS = """
import argparse, io, logging, threading, time
from celery.contrib.testing.mocks import TaskMessage
from celery.events.dumper import evdump
from celery.utils.collections import DictAttribute
from celery.worker.request import Request
from kombu import Exchange
from shop import app, work

out = io.StringIO()
threading.Thread(target=evdump, args=(app, out), daemon=True).start()
result = work.delay()
request = Request(TaskMessage("work", result.id), app=app, hostname="node@test")
while result.id not in out.getvalue():
    request.send_event("task-own")
    time.sleep(0.02)
request.terminate(pool=None)
assert result.state == "REVOKED"
assert list(app.ResultSet([work.delay(), result])._failed_join_report()) == [result]

app.conf.update(task_default_exchange=Exchange("own"), worker_redirect_stdouts_level=logging.INFO)
assert (app.conf.task_default_exchange, app.conf.worker_redirect_stdouts_level) == ("own", "INFO")
assert app.log.setup_task_loggers(logging.DEBUG, other=1).level == logging.DEBUG

connection = app.connection("redis://first;redis://second")
address = connection.broker_address
while connection.hostname != "second":
    connection.maybe_switch_next()
assert connection.broker_address is address is not None

settings = DictAttribute(argparse.Namespace(own=1))
size = len(settings)
del settings["own"]
assert len(settings) == size - 1
app.integration = "own"
assert app.integration == "own" and work.apply().get() == "done"
"""


def test_the_helpers_for_requests_events_settings_and_failover(shop):
    shop("app = Celery(backend='sqlite:///store.db')").run("python", "-c", RARE_HELPERS)


def test_an_error_in_a_background_thread_is_logged_and_ends_the_process(shop):
    program = (
        "import logging, sys, celery; logging.basicConfig(stream=sys.stdout); celery.utils.threads.bgThread().run()"
    )
    assert "must override body()" in shop("").run("python", "-c", program, code=1)
