"""`celeriac doctor` on projects, real servers and a real worker. Refused names are in tests/shim/test_doctor.py."""

from __future__ import annotations

import os
import re
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from support.doctor import assert_marked_lines, doctor, messages, write
from support.paths import ROOT, celery_python
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

# A comment "# LEVEL: WORDS" marks a line that must be reported. No other line may be.
HABITS = """
import invoke, multiprocessing
from airflow.decorators import task
from celeriac import Task, chain, chord, group, shared_task

@shared_task(bind=True, max_retrie=3, once={})  # warning: did you mean max_retries
def pay(self, eta=None, countdown=None):
    self.update_state(state="HALF")
    pay.apply_async(countdwn=3)  # warning: did you mean countdown
    pay.s().set(queue="")  # warning: write queue=None
    pay.apply_async(eta=eta, countdown=5)  # warning: give one of them
    pay.apply_async(eta=eta, countdown=countdown)
    pay.apply_async(eta=None, countdown=5)
    self.backend.mark_as_done("id", 1, request=self.request)  # warning: does not continue a workflow
    self.backend.mark_as_done("id", 1)
    chord(chain(pay.s(), pay.s()), pay.s())  # warning: use a group
    chord([chain(pay.s(), pay.s())], pay.s())
    MailTask().delay()  # warning: app.register_task
    make_task().delay()
    members = group()
    members.tasks.append(pay.s())  # warning: are a tuple

@task(max_retrie=3)
@invoke.task(names=[])
def view(self, members):
    members.tasks.append(1)
    multiprocessing.Pool().apply_async(print, kwds={}, callback=print, error_callback=print)

class Base(Task):
    def apply_async(self, *args, **options):
        return options.get("retries")  # warning: does not receive retries

    def on_failure(self, *args):
        self.update_state(state="BROKEN")  # warning: raise Ignore
"""

SETTINGS = """
broker_url = "memory://"
task_acks_late = True
broker_pool_limit = 3  # note: is not needed
broker_port = 5673  # warning: put it in broker_url
broker_transport_options = {"polling_interval": 1}  # note: workers are woken
event_queue_durable = True  # warning: has no effect yet
control_queue_exclusive = True
"""

ROUTED = """
from celeriac import Celeriac
app = Celeriac("shop", broker={url!r})
app.conf.task_routes = {{"shop.mail": {{"queue": "mail"}}}}
app.conf.beat_schedule = {{"n": {{"task": "shop.pay", "schedule": 9, "options": {{"queue": "night"}}}}}}  # warning: -Q night

@app.task
def pay():
    open("ran", "w").close()
    pay.apply_async(queue="slow")  # warning: -Q slow

@app.task  # warning: -Q mail
def mail(): ...

@app.task(queue="reports")
def report(): ...
"""


def test_habits_are_found_without_importing_the_project_and_similar_code_is_left_alone(tmp_path):
    write(tmp_path, tasks=HABITS, newer="import celery\ndef (  # note: was not checked")
    for skipped in (".tox", "env"):
        (tmp_path / skipped).mkdir()
        write(tmp_path / skipped, other="f.apply_async(countdwn=1)")
    (tmp_path / "env/pyvenv.cfg").touch()
    assert_marked_lines(tmp_path, doctor(tmp_path, "doctor --json"))
    assert doctor(tmp_path, "-q doctor --strict env/other.py", 1).splitlines() == [
        "env/other.py:1: warning: countdwn is not an option; did you mean countdown?",
        "0 errors, 1 warning, 1 note",
    ]


OWN_SENDER = """
def notify(control, task):
    control.send_task("reload", expiration=5)
    control.send_task("reload", countdwn=5)  # warning: did you mean countdown
    task.apply_async(expiration=5)  # warning: expiration

class Control:
    def send_task(self, payload, expiration=None, **options): ...
"""


def test_a_parameter_of_a_files_own_send_task_is_not_taken_for_an_option(tmp_path):
    write(tmp_path, control=OWN_SENDER)
    assert_marked_lines(tmp_path, doctor(tmp_path, "doctor --json"))


