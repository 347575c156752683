"""The first node checks the stores, and the command line shows what it has found."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac.cli.worker_check import StoreCheck
from celeriac.worker.start_check import CheckFailure, NodeStores
from support.processes import run_python
from support.waiting import eventually
from support.workers import Worker

pytestmark = [pytest.mark.slow, pytest.mark.posix("needs fork")]

APP = """
import os, pathlib, signal, time
from celeriac import Celeriac, signals

app = Celeriac("shop", broker="sqlite:///q.db")
forks = []
os.register_at_fork(before=lambda: forks.append(1))


@app.task(name="touch")
def touch(name):
    pathlib.Path(name).touch()
"""
KILLS_NODES = "os.register_at_fork(after_in_child=lambda: len(forks) <= {} and os.kill(os.getpid(), signal.SIGKILL))"
NO_SCHEDULER = "no scheduler is running"
KINDS = {
    "prefork": (),
    "solo": ("-P", "solo"),
    "single": ("-P", "solo", "--single-process"),
    "spawn": ("--pool-start-method", "spawn"),
    "beat": ("-B",),
    "detached": ("--detach", "--logfile", "log"),
}

Start = Callable[..., Worker]


@pytest.fixture
def app(tmp_path: Path) -> Iterator[Celeriac]:
    with Celeriac("shop", broker=f"sqlite:///{tmp_path / 'q.db'}", set_as_current=False) as app:
        yield app


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    workers: list[Worker] = []

    def start(*options: str, code: str = "") -> Worker:
        (tmp_path / "shop.py").write_text(APP + code)
        workers.append(Worker(tmp_path, "-c", "1", *options, app="shop"))
        eventually(lambda: "ready for tasks" in workers[-1].output())
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill_all()


def failed_start(folder: Path, *words: str, code: str = "") -> subprocess.CompletedProcess[str]:
    (folder / "shop.py").write_text(APP + code)
    return run_python(["-m", "celeriac", "-A", "shop", *words], cwd=folder)


@pytest.mark.proof_variants("solo|beat")
@pytest.mark.parametrize("kind", KINDS)
def test_a_purge_without_a_server_ends_the_worker_with_the_cause_and_the_remedy(tmp_path: Path, kind: str) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{unused.getsockname()[1]}"
        done = failed_start(tmp_path, "-b", url, "worker", "--purge", *KINDS[kind])

    cause, remedy = done.stderr.splitlines()
    assert done.returncode == 69
    assert cause.startswith("Error: Redis at 127.0.0.1")
    assert remedy.startswith("Next:  Check that the broker is running")


@pytest.mark.parametrize("kind", ["prefork", "solo"])
def test_an_unexpected_error_of_a_driver_is_shown_as_it_is(tmp_path: Path, kind: str) -> None:
    (tmp_path / "sqlalchemy.py").write_text("raise TypeError('this release is too old')")
    words = ["-m", "celeriac", "-b", "sqlite:///q.db", "--result-backend", "db+sqlite:///r.db", "worker", *KINDS[kind]]
    done = run_python(words, cwd=tmp_path, new_interpreter=True)

    assert done.returncode == 70
    assert "could not be opened: TypeError: this release is too old" in done.stderr
    assert 'sqlalchemy.py", line 1' in done.stderr


def test_a_check_ends_if_the_broker_does_not_answer() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        app = Celeriac("shop", broker=f"redis://127.0.0.1:{silent.getsockname()[1]}", set_as_current=False)
        outcome = StoreCheck(purge=None, can_embed=False, asks_for_scheduler=False, wait_max_s=0.2)(
            app, NodeStores(app)
        )

    assert isinstance(outcome, CheckFailure)
    assert (outcome.message, outcome.exit_code) == ("The broker did not answer.", 69)


def test_a_worker_ends_if_two_nodes_are_killed_during_the_check(tmp_path: Path) -> None:
    done = failed_start(tmp_path, "worker", code=KILLS_NODES.format(2))
    assert done.returncode == 69
    assert "Error: The process that checks the broker was killed twice, by signal 9." in done.stderr


def test_only_the_first_node_that_finishes_the_check_purges(start: Start, app: Celeriac, tmp_path: Path) -> None:
    app.send_task("touch", ["old"])
    worker = start("--purge", code=KILLS_NODES.format(1))
    assert "purged       1 message\n" in worker.output()
    assert NO_SCHEDULER not in worker.output()

    node = worker.node
    os.kill(node, signal.SIGSTOP)
    app.send_task("touch", ["new"])
    os.kill(node, signal.SIGKILL)
    eventually((tmp_path / "new").exists)
    assert not (tmp_path / "old").exists()


def test_a_restart_waits_for_the_purge(start: Start, app: Celeriac, tmp_path: Path) -> None:
    hangs_up = """
def hang_up():
    if not os.path.exists("hung-up"):
        touch("hung-up")
        os.kill(os.getppid(), signal.SIGHUP)
        time.sleep(1.5)  # a node that is not ready gets a second to stop

os.register_at_fork(after_in_child=hang_up)
"""
    app.send_task("touch", ["old"])
    start("--purge", code=hangs_up)

    app.send_task("touch", ["new"])
    eventually((tmp_path / "new").exists)
    assert not (tmp_path / "old").exists()


def test_the_scheduler_starts_after_the_purge(start: Start, tmp_path: Path) -> None:
    slow_node = """
os.register_at_fork(after_in_child=lambda: os.getppid() == MAIN and len(forks) == 2 and time.sleep(0.5))
signals.beat_init.connect(lambda **_: touch.delay("first"), weak=False)
MAIN = os.getpid()
"""
    worker = start("--purge", "-B", code=slow_node)
    assert "purged       0 messages" in worker.output()
    eventually((tmp_path / "first").exists)


@pytest.mark.parametrize("place", ["code", "store"])
def test_the_banner_says_that_periodic_tasks_have_no_scheduler(start: Start, app: Celeriac, place: str) -> None:
    code = ""
    if place == "code":
        code = "app.add_periodic_task(3600, touch.s('hourly'))"
    else:
        app.task(name="touch", shared=False)(lambda name: None)
        app.schedules.add("hourly", "touch", 3600, args=["hourly"])
    assert NO_SCHEDULER in start(code=code).output()
