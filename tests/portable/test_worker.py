"""A real worker keeps its guarantees on every system, whether it forks its processes or spawns them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from celeriac import AsyncResult, Celeriac
from celeriac._core.engine.state import FAILURE_PATH_SHORT_WAIT_S
from celeriac._core.system.processes import is_running, send_signal
from celeriac._core.system.signals import Signals
from celeriac.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celeriac.testing.worker import start_worker
from support.paths import APPS
from support.processes import with_sitecustomize
from support.reruns import never_rerun
from support.waiting import SCALE, eventually, limit_s
from support.workers import Site, lines

pytestmark = pytest.mark.slow

IS_WINDOWS = sys.platform == "win32"
WAIT_S = limit_s(20 * SCALE)
COMMAND = ("-m", "celeriac", "-A", "portable_jobs", "worker", "-l", "info")
NO_FORK = "import os\ndel os.fork\n"

# Elsewhere, tests/integration covers these, and one case covers the code that spawns.
costly = pytest.mark.timeout(600) if IS_WINDOWS else pytest.mark.proof
every_pool_and_store = pytest.mark.parametrize(
    ("pool", "store_url"),
    [
        pytest.param(pool, store, marks=costly)
        for pool in ("prefork", "threads", "asyncio", "solo")
        for store in ("sqlite", "redis")
    ],
    indirect=["store_url"],
)


class PortableSite(Site):
    """Starts each worker in a new interpreter, and on Windows in a console of its own."""

    def __init__(self, folder: Path, url: str) -> None:
        super().__init__(folder, APPS / "portable_jobs.py", url, environment=os.environ)
        self.waits_with = "wait"

    def without_fork(self) -> None:
        self.environment |= with_sitecustomize(self.folder, "" if IS_WINDOWS else NO_FORK)

    def launch(self, *arguments: str) -> subprocess.Popen[bytes]:
        # With a console or a session of its own, Ctrl-C does not reach the tests.
        apart: Any = {"creationflags": subprocess.CREATE_NO_WINDOW} if IS_WINDOWS else {"start_new_session": True}
        with (self.folder / f"worker-{len(self.processes)}.log").open("wb") as log:
            streams: Any = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            command = [sys.executable, *arguments]
            self.processes.append(subprocess.Popen(command, cwd=self.folder, env=self.environment, **streams, **apart))
        return self.processes[-1]

    def start(self, *options: str, command: Sequence[str] = COMMAND) -> subprocess.Popen[bytes]:
        worker = self.launch(*command, *options)
        eventually(lambda: " ready" in self.output() or worker.poll() is not None, 30)
        assert worker.poll() is None
        return worker

    def start_pool(self, pool: str) -> subprocess.Popen[bytes]:
        self.waits_with = "wait_async" if pool == "asyncio" else "wait"
        return self.start(
            "-P", pool, "-c", "1" if pool in {"solo", "prefork"} else "2", "--", f"worker_lease_s={2 * SCALE}"
        )

    def output(self) -> str:
        return (self.folder / f"worker-{len(self.processes) - 1}.log").read_text("utf-8", "replace")

    def send(self, task: str, *args: Any, **options: Any) -> AsyncResult[Any]:
        return super().send(self.waits_with if task == "wait" else task, *args, **options)

    def pids(self, name: str, count: int = 1) -> list[int]:
        """Wait until the file has this many lines, and return the process ids in the last of them."""
        eventually(lambda: len(lines(self.folder / name)) >= count, 30, f"line {count} of {name}")
        return [int(word) for word in lines(self.folder / name)[count - 1].split()]


@pytest.fixture
def site(tmp_path: Path, store_url: str) -> Iterator[PortableSite]:
    made = PortableSite(tmp_path, store_url)
    yield made
    made.close()
    for log in sorted(tmp_path.glob("worker-*.log")):
        sys.stdout.write(log.read_text("utf-8", "replace"))


def kill(pid: int) -> None:
    """Do what ``kill -9`` or ``taskkill /F`` does."""
    if IS_WINDOWS:
        import _winapi

        _winapi.TerminateProcess(_winapi.OpenProcess(_winapi.PROCESS_ALL_ACCESS, False, pid), 1)
    else:
        os.kill(pid, signal.SIGKILL)


def assert_all_end(pids: Sequence[int]) -> None:
    eventually(lambda: not any(map(is_running, pids)), what=f"the end of {pids}")


def check_endings(site: PortableSite, pool: str) -> None:
    large = "x" * 3_000_000
    assert site.send("echo", large).get(timeout=WAIT_S) == large
    # On a thread, the exception is raised when the call returns.
    step_s = 0.02 if pool == "threads" else 600
    assert site.send("wait", "soft", False, step_s, soft_time_limit=0.5 * SCALE).get(timeout=WAIT_S) == "soft limit"

    result = site.send("wait", "terminated")
    site.pids("terminated")
    stack = site.app.operations.tasks.stack(result.id, timeout_s=WAIT_S)
    assert site.waits_with in [frame.function for frame in stack.stacks[0].frames]
    site.app.control.revoke(result.id, terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_S)
    eventually((site.folder / "terminated.finally").exists)

    with pytest.raises(TimeLimitExceeded):
        site.send("hold_gil", time_limit=0.5).get(timeout=WAIT_S)
    assert site.send("echo", 1).get(timeout=WAIT_S) == 1


@every_pool_and_store
def test_limits_and_terminate_end_a_task_and_a_shutdown_lets_one_finish(site: PortableSite, pool: str) -> None:
    worker = site.start_pool(pool)
    check_endings(site, pool)
    result = site.send("wait", "last")
    pids = site.pids("last") + site.pids("nodes")
    site.app.control.shutdown()
    eventually(lambda: "warm shutdown" in site.output())
    site.release("last")
    assert worker.wait(WAIT_S) == 0
    assert result.get(timeout=WAIT_S) == "done"
    assert_all_end(pids)


@pytest.mark.never_rerun
@every_pool_and_store
def test_a_killed_child_node_or_worker_loses_no_task_and_leaves_no_process(site: PortableSite, pool: str) -> None:
    worker = site.start_pool(pool)
    for victim in ("child", "node", "worker"):
        result = site.send("wait", victim, True)
        child, program = site.pids(victim)
        node, supervisor = map(int, lines(site.folder / "nodes")[-1].split())
        kill({"child": child, "node": node, "worker": supervisor}[victim])
        assert_all_end([child, program, *([] if victim == "child" else [node])])
        if victim == "worker":
            worker.wait(WAIT_S)
            site.start_pool(pool)
        site.pids(victim, 2)
        site.release(victim)
        assert result.get(timeout=WAIT_S) == "done"
        assert len(lines(site.folder / victim)) == 2


def test_a_worker_without_fork_passes_on_its_settings_replaces_its_node_and_stops(site: PortableSite) -> None:
    site.without_fork()
    worker = site.start("-c", "1", "--", "task_default_priority=3")
    assert site.send("setting", "task_default_priority").get(timeout=WAIT_S) == 3
    result = site.send("wait", "task")
    pids = site.pids("task")
    stack = site.app.operations.tasks.stack(result.id, timeout_s=WAIT_S)
    assert "wait" in [frame.function for frame in stack.stacks[0].frames]
    node, supervisor = site.pids("nodes")
    kill(node)
    pids += site.pids("task", 2)
    send_signal(supervisor, Signals.SIGTERM)
    eventually(lambda: "warm shutdown" in site.output())
    site.release("task")
    assert worker.wait(WAIT_S) == 0
    assert result.get(timeout=WAIT_S) == "done"
    assert_all_end(pids)


@costly
@pytest.mark.parametrize(("key", "exit_code"), [("Ctrl-C", 1), *([("Ctrl-Break", 0)] if IS_WINDOWS else [])])
def test_a_key_stops_the_worker_after_its_running_task(site: PortableSite, key: str, exit_code: int) -> None:
    worker = site.start("-c", "1")
    result = site.send("wait", "task")
    site.pids("task")
    if IS_WINDOWS:
        (site.folder / key).touch()
    else:
        os.killpg(worker.pid, signal.SIGINT)
    eventually(lambda: "warm shutdown" in site.output())
    site.release("task")
    assert worker.wait(WAIT_S) == exit_code
    assert result.get(timeout=WAIT_S) == "done"
    with never_rerun():
        assert len(lines(site.folder / "task")) == 1


@costly
def test_the_outcomes_of_a_child_that_exits_are_kept(site: PortableSite) -> None:
    site.without_fork()
    names = [f"run-{number}" for number in range(30)]
    results = [site.send("run_once", name) for name in names]
    crashed = site.send("exit_process")
    site.start("-c", "1", "--max-tasks-per-child", "20", "--", "task_crash_limit=1")
    with pytest.raises(WorkerLostError, match="exit code 3"):
        crashed.get(timeout=WAIT_S)
    for result in results:
        result.get(timeout=WAIT_S)
    runs = [lines(site.folder / name) for name in names]
    with never_rerun():
        assert [len(each) for each in runs] == [1] * len(names)
    assert len({each[0] for each in runs}) == 2


@pytest.mark.never_rerun
@costly
def test_the_failure_hook_of_a_killed_task_waits_for_a_slow_import(site: PortableSite) -> None:
    site.without_fork()
    site.start("-P", "solo")
    site.send("echo", 1).get(timeout=WAIT_S)
    with (site.folder / "portable_jobs.py").open("a") as file:
        file.write(f"time.sleep({FAILURE_PATH_SHORT_WAIT_S + 1})\n")
    site.send("hold_gil", time_limit=0.5)
    site.pids("failures")


PROGRAM = """
from celeriac import Celeriac