def test_options_without_effect_are_found_in_the_loaded_app(tmp_path):
    write(
        tmp_path,
        shop="""
        from celeriac import Celeriac

        app = Celeriac(broker="redis://", task_failure_limits=5)
        app.config_from_object({"CELERYD_CONCURRENCY": 4}, namespace="CELERY")
        app.conf.broker_transport_options = {"deadletter_queue": "lost"}

        @app.task(retries=5, team="billing")
        def pay():
            pay.apply_async(max_retries=3)
        """,
    )
    findings = doctor(tmp_path, "-A shop doctor --no-servers --json")
    warned = [one["message"] for one in findings if one["level"] == "warning"]
    starts = (
        "task_failure_limits is not a setting",
        "CELERYD_CONCURRENCY has no effect: outside the namespace; write CELERY_WORKER_CONCURRENCY",
        "deadletter_queue in broker_transport_options has no effect",
        "task shop.pay: retries has no effect: did you mean 'max_retries'?",
        "max_retries has no effect",
    )
    assert sorted(next((start for start in starts if one.startswith(start)), one) for one in warned) == sorted(starts)


@pytest.mark.parametrize(("app_class", "is_compared"), [("Celery", True), ("Celeriac", False)])
def test_only_a_project_that_comes_from_celery_is_told_how_to_match_its_defaults(tmp_path, app_class, is_compared):
    write(tmp_path, shop=f"from celeriac import {app_class}\napp = {app_class}()")
    notes = messages(doctor(tmp_path, "-A shop doctor --no-servers --json"), "setting")
    assert ("task_acks_late" in notes) == is_compared
    assert ("Celery" in notes) == is_compared


def test_settings_are_located_in_the_module_that_the_app_uses(tmp_path):
    shop = "from celeriac import Celery\nprint('starting')\napp = Celery(config_source='live')"
    write(tmp_path, shop=shop, live=SETTINGS, staging="\nbroker_pool_limit = 4")
    findings = doctor(tmp_path, "-A shop doctor --json")
    assert_marked_lines(tmp_path, findings)
    assert "worker_prefetch_multiplier" in messages(findings, "setting")
    assert "task_acks_late" not in messages(findings, "setting")


def test_a_backend_class_of_the_project_is_not_looked_for_when_only_files_are_read(tmp_path):
    write(tmp_path, config='\nresult_backend = "shop.backends:Own"')
    assert_marked_lines(tmp_path, doctor(tmp_path, "doctor --json"))


def test_an_app_that_cannot_be_imported_is_reported_with_what_can_be_read(tmp_path):
    settings = """
        CELERY_TASK_TIME_LIMIT = "30"  # error: without quotes
        CELERY_TASK_SERIALISER = "json"  # warning: did you mean task_serializer
        CELERY_WORKER_CONCURRENCY = int("4")
    """
    write(
        tmp_path, shop="import json\njson.loads('')  # error: JSONDecodeError", settings=settings, tasks="import celery"
    )
    findings = doctor(tmp_path, "-A shop doctor --json", 1)
    assert_marked_lines(tmp_path, findings)
    assert "servers and queues were not checked" in messages(findings, "app")
    assert "names imported from celery were not checked" in messages(findings, "name")


@pytest.mark.parametrize("broker", ["sqlite", "redis_url", pytest.param("rabbit_url", marks=pytest.mark.proof)])
def test_queues_that_are_used_and_not_consumed_are_named_and_no_task_runs(tmp_path, request, broker):
    write(tmp_path, shop=ROUTED.format(url="sqlite:///q.db" if broker == "sqlite" else request.getfixturevalue(broker)))
    if broker == "sqlite":
        assert "does not exist yet" in doctor(tmp_path, "-A shop doctor")
        assert not (tmp_path / "q.db").exists()
    with closing(Site(tmp_path, "shop")) as site:
        worker = site.start_worker("-c1", "-Qcelery,reports")
        eventually(lambda: site.cli("status").returncode == 0)
        assert_marked_lines(tmp_path, doctor(tmp_path, "-A shop doctor --json --timeout 20"))
        worker.stop()
    assert not (tmp_path / "ran").exists()


