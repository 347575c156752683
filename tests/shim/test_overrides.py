"""What a program replaces or registers takes effect, or the worker and `doctor` say that it does not."""

import json
import re
import textwrap

import pytest
import redis

from shim.conftest import PYTHON
from shim.test_names import say
from support.doctor import assert_marked_lines, doctor, messages, write
from support.paths import ROOT, celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow

TOOL = ROOT / "scripts" / "celery_methods.py"
STORING_NOTES = ["done vault.describe", "done vault.join", "stored FAILURE", "stored SUCCESS"]


def run(folder, python, *words, code=0):
    done = run_python(words, cwd=folder, python=python)
    assert done.returncode == code, done.stdout + done.stderr
    return done


@pytest.mark.parametrize("place", ["file", "redis", "redis with storing methods"])
def test_replaced_methods_a_serializer_a_short_node_name_and_a_log_filter_take_effect(project, redis_url, place):
    vault = project("replaced")
    notes = ["failed vault.fail KeyError"]
    if place != "file":
        vault.environment |= {"CELERY_BROKER_URL": redis_url, "CELERY_RESULT_BACKEND": redis_url}
    if place == "redis with storing methods":
        vault.environment["STORING"] = "1"
        notes += STORING_NOTES
    printed = vault.run_with_worker("vault", "python", "client.py", options=("-n", "mail")).splitlines()
    assert printed == [
        "confidential Fraction(1, 3) on celery@mail",
        "2",
        "KeyError('confidential')",
        str(sorted(notes)),
    ]
    if place == "file":
        stored = [file.read_bytes() for file in vault.folder.glob("store.db*")]
    else:
        with redis.Redis.from_url(redis_url) as client:
            stored = client.mget(client.keys("celery-task-meta-*"))
    assert stored
    assert not any(b"confidential" in value for value in stored)
    lines = (vault.folder / "queue.log").read_text().splitlines()
    assert {"celery.worker.strategy Task vault.f", "celery.app.trace Task vault.f"} <= {*lines}
    assert any(line.startswith("celery.worker ") for line in lines)


def test_overrides_for_the_root_logger_results_chords_and_pool_names_take_effect(project, redis_url):
    lab = project("hooked")
    lab.environment |= {"CELERY_BROKER_URL": redis_url, "CELERY_RESULT_BACKEND": redis_url}
    assert lab.run_with_worker("lab", "python", "client.py", options=("-P", "noting")).splitlines() == [
        "Receipt [50, 0, ['lab.describe']]",
        "Receipt True Receipt",
        "[7, \"KeyError('gone')\"]",
        "ChordError True",
        "runs of the body: 1",
    ]
    refused = run(lab.folder, PYTHON, "-m", "celery", "-A", "lab", "worker", "-P", "notin", code=2)
    assert "Did you mean noting?" in refused.stderr


SHOP = """
import functools
import logging
from celery import Celery, Task
from celery.app.amqp import AMQP
from celery.backends.base import Backend
from celery.backends.redis import RedisBackend
from celery.result import AsyncResult
from celery.worker.consumer import Mingle
from celery.worker.request import Request
from kombu.serialization import register

app = Celery("shop", broker="memory://", backend="sqlite:///results.db")
app.conf.worker_allowed_overrides = ["Mingle.start"]
app.conf.accept_content = ["json", "lossy"]
logging.getLogger("celery.app.trace").addHandler(logging.StreamHandler())
logging.getLogger("celery.pool").addHandler(logging.StreamHandler())
register("lossy", repr, len, "application/x-lossy")

class Acknowledging:
    def acknowledge(self): pass  # error: Acknowledging.acknowledge has no effect

class Own(Acknowledging, Request):
    def on_failure(self, *args, **options): pass
    def _helper(self): pass

class Unused(Request):
    def execute(self): pass

class Cached(AsyncResult):
    def _get_task_meta(self): pass  # warning: Cached._get_task_meta has no effect
    def _set_cache(self, d): pass  # warning: Cached._set_cache has no effect

setattr(Mingle, "start", lambda self, parent: None)  # warning: Mingle.start has no effect
setattr(Task, "start_strategy", lambda self, *args: None)  # error: Task.start_strategy has no effect
Backend.store_result = functools.wraps(Backend.store_result)(lambda *args: None)  # error: not called for this result store
AMQP.send_task_message = lambda *args: None  # error: only in a subclass
setattr(RedisBackend, "on_chord_part_return", lambda *args: None)

@app.task(Request=Own, serializer="lossy")  # error: is decoded as
def pay(): pass

@app.task(serializer="pickle")  # error: Add it to accept_content
def ship(): pass
"""


