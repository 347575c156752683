"""`--single-process`: a solo worker whose node is in the same process. `test_endings.py` covers how its tasks end."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured, WorkerLostError
from support.paths import APPS
from support.reruns import never_rerun
from support.servers.ports import free_port
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, lines, running

pytestmark = pytest.mark.slow

OPTION = "--single-process"
LIFE = ("import", "worker_init", "worker_process_init", "worker_ready", "worker_shutting_down", "worker_shutdown")
SHORT_LEASE = ("--", f"worker_lease_s={SCALE}")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Site(tmp_path, APPS / "main_jobs.py")) as site:
        yield site


@pytest.mark.one_store
def test_one_process_runs_tasks_on_its_main_thread_and_answers_meanwhile(tmp_path: Path, broker_url: str) -> None:
    os.mkfifo(tmp_path / "release")
    beat = () if broker_url.startswith("amqp") else ("-B",)
    with running(tmp_path, "-P", "solo", OPTION, *beat, url=broker_url) as (app, worker):
        large = "x" * 500_000
        calls = [("add", number) for number in range(100)] + [("add_async", 1), ("add", large)]
        results = [app.send_task(f"process_jobs.{task}", (value, value)) for task, value in calls]
        assert [result.get(WAIT_S) for result in results] == [2 * value for _, value in calls]
        assert app.send_task("process_jobs.exit_code_of_terminated_fork").get(WAIT_S) == -signal.SIGTERM

        app.send_task("process_jobs.hold_the_gil", ("thread",))
        assert eventually(lambda: lines(tmp_path / "thread")) == [f"{worker.process.pid} MainThread"]
        (tmp_path / "release").write_text("x")

        waiting = app.send_task("process_jobs.wait_for_file", ("runs",))
        eventually(lambda: lines(tmp_path / "runs"))
        assert waiting.id in str(app.control.inspect(timeout=WAIT_S, limit=1).active())
        assert "fixed size" in str(app.control.pool_grow(reply=True, timeout=WAIT_S, limit=1))
        assert worker.tree() == [worker.process.pid]
        (tmp_path / "runs.go").touch()
        assert worker.stop() == 0
        assert waiting.get(WAIT_S) == "done"


def test_hup_restarts_it_and_int_lets_the_task_finish_with_the_signals_of_solo(site: Site) -> None:
    worker = site.start_worker(OPTION)
    worker.process.send_signal(signal.SIGHUP)
    eventually(lambda: len(site.lines("life")) > len(LIFE))
    result = site.send("until_stopping")
    eventually(lambda: site.lines("started"))
    assert worker.stop(signal.SIGINT) == 1
    assert result.get(WAIT_S) is True
    assert site.lines("life") == 2 * [f"{name} {worker.process.pid}" for name in LIFE]


@pytest.mark.never_rerun
def test_a_task_that_resists_quit_does_not_keep_the_process_and_is_not_lost(site: Site) -> None:
    worker = site.start_worker(OPTION)
    site.send("stuck")
    eventually(lambda: site.lines("stuck"))
    assert worker.stop(signal.SIGQUIT) == 1
    assert site.lines("life")[-1] == f"worker_shutdown {worker.process.pid}"
    site.start_worker(OPTION)
    eventually(lambda: len(site.lines("stuck")) == 2)


@pytest.mark.parametrize("place", ["start", "worker_process_init", "worker_ready", "worker_shutdown"])
def test_user_code_chooses_the_exit_code(site: Site, place: str) -> None:
    worker = site.start_worker(OPTION, environment={"EXIT_IN": place}, is_awaited=False)
    if place == "worker_shutdown":
        worker.ready().stop()
    assert worker.process.wait(WAIT_S) == 3, worker.output()


def wait_until_idle(site: Site) -> None:
    """Wait until the main thread is in the node's loop."""

    def is_idle() -> bool:
        site.worker.process.send_signal(signal.SIGUSR1)  # logs the stacks
        return "in wait_for_jobs" in site.worker.output()

    eventually(is_idle)


@pytest.mark.parametrize(
    ("signum", "action", "waits", "code", "state"),
    [
        (signal.SIGTERM, "chain", True, 0, "SUCCESS"),
        (signal.SIGTERM, "default", True, 0, "SUCCESS"),
        (signal.SIGTERM, "raise", True, 0, "FAILURE"),
        (signal.SIGTERM, "exit", False, 3, "SUCCESS"),
        (signal.SIGUSR2, "exit", False, 3, "SUCCESS"),
    ],
)
def test_the_shutdown_is_warm_with_a_handler_of_the_app(
    site: Site, signum: int, action: str, waits: bool, code: int, state: str
) -> None:
    worker = site.start_worker(OPTION)
    result = site.send("install_handler", int(signum), action, waits)
    eventually(lambda: site.lines("installed"))
    if not waits:
        wait_until_idle(site)
    assert worker.stop(signum) == code
    assert result.state == state
    assert site.lines("handled") == ([] if action == "default" else [action])
    assert site.lines("life") == [f"{name} {worker.process.pid}" for name in LIFE]