def test_the_advice_to_start_workers_has_all_declared_queues_except_broadcasts(tmp_path, redis_url):
    shop = f"""
        from celeriac import Broadcast, Celeriac, Queue
        app = Celeriac(broker={redis_url!r})
        app.conf.task_queues = [*map(Queue, ["celery", "mail", "uploads"]), Broadcast("flush")]
        app.task(name="pay")(lambda: 0)
    """
    write(tmp_path, shop=shop)
    findings = doctor(tmp_path, "-A shop doctor --json --timeout 0.1")
    assert messages(findings, "queue").endswith("start workers for -Q celery,mail,uploads")


def test_the_servers_are_checked_for_persistence_eviction_rights_and_reachability(tmp_path, make_redis):
    users = {"all": "on nopass ~* &* +@all", "narrow": "on nopass ~other:* &* +@all"}
    broker = make_redis({"appendonly": "no"}, users=users)
    store = make_redis({"appendonly": "yes", "maxmemory-policy": "allkeys-lru"})
    write(tmp_path, shop="from celeriac import Celeriac\napp = Celeriac()\napp.task(name='pay')(lambda: 0)")

    def check(user: str, code: int, options: str = "") -> list[dict[str, Any]]:
        urls = f"-b redis://{user}:hidden@127.0.0.1:{broker.port} --result-backend {store.url()}"
        return doctor(tmp_path, f"-A shop {urls} doctor --json {options}", code)

    findings = check("all", 0)
    persistence, eviction = messages(findings, "server").splitlines()
    assert re.match(rf"warning: .*:{broker.port}.* appendonly off: tasks", persistence)
    assert re.match(rf"warning: .*:{store.port}.* allkeys-lru: .* evicts results", eviction)
    assert "no worker consumes the queue celery; start one with -Q celery if a task is sent without" in messages(
        findings, "queue"
    )
    store.stop()
    findings = check("narrow", 1)
    assert "error: the queue celery cannot be consumed" in messages(findings, "queue")
    assert re.search(rf"error: .*:{store.port}.* is running and reachable", messages(findings, "server"))
    assert "hidden" not in str(findings)
    check("narrow", 0, "--no-servers")


def test_before_the_switch_an_app_of_celery_is_checked_as_it_is_or_on_the_compatibility_package(tmp_path, redis_url):
    python = celery_python()
    if python is None:
        leave_out = pytest.fail if os.environ.get("CELERIAC_REQUIRE_SERVERS") == "1" else pytest.skip
        leave_out("real Celery is not installed; run `make peers`")
    packages = str(next(python.parents[1].glob("lib/*/site-packages")))
    shop = f"""
        from celery import Celery
        class Config:
            CELERY_BROKER_URL = "{redis_url}"
            CELERY_BROKER_POOL_LIMIT = 1 + 2  # note: is not needed
        queue = Celery("shop")
        queue.config_from_object(Config, namespace="CELERY")
        @queue.task(queue="mail")  # warning: -Q mail
        def mail(): ...
    """
    write(tmp_path, shop=shop)
    findings = doctor(tmp_path, "-A shop doctor --json", 1, PYTHONPATH=packages)
    assert_marked_lines(tmp_path, findings)
    assert messages(findings, "install").startswith("error: the project runs on Celery 5.7")
    assert "were not checked" in messages(findings, "name")
    findings = doctor(tmp_path, "-A shop doctor --json", PYTHONPATH=f"{ROOT / 'shim/src'}:{packages}")
    assert_marked_lines(tmp_path, findings)
    assert not messages(findings, "name")