def test_doctor_locates_overrides_and_serializers_without_effect_and_names_idle_loggers(tmp_path):
    write(tmp_path, shop=SHOP)
    findings = doctor(tmp_path, "-A shop doctor --no-servers --json", 1, PYTHON)
    assert_marked_lines(tmp_path, findings)
    assert re.findall(r"the logger (\S+)", messages(findings, "logging")) == ["celery.pool"]


def test_doctor_tells_a_native_app_that_kombus_registry_and_celerys_loggers_are_not_used(tmp_path):
    shop = """
import logging
from celeriac import Celeriac
from kombu.serialization import register
register("rich", repr, lambda text: text, "application/json")  # warning: registered with kombu, which has no effect
logging.getLogger("celery").addHandler(logging.StreamHandler())
app = Celeriac("shop", broker="memory://")
"""
    write(tmp_path, shop=shop)
    # The compatibility package is installed there, but the app does not import it.
    findings = doctor(tmp_path, "-A shop doctor --no-servers --json", 0, PYTHON)
    assert_marked_lines(tmp_path, findings)
    assert "the logger celery has a handler" in messages(findings, "logging")


WORKER = """
from celery import Celery, signals
from celery.backends.base import Backend
from celery.worker.request import Request

app = Celery("shop", broker="sqlite:///store.db", backend="sqlite:///store.db")

def replace_encode(**_):
    Backend.encode = lambda self, data: b""
"""
SCALER = "from celery.worker.autoscale import Autoscaler\nclass Scaler(Autoscaler):\n    def body(self): pass"
LATE_STEP = """
from celery import bootsteps
class Late(bootsteps.Step):
    def create(self, worker): replace_encode()
app.steps["worker"].add(Late)
"""
STOP_WHEN_READY = "signals.worker_ready.connect(lambda sender, **_: sender.controller.stop(), weak=False)"


@pytest.mark.parametrize(
    ("lines", "code", "said"),
    [
        ("Request.execute = lambda self: None", 78, "add ['Request.execute'] to the setting worker_allowed_overrides"),
        (
            f"Request.execute = lambda self: None\napp.conf.worker_allowed_overrides = ['Request.execute']\n{STOP_WHEN_READY}",
            0,
            "the override of Request.execute has no effect",
        ),
        (LATE_STEP, 78, "replaced after the worker had been configured"),
        ("signals.worker_process_init.connect(replace_encode)", 1, "replaced after the worker had been configured"),
        (f"{SCALER}\n{STOP_WHEN_READY}", 0, "the override of Scaler.body has no effect"),
        (f"{SCALER}\napp.conf.worker_autoscaler = 'shop:Scaler'", 78, "add ['Scaler.body'] to the setting"),
    ],
    ids=["never called", "allowed", "late", "in a child", "unused subclass", "selected subclass"],
)
def test_an_override_without_effect_is_logged_and_stops_the_worker_unless_it_is_allowed(tmp_path, lines, code, said):
    write(tmp_path, shop=f"{WORKER}\n{lines}\n")
    done = run(tmp_path, PYTHON, "-m", "celery", "-A", "shop", "worker", "--autoscale", "1,1", code=code)
    attempts = 3 if "worker_process_init" in lines else 1  # a child is started three times
    assert done.stderr.count(said) == attempts, done.stderr


