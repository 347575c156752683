"""On macOS a worker forks nothing after it has imported the app. Here, Linux stands in for that system.

`make test-as-macos` runs the other tests of the worker in the same way.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from support.paths import AS_MACOS
from support.processes import run_python
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

APP = """
import os, sys, threading, time
from celeriac import Celeriac, bootsteps

app = Celeriac("mac")
IMPORTED_IN = os.getpid()

def note(name, text):
    with open(name, "a") as file:
        print(text, file=file)

def origin():
    return "imported" if os.getpid() == IMPORTED_IN else "forked"

def has_real_threads():
    return type(threading.get_ident) is type(len)

def note_fork(event, _arguments):
    if event == "os.fork":
        note("forks", os.getpid())

sys.addaudithook(note_fork)

class NoteNode(bootsteps.StartStopStep):
    def start(self, worker):
        note("nodes", f"{origin()} {has_real_threads()}")

app.steps["worker"].add(NoteNode)

@app.task
def where():
    return [origin(), has_real_threads()]

@app.task
def tick():
    note("ticks", "tick")
"""
LATE = """
from mac import app

@app.task(name="mac.late")
def late():
    return "late"
"""
CHANGED_SETTINGS = """
import datetime, re, types
from celeriac import signals

OWN = app.conf.own = types.SimpleNamespace()
app.conf.own_lock = threading.Lock()

@signals.celeryd_init.connect
def configure(conf, **_):
    conf.result_expires = datetime.timedelta(days=30)
    conf.task_routes = {re.compile("mac.tick"): {"queue": "other"}}
    conf.lock = threading.Lock()

@app.task
def settings():
    return [str(app.conf.result_expires), app.conf.task_routes[re.compile("mac.tick")]["queue"], app.conf.own is OWN]
"""
proof = pytest.mark.proof


@pytest.fixture
def mac(tmp_path: Path) -> Iterator[Site]:
    (tmp_path / "mac.py").write_text(APP)
    paths = [str(AS_MACOS), *filter(None, [os.environ.get("PYTHONPATH")])]
    with closing(Site(tmp_path, "mac", environment={"PYTHONPATH": os.pathsep.join(paths)})) as site:
        yield site


def ask(mac: Site, expression: str) -> Any:
    """Evaluate an expression in a client on the same system. This process has another clock for a SQLite store."""
    program = f"import celeriac, json; app = celeriac.Celeriac(broker={mac.url!r}); print(json.dumps({expression}))"
    done = run_python(["-c", program], cwd=mac.folder, env=os.environ | mac.environment)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def result_of(mac: Site, task: str) -> Any:
    return ask(mac, f"app.send_task('mac.{task}').get(timeout={WAIT_S})")


@pytest.mark.proof_variants("gevent")
@pytest.mark.parametrize(
    "pool",
    ["solo", "gevent", *(pytest.param(pool, marks=proof) for pool in ("prefork", "threads", "asyncio", "eventlet"))],
)
def test_the_node_and_the_children_import_the_app_themselves(mac: Site, pool: str) -> None:
    worker = mac.start_worker("-P", pool, "-c", "1")
    is_green = pool in ("gevent", "eventlet")
    assert result_of(mac, "where") == ["imported", not is_green]
    assert worker.stop() == 0
    assert mac.lines("nodes") == ["imported True"]
    assert not mac.lines("forks")
    assert "Traceback" not in worker.output()


def test_by_default_nothing_is_forked_for_the_scheduler_or_a_restart(mac: Site) -> None:
    schedule = {"often": {"task": "mac.tick", "schedule": 0.2}}
    (mac.folder / "mac.py").write_text(f"{APP}app.conf.update(beat_schedule={schedule}, worker_pool_restarts=True)")
    (mac.folder / "late.py").write_text(LATE)
    worker = mac.start_worker("-c", "1", "-B")
    eventually(lambda: mac.lines("ticks"))
    (reply,) = ask(mac, f"app.control.pool_restart(modules=['late'], reply=True, limit=1, timeout={WAIT_S})")
    assert list(reply.values()) == [{"ok": "reload started"}]
    eventually(lambda: len(mac.lines("nodes")) == 2)
    assert result_of(mac, "late") == "late"
    assert worker.stop() == 0
    assert not mac.lines("forks")


def test_the_settings_of_a_receiver_reach_the_tasks_or_are_reported(mac: Site) -> None:
    (mac.folder / "mac.py").write_text(APP + CHANGED_SETTINGS)
    worker = mac.start_worker("-c", "1")
    assert result_of(mac, "settings") == ["30 days, 0:00:00", "other", True]
    assert "the settings ['lock'] cannot be pickled" in worker.output()


@proof
def test_the_node_has_real_threads_although_the_app_applies_the_patch(mac: Site) -> None:
    (mac.folder / "mac.py").write_text(f"from gevent import monkey\nmonkey.patch_all()\n{APP}")
    worker = mac.start_worker("-P", "gevent")
    worker.process.send_signal(signal.SIGHUP)
    eventually(lambda: len(mac.lines("nodes")) == 2)
    assert result_of(mac, "where") == ["imported", False]
    assert mac.lines("nodes") == ["imported True"] * 2


@pytest.mark.parametrize(
    ("options", "origin"),
    [
        ("-c 1 -- worker_start=fork", "forked"),
        pytest.param("-c 1 --pool-start-method fork", "forked", marks=proof),
        pytest.param("-P solo -- worker_start=fork", "imported", marks=proof),
    ],
)
def test_a_fork_can_be_asked_for(mac: Site, options: str, origin: str) -> None:
    worker = mac.start_worker(*options.split())
    assert result_of(mac, "where") == [origin, True]
    assert worker.stop() == 0
    assert mac.lines("nodes") == ["forked True"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_a_user_who_cannot_read_the_app_is_told_why_that_is_needed(mac: Site) -> None:
    probe = ["sh", "-c", '"$0" -c "import celeriac.cli.spawned"', sys.executable]
    if subprocess.run(probe, user="nobody", group=4321, cwd="/", capture_output=True, check=False).returncode:
        pytest.skip("only root can read this installation")
    # The main process keeps its access to the store in this private folder (SECBIT_NO_SETUID_FIXUP).
    (mac.folder / "mac.py").write_text(f"{APP}import ctypes\nctypes.CDLL(None).prctl(28, 4, 0, 0, 0)\n")
    worker = mac.start_worker("-c", "1", "--uid", "nobody", is_awaited=False)
    assert worker.process.wait(WAIT_S) == 78
    assert "With --uid, let that user read the code" in worker.output()
    assert "Traceback" not in worker.output()


def test_a_single_process_runs_the_tasks_itself(mac: Site) -> None:
    worker = mac.start_worker("--single-process")
    assert result_of(mac, "where") == ["imported", True]
    assert worker.tree() == [worker.process.pid]
    assert worker.stop() == 0
    assert not mac.lines("forks")