@pytest.mark.parametrize("broker", ["amqp://localhost", "redis://localhost"])
def test_queue_arguments_that_work_differently_are_reported_on_rabbitmq(tmp_path, broker):
    text = f"""
        from celeriac import Celeriac, Exchange, Queue

        app = Celeriac(broker="{broker}", backend="rpc://")
        app.conf.task_queues = [
            Queue("plain", Exchange("shop", "topic"), "order.#", queue_arguments={{"x-overflow": "drop-head"}}),
            Queue("audit", Exchange("shop", "topic"), "#"),
            Queue("orders", message_ttl=5, queue_arguments={{"x-delivery-limit": 3, "x-dead-letter-exchange": "x"}}),
            Queue("books", queue_arguments={{"x-single-active-consumer": True, "x-overflow": "reject-publish"}}),
        ]
    """
    write(tmp_path, shop=text)
    found = messages(doctor(tmp_path, "-A shop doctor --no-servers --json"), "queue").splitlines()
    expected = {
        "warning: the queue orders has x-delivery-limit",
        "note: the queue orders has x-dead-letter-exchange",
        "note: the queue orders has x-message-ttl",
        "note: the queue books has x-overflow",
        "note: RabbitMQ's message counts leave out delayed tasks, the backlog of a limit, and tasks that run for long",
        "note: RabbitMQ's policies cannot be read over AMQP",
        "note: the exchange shop may copy a task to several queues",
        "note: a cancelled task with a countdown shows as REVOKED only when it is due",
        "note: the queue books has x-single-active-consumer",
    }
    assert {": ".join(line.split(": ")[:2]) for line in found} == (expected if broker.startswith("amqp") else set())


def test_a_name_that_only_the_compatibility_package_has_is_reported_with_that_advice(tmp_path):
    write(tmp_path, shop="from celeriac.utils import get_full_cls_name  # error: install the compatibility package")
    assert_marked_lines(tmp_path, doctor(tmp_path, "-A shop doctor --json", 1))


def test_stores_that_all_users_can_read_get_a_note():
    with TemporaryDirectory(dir="/tmp") as name:  # the folders of pytest are private
        folder = Path(name).resolve()
        write(folder, shop="import celeriac\napp = celeriac.Celeriac(broker='sqlite:///q.db', task_blob_store='blobs')")
        (folder / "q.db").touch()
        (folder / "blobs").mkdir()
        for path in folder.iterdir():
            path.chmod(0o755)
        assert "every user" not in doctor(folder, "-A shop doctor -t 0")
        folder.chmod(0o755)
        named = re.findall(r"note: every user .* in (\S+);", doctor(folder, "-A shop doctor -t 0"))
        assert named == [f"{folder}/blobs", f"{folder}/q.db"]


PICKLED = "import celeriac\n@celeriac.shared_task(serializer='pickle')\ndef resize(): pass\n"


@pytest.mark.parametrize(
    ("more", "level"),
    [
        ("import thumbnails", "warning"),
        ("import thumbnails; app.conf.task_serializer = 'pickle'", "error"),
        ("import thumbnails, own_tasks", "error"),
        (PICKLED, "error"),
    ],
    ids=["library", "setting", "project", "installed app"],
)
def test_a_serializer_that_only_a_library_uses_is_no_error(tmp_path, more, level):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    shop = f"import celeriac\napp = celeriac.Celeriac(broker='memory://', accept_content=['json'])\n{more}"
    write(packages, thumbnails=PICKLED, shop=shop)
    write(tmp_path, own_tasks=PICKLED)

    findings = doctor(tmp_path, "-A shop doctor --json --no-servers", int(level == "error"), PYTHONPATH=str(packages))
    (text,) = messages(findings, "serializer").splitlines()
    assert text.startswith(level)
    assert ("thumbnails.resize" in text) == (level == "warning")


def test_a_task_without_a_route_is_named_if_the_default_queue_is_refused(tmp_path, redis_url):
    settings = f"broker={redis_url!r}, task_queues=['mail'], task_create_missing_queues=False"
    write(tmp_path, shop=f"import celeriac\napp = celeriac.Celeriac({settings})\napp.task(name='pay')(lambda: 0)")
    text = messages(doctor(tmp_path, "-A shop doctor --json -t 0"), "queue")
    assert "warning: a call of pay without a queue raises: queue 'celery' is not in task_queues" in text
    assert "-Q celery" not in text