ENCODE_IN_WORKER_INIT = """
import pathlib
encode = Backend.encode

def noting_encode(self, data):
    pathlib.Path("encoded").touch()
    return encode(self, data)

@app.task
def stop():
    app.control.shutdown()

signals.worker_init.connect(lambda **_: setattr(Backend, "encode", noting_encode), weak=False)
signals.worker_ready.connect(lambda **_: stop.delay(), weak=False)
"""


def test_a_method_for_storing_that_is_replaced_in_worker_init_is_called(tmp_path):
    write(tmp_path, shop=WORKER + ENCODE_IN_WORKER_INIT)

    run(tmp_path, PYTHON, "-m", "celery", "-A", "shop", "worker", "-c", "1", code=0)

    assert (tmp_path / "encoded").exists()


def test_the_package_and_its_add_ons_have_no_override_without_effect(tmp_path):
    program = """
        import importlib, pkgutil, django, celery
        from django.conf import settings
        settings.configure(INSTALLED_APPS=["django_celery_beat", "django_celery_results"], USE_TZ=True)
        django.setup()
        for found in pkgutil.walk_packages(celery.__path__, "celery."):
            if not found.name.endswith(("__main__", "sphinx", "batches", "sentry")):
                importlib.import_module(found.name)
        import celery_heimdall, celery_once, celery_progress.backend, celery_singleton, django_celery_beat.schedulers, redbeat
        from celery._overrides import inventory
        from celery._overrides.check import find_overrides

        for table in inventory.NEVER_CALLED, inventory.ONLY_IN_SUBCLASSES:
            for path, names in table.items():
                cls = pkgutil.resolve_name(path)
                assert all(hasattr(cls, name) or "ResultStore" in path for name in names.split()), path
        for backend in "django-db", "django-cache", "redis://", "db+sqlite:///results.db", "disabled":
            app = celery.Celery(broker="memory://", backend=backend)
            for base in celery_heimdall.HeimdallTask, celery_once.QueueOnce, celery_singleton.Singleton:
                app.task(name=base.__name__, base=base)(lambda: None)
            assert find_overrides(app, ["prefork"]) == [], find_overrides(app, [])
    """
    run(tmp_path, PYTHON, "-c", textwrap.dedent(program))


def test_the_inventory_has_each_method_that_celery_calls(tmp_path):
    real = celery_python()
    if real is None:
        pytest.skip("real Celery is not installed; run `make peers`")
    methods = json.loads(run(tmp_path, real, TOOL, "list").stdout)
    assert "execute_using_pool" in methods["celery.worker.request:Request"]
    (tmp_path / "methods.json").write_text(json.dumps(methods))
    missing = (ROOT / "shim/src/celery/_overrides/missing.txt").read_text()
    assert run(tmp_path, PYTHON, TOOL, "missing", "methods.json").stdout == missing
    assert run(tmp_path, PYTHON, TOOL, "undecided", "methods.json").stdout == ""


def test_each_logger_of_celeriac_has_a_name_of_celery():
    sources = "".join(file.read_text() for file in (ROOT / "src" / "celeriac").rglob("*.py"))
    names = {*re.findall(r'getLogger\("(celeriac[\w.]*)"\)', sources)} - {"celeriac.worker.task"}
    assert "celeriac.worker" in names
    program = (
        f"import celery, logging\nprint([name for name in {sorted(names)} if logging.getLogger(name).name == name])"
    )
    assert say(program) == ["[]"], "add them to RENAMED in shim/src/celery/_patches/loggers.py"


def test_a_registration_with_kombu_decides_until_it_is_removed_and_the_accept_list_applies(tmp_path):
    program = """
        import json, pytest
        from kombu.serialization import register, unregister
        register("early", json.dumps, lambda text: "early", "application/x-early")
        import celery
        from celeriac.exceptions import ContentDisallowed
        from celeriac._core.wire.serialization.serializers import JSON, load_body, serializer_named

        assert load_body(b"1", "application/x-early", accept=["early"]) == "early"
        assert serializer_named("json") is JSON and load_body(b"1", "application/json") == 1
        register("rich", None, lambda text: "rich", "application/json")
        assert serializer_named("json") is JSON
        for accept in "json", "rich", "application/json":
            assert load_body(b"1", "application/json", accept=[accept]) == "rich"
        with pytest.raises(ContentDisallowed):
            load_body(b"1", "application/json", accept=["early"])
        unregister("rich")
        assert load_body(b"1", "application/json") == 1

        register("json", lambda value: json.dumps(value, indent=1), json.loads, "application/json")
        assert serializer_named("json").dumps([1]) == b"[\\n 1\\n]"
    """
    run(tmp_path, PYTHON, "-c", textwrap.dedent(program))


