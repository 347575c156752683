"""Every process that an operator looks at reports the state that a new broker or result store has left behind.

A worker refuses a new result store if that state is its own app's.
"""

from __future__ import annotations

import json
from contextlib import ExitStack, closing

import pytest

from celeriac import Celeriac
from celeriac._core.monitoring.scope_watch import watching_scope
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.exceptions import ImproperlyConfigured
from support.console import serving
from support.doctor import messages
from support.waiting import WAIT_S, eventually
from support.workers import APPS, Site, Worker

pytestmark = pytest.mark.slow

JOBS = APPS / "rights_jobs.py"


@pytest.mark.parametrize(("changed", "setting"), [("broker", "state_namespace"), ("backend", "state_backend")])
def test_each_start_doctor_and_the_console_name_the_setting(tmp_path, changed, setting):
    urls = {role: f"sqlite:///{tmp_path}/{role}.db" for role in ("broker", "backend")}
    with Celeriac(set_as_current=False, **urls) as old:
        old.task(name="invoice", shared=False)(lambda: None)
        old.schedules.add("invoices", "invoice", 60)
    urls[changed] = f"sqlite:///{tmp_path}/new.db"
    advice = f"et {setting} to"
    with closing(Site(tmp_path, JOBS, **urls)) as site:
        assert "invoices" not in site.cli("schedule", "list").stdout
        for starts in (1, 2):
            beat = site.start_command("beat")
            eventually(lambda count=starts: sum(advice in line for line in site.lines("beat.log")) == count, WAIT_S)
            assert beat.poll() is None
        assert advice in site.start_worker("-c", "1").output()
        findings = json.loads(site.cli("doctor", "--json", "-t", "0").stdout)["findings"]
        assert advice in messages(findings, "state")
        with serving(console_app(site.app)) as client:
            warnings = {each["kind"]: each["text"] for each in client.get("/api/warnings").json()["warnings"]}
        assert advice in warnings["state_left_behind"]


SHOP = """
from celeriac import Celeriac

app = Celeriac("shop")
app.task(name="invoice")(lambda: None)
"""