app = Celeriac("program")

@app.task
def greet():
    return app.conf.greeting

class Refused(Exception):
    pass

@app.task
def refuse():
    raise Refused

if {condition}:
    app.conf.greeting = "hello"
    raise SystemExit({start})
"""


@costly
@pytest.mark.parametrize(
    "start", ["app.worker_main(['worker', '-c1', '-linfo'])", "app.Worker(loglevel='INFO').start()"]
)
def test_a_program_starts_a_worker_for_its_own_tasks_and_settings(site: PortableSite, start: str) -> None:
    site.without_fork()
    (site.folder / "program.py").write_text(PROGRAM.format(condition="__name__ == '__main__'", start=start))
    site.start(command=["program.py"])
    assert site.app.send_task("program.greet").get(timeout=WAIT_S) == "hello"
    error = site.app.send_task("program.refuse").get(timeout=WAIT_S, propagate=False)
    assert (type(error).__module__, type(error).__name__) == ("__main__", "Refused")


@costly
def test_a_worker_runs_without_standard_streams(site: PortableSite) -> None:
    site.without_fork()
    (site.folder / "noisy.py").write_text(
        "import os\nfrom portable_jobs import app\napp.task(name='write')(lambda: os.write(1, b'!') + os.write(2, b'!'))\n"
    )
    command = [sys.executable, "-m", "celeriac", "-A", "noisy:app", "worker", "-c", "1"]
    if IS_WINDOWS:
        command[0] = str(Path(sys.executable).with_name("pythonw.exe"))
        apart: Any = {"creationflags": subprocess.DETACHED_PROCESS}
    else:
        apart = {"preexec_fn": lambda: os.closerange(0, 3)}
    site.processes.append(subprocess.Popen(command, cwd=site.folder, env=site.environment, **apart))
    assert site.app.send_task("write").get(timeout=2 * WAIT_S) == 2


@costly
@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ((*COMMAND, "-P", "gevent"), "use -P threads or -P asyncio"),
        ((*COMMAND, "--", "worker_pool=eventlet"), "use -P threads or -P asyncio"),
        ((*COMMAND, "--autoreload"), "use: watchfiles"),
        (("unguarded.py",), 'under: if __name__ == "__main__":'),
        (("-c", "import celeriac; exit(celeriac.Celeriac('x').worker_main(['worker']))"), "top level of a module"),
        *([((*COMMAND, "-c", "400"), "give fewer slots with -c")] if IS_WINDOWS else []),
    ],
    ids=["gevent", "eventlet", "autoreload", "unguarded", "unnamed", *(["concurrency"] if IS_WINDOWS else [])],
)
def test_a_start_that_needs_fork_is_refused_with_advice(
    site: PortableSite, arguments: tuple[str, ...], advice: str
) -> None:
    site.without_fork()
    (site.folder / "unguarded.py").write_text(PROGRAM.format(condition="True", start="app.worker_main(['worker'])"))
    assert site.launch(*arguments).wait(WAIT_S) == 78
    assert advice in site.output()
    assert "Traceback" not in site.output()


@pytest.mark.never_rerun
@costly
def test_chaos_is_refused_without_fork(site: PortableSite) -> None:
    site.without_fork()
    assert site.launch("-m", "celeriac", "chaos").wait(WAIT_S) == 1
    assert "run it on Linux" in site.output()


@costly
def test_a_worker_without_fork_sends_periodic_tasks_and_refuses_to_restart(site: PortableSite) -> None:
    site.without_fork()
    schedule = {"often": {"task": "portable_jobs.run_once", "schedule": 0.2, "args": ["ticks"]}}
    with (site.folder / "portable_jobs.py").open("a") as file:
        file.write(f"app.conf.update(beat_schedule={schedule}, worker_pool_restarts=True)\n")
    worker = site.start("-c", "1", "-B")
    site.pids("ticks", 2)
    replies = site.app.control.broadcast("pool_restart", reply=True, limit=1, timeout=WAIT_S)
    assert "stop it and start it again" in str(replies)
    site.app.control.shutdown()
    assert worker.wait(WAIT_S) == 0


@costly
@pytest.mark.parametrize("store_url", ["sqlite", "redis"], indirect=True)
def test_an_embedded_worker_runs_tasks_and_enforces_limits(store_url: str) -> None:
    app = Celeriac("embedded", broker=store_url, backend=store_url, set_as_current=False)

    @app.task(name="spin")
    def spin(forever: bool) -> int:
        while forever:
            pass
        return 1

    with app, start_worker(app, concurrency=2):
        with pytest.raises(TimeLimitExceeded):
            spin.apply_async((True,), time_limit=0.2).get(timeout=WAIT_S)
        assert spin.delay(False).get(timeout=WAIT_S) == 1