def test_a_program_changes_the_command_group_and_runs_the_worker_command_in_its_own(tmp_path):
    program = f"""
import click
from celery.bin.celery import celery as group
from celery.bin.worker import worker
{WORKER}
{STOP_WHEN_READY}
signals.worker_init.connect(lambda sender, **_: print(sender.hostname, flush=True), weak=False)

assert group.commands["worker"] is worker and {{"beat", "shell"}} <= set(group.commands)
del group.commands["shell"], group.commands["amqp"]
group.command("purge")(lambda: print("own purge", flush=True))
assert group.main(["shell"], standalone_mode=False) == 2
assert group.main(["purge"], standalone_mode=False) == 0
click.Group(commands=[worker])(["worker", "-c", "1", "-n", "own"])
"""
    assert run(tmp_path, PYTHON, "-c", program).stdout.splitlines()[:2] == ["own purge", "celery@own"]


def test_json_is_written_and_read_as_by_kombu_after_each_change_of_its_types(tmp_path):
    program = """
        from dataclasses import make_dataclass
        from datetime import date, datetime, time
        from decimal import Decimal
        from fractions import Fraction
        from unittest import mock
        from uuid import UUID
        from kombu.utils import json as kombu

        kombu.register_type(Fraction, "fraction", str, Fraction)
        import celery
        from celeriac._core.wire.serialization.json import decode, encode_bytes, encode_text

        values = [datetime(2030, 1, 2), date(2030, 1, 2), time(3), Decimal("1.5"), UUID(int=7), b"x", Fraction(1, 3)]

        def compare():
            assert encode_text(values) == kombu.dumps(values)
            large = [values, "x" * 20_000]
            assert repr(decode(encode_bytes(large))) == repr(kombu.loads(kombu.dumps(large)))

        for value, marker in zip(values, "datetime date time decimal uuid bytes fraction".split()):
            for codec in (None, str), (marker, repr), (marker, str, len), ("own", repr, len):
                with mock.patch.dict(kombu._encoders), mock.patch.dict(kombu._decoders):
                    kombu.register_type(type(value), *codec)
                    compare()
                compare()

        default = kombu.JSONEncoder.default
        kombu.JSONEncoder.default = lambda self, value: value.int if type(value) is UUID else default(self, value)
        compare()
        assert encode_text(make_dataclass("Point", ["x"])(1)) == '{"x": 1}'
    """
    run(tmp_path, PYTHON, "-c", textwrap.dedent(program))


def test_a_replaced_install_of_the_django_fixup_keeps_connections_open_between_tasks(tmp_path):
    write(tmp_path, settings="DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'site.db'}}")
    program = """
        import os
        from unittest import mock
        os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        from celery import Celery
        from celery.contrib.testing.worker import start_worker
        from celery.fixups.django import DjangoWorkerFixup
        from django.db import connection

        app = Celery(broker="memory://", backend="cache+memory://")

        @app.task
        def connect():
            was_open = connection.connection is not None
            connection.ensure_connection()
            return was_open

        def run_twice():
            with start_worker(app, perform_ping_check=False):
                return [connect.delay().get(timeout=60) for _ in range(2)]

        with mock.patch.object(DjangoWorkerFixup, "install"):
            assert run_twice() == [False, True]
        assert run_twice() == [False, False]
        connect()
        DjangoWorkerFixup(app).close_database()
        assert not connect()
    """
    run(tmp_path, PYTHON, "-c", textwrap.dedent(program))