class Shop:
    """One app on one broker, whose result backend changes."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.broker = self.url("broker")
        self._stack = stack

    def url(self, name):
        return f"sqlite:///{self.folder}/{name}.db"

    def app(self, backend, name="shop", **settings):
        app = Celeriac(name, broker=self.broker, backend=backend, set_as_current=False, **settings)
        app.task(name="invoice", shared=False)(lambda: None)
        return self._stack.enter_context(app)

    def is_refused(self, backend, **settings):
        """Check the state as a starting worker does, and return whether it refuses."""
        try:
            with watching_scope(self.app(backend, **settings)._celeriac, is_worker=True):
                return False
        except ImproperlyConfigured as exc:
            assert "Set state_backend to the earlier store" in str(exc)  # noqa: PT017 - only some calls raise
            return True


@pytest.fixture
def shop(tmp_path):
    with ExitStack() as stack:
        yield Shop(tmp_path, stack)


WRITES = {
    "schedule": lambda app: app.schedules.add("invoices", "invoice", 60),
    "pause": lambda app: app.operations.queues.pause_task("invoice"),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("namespace", [None, "north"])
@pytest.mark.parametrize(("old", "new"), [("broker", "new"), ("old", "new"), ("old", "broker")])
def test_a_new_result_backend_is_refused_until_state_backend_decides(shop, write, namespace, old, new):
    old, new = shop.url(old), shop.url(new)
    WRITES[write](shop.app(old, state_namespace=namespace))
    for _ in range(2):
        assert shop.is_refused(new, state_namespace=namespace)
    for backend, state in ((old, None), (new, old), (new, new)):
        assert not shop.is_refused(backend, state_namespace=namespace, state_backend=state)


def test_a_worker_and_doctor_refuse_a_new_result_backend_until_the_state_is_moved(shop):
    old, new = shop.url("old"), shop.url("new")
    WRITES["schedule"](shop.app(old))
    (shop.folder / "shop.py").write_text(SHOP)
    with closing(Site(shop.folder, "shop", shop.broker, new)) as site:
        worker = Worker(shop.folder, "-c", "1", app="shop", environment=site.environment)
        site.workers.append(worker)
        assert worker.process.wait(WAIT_S) == 78
        findings = json.loads(site.cli("doctor", "--json", "-t", "0").stdout)["findings"]
        level, _, text = messages(findings, "state").partition(": ")
        assert level == "error"
        assert text in worker.output()

        moved = site.cli("migrate", old, new)
        assert moved.returncode == 0, moved.stdout + moved.stderr
    assert not shop.is_refused(new)
    assert [entry.name for entry in shop.app(new).schedules.list()] == ["invoices"]


def test_the_state_of_an_app_with_another_name_is_no_reason_to_refuse(shop):
    WRITES["pause"](shop.app(shop.url("theirs"), "billing"))
    assert not shop.is_refused(shop.url("ours"))


def test_state_that_a_nameless_tool_has_written_is_the_apps_once_its_worker_has_seen_it(shop):
    WRITES["pause"](shop.app(shop.url("old"), None))
    assert not shop.is_refused(shop.url("old"))
    assert shop.is_refused(shop.url("new"))


def test_a_pause_in_the_wrong_store_stops_no_restart(shop):
    assert not shop.is_refused(shop.url("results"))
    WRITES["pause"](shop.app(shop.broker))
    assert not shop.is_refused(shop.url("results"))


def test_a_result_backend_can_be_added_once_the_broker_has_no_state_left(shop):
    app = shop.app(shop.broker)
    for write in WRITES.values():
        write(app)
    app.schedules.remove("invoices")
    assert shop.is_refused(shop.url("new"))
    app.operations.queues.resume_task("invoice")
    assert not shop.is_refused(shop.url("new"))


def pause_declared(app):
    app.conf.beat_schedule = {"nightly": {"task": "invoice", "schedule": 60}}
    app.schedules.pause("nightly")


ENDINGS = {
    "schedule": (WRITES["schedule"], lambda app: app.schedules.remove("invoices")),
    "task": (WRITES["pause"], lambda app: app.operations.queues.resume_task("invoice")),
    "declared": (pause_declared, lambda app: app.schedules.resume("nightly")),
}


@pytest.mark.parametrize("state", ENDINGS)
@pytest.mark.parametrize("settings", [{}, {"state_namespace": "north"}, {"beat_namespace": "all"}], ids=str)
@pytest.mark.parametrize("old", ["broker", "old"])
def test_a_new_result_backend_is_refused_only_while_state_is_in_force(shop, state, settings, old):
    begin, end = ENDINGS[state]
    app = shop.app(shop.url(old), **settings)
    for new in ("second", "third"):
        begin(app)
        assert shop.is_refused(shop.url(new), **settings)
        end(app)
        assert not shop.is_refused(shop.url(new), **settings)


def test_a_resumed_pause_does_not_release_a_stored_schedule(shop):
    app = shop.app(shop.url("old"))
    WRITES["schedule"](app)
    for step in ENDINGS["task"]:
        step(app)
    assert not shop.is_refused(shop.url("old"))
    assert shop.is_refused(shop.url("new"))


def test_a_worker_removes_the_markers_that_the_end_of_a_pause_has_left(shop):
    old = shop.url("old")
    WRITES["pause"](shop.app(old))
    shop.app(old, "console").operations.queues.resume_task("invoice")
    assert shop.is_refused(shop.url("new"))
    assert not shop.is_refused(old)
    assert not shop.is_refused(shop.url("new"))


def test_a_namespace_whose_first_keys_were_not_listed_keeps_its_markers(shop):
    app = shop.app(shop.url("old"), state_namespace="north")
    WRITES["schedule"](app)
    keys = app._celeriac.state_store.open("the test").unscoped()
    keys.delete_many(list(keys.scan("scope:lasting:")))
    for step in ENDINGS["task"]:
        step(app)
    assert shop.is_refused(shop.url("new"), state_namespace="north")


def test_on_rabbitmq_a_resumed_queue_is_no_reason_to_refuse(shop, rabbit_url):
    shop.broker = rabbit_url
    queues = shop.app(shop.url("old")).operations.queues
    for new in ("second", "third"):
        queues.pause("mail")
        assert shop.is_refused(shop.url(new))
        queues.resume("mail")
        assert not shop.is_refused(shop.url(new))
        assert not shop.is_refused("rpc://")


def test_a_store_that_was_moved_and_then_emptied_stops_no_restart(shop):
    old, new = shop.url("old"), shop.url("new")
    app = shop.app(old)
    WRITES["schedule"](app)
    assert main(["migrate", old, new], app=app) == 0
    assert not shop.is_refused(new)
    keys = shop.app(new)._celeriac.state_store.open("the test").unscoped()
    keys.delete_many(list(keys.scan("")))
    assert not shop.is_refused(new)


@pytest.mark.parametrize(("name", "is_refused"), [("shop", True), ("billing", False)])
def test_on_rabbitmq_an_app_without_a_store_is_refused_only_for_its_own_paused_queue(
    shop, rabbit_url, name, is_refused
):
    shop.broker = rabbit_url
    shop.app(shop.url("old"), name).operations.queues.pause("mail")
    assert shop.is_refused("rpc://") == is_refused
    assert not shop.is_refused("rpc://", state_backend="disabled")