def test_a_forgotten_alarm_is_only_logged(site: Site) -> None:
    worker = site.start_worker(OPTION)
    site.send("install_handler", int(signal.SIGALRM), "raise").get(WAIT_S)
    wait_until_idle(site)
    worker.process.send_signal(signal.SIGALRM)
    eventually(lambda: "a signal handler raised TimeoutError" in worker.output())
    assert site.send("publish", "record").get(WAIT_S) == worker.process.pid


@pytest.mark.clean_store("there is no server")
def test_term_ends_the_wait_for_the_broker(tmp_path: Path) -> None:
    with running(tmp_path, OPTION, url=f"redis://127.0.0.1:{free_port()}", is_awaited=False) as (_, worker):
        eventually(lambda: "again" in worker.output())
        assert worker.stop() == 0


@pytest.mark.never_rerun
def test_no_task_is_lost_when_it_is_killed(tmp_path: Path, broker_url: str) -> None:
    with closing(Site(tmp_path, APPS / "process_jobs.py", broker_url)) as site:
        before = [site.send("add", number, 0) for number in range(10)]
        interrupted = site.send("wait_for_file", "runs")
        after = [site.send("add", number, 0) for number in range(10, 20)]
        worker = site.start_worker(OPTION, *SHORT_LEASE)
        eventually(lambda: site.lines("runs"))
        worker.kill_all()
        site.release("runs")
        site.start_worker(OPTION)
        with never_rerun():
            assert [result.get(WAIT_S) for result in (*before, *after, interrupted)] == [*range(20), "done"]


@pytest.mark.never_rerun
def test_a_task_that_crashes_it_at_its_start_does_not_end_every_worker(tmp_path: Path, broker_url: str) -> None:
    with closing(Site(tmp_path, APPS / "main_jobs.py", broker_url)) as site:
        result = site.send("crash", 100)
        while not result.ready():
            assert len(site.lines("crashes")) <= 2, "only the first crash may go uncounted"
            site.start_worker(OPTION, *SHORT_LEASE, "task_crash_limit=1", is_awaited=False)
            eventually(lambda: site.worker.process.poll() or result.ready())
        assert site.workers[0].process.poll() == -signal.SIGSEGV
        assert isinstance(result.result, WorkerLostError)


@pytest.mark.parametrize(
    ("settings", "options", "fix", "advice"),
    [
        ({}, {"pool": "threads"}, {"pool": "solo"}, "pass -P solo"),
        ({"worker_pool": "prefork"}, {}, {"pool": "solo"}, "pass -P solo"),
        ({}, {"concurrency": 2}, {"concurrency": 1}, "pass -c 1"),
        ({"worker_concurrency": 2}, {}, {"concurrency": 1}, "pass -c 1"),
        ({}, {"async_slots": 5}, {}, "--async-slots"),
        ({}, {"autoscale": "4,1"}, {}, "--autoscale"),
        ({"worker_max_tasks_per_child": 5}, {}, {"max_tasks_per_child": 0}, "pass --max-tasks-per-child 0"),
        ({"worker_max_memory_per_child": 5}, {}, {"max_memory_per_child": 0}, "pass --max-memory-per-child 0"),
        pytest.param(
            {"worker_start": "exec"},
            {},
            {"pool_start_method": "fork"},
            "pass --pool-start-method fork",
            marks=pytest.mark.not_macos("exec is the default there, so it is not refused"),
        ),
    ],
)
def test_what_needs_more_processes_is_refused_with_a_fix(settings: Any, options: Any, fix: Any, advice: str) -> None:
    with Celeriac(broker="memory://", set_as_current=False) as app:
        app.conf.update(settings)
        with pytest.raises(ImproperlyConfigured, match=advice):
            app._celeriac.worker_config(single_process=True, **options)
        assert app._celeriac.worker_config(single_process=True, **fix).is_solo


@pytest.mark.parametrize(
    "decorator", ["task(queue='other', pool='prefork')", "batch_task(queue='other', size=5, wait=1)"]
)
def test_a_task_that_asks_for_a_pool_is_refused_only_on_its_queue(site: Site, decorator: str) -> None:
    source = f"from main_jobs import app\n@app.{decorator}\ndef apart(items): pass\n"
    (site.folder / "more.py").write_text(source)
    refused = site.cli("worker", OPTION, "-I", "more", "-Q", "celery,other")
    assert refused.returncode == 78
    assert "of the task more.apart; route that task" in " ".join(refused.stderr.split())
    assert site.start_worker(OPTION, "-I", "more", "-Q", "celery").stop() == 0
