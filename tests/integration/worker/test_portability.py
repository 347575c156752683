"""Workers run on builds of Python that lack optional names of the standard library, without Linux's facilities, and
without psutil.

`make interpreters` also runs this file under each supported version of Python.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.processes import with_sitecustomize
from support.waiting import SCALE, eventually
from support.workers import is_alive, lines, running

pytestmark = pytest.mark.slow

# CPython defines each of these only if the C headers that it was built against do.
SITECUSTOMIZE = """
import fcntl, os, pathlib, select, signal

for module, prefixes in (
    (os, ("memfd_create", "MFD_", "pidfd_", "P_PIDFD", "eventfd", "EFD_", "timerfd_", "copy_file_range", "getrandom")),
    (select, ("EPOLLEXCLUSIVE",)),
    (signal, ("pidfd_",)),
    (fcntl, ("F_OFD_", "F_ADD_SEALS", "F_SETPIPE_SZ")),
):
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)
pathlib.Path("names-are-hidden").touch()
"""

NOT_LINUX = """
for name in [name for name in vars(select) if name.lower().startswith("epoll")]:
    delattr(select, name)
system = os.uname()
os.uname = lambda: os.uname_result(("POSIX", *system[1:]))
"""

NO_PSUTIL = """
import sys
sys.modules["psutil"] = None
"""

POOLS = {"sqlite": "prefork,asyncio", "redis": "solo", "rabbit": "threads"}
CASES = [
    pytest.param(broker, pools, marks=() if pools == POOLS[broker] else pytest.mark.proof)
    for broker in POOLS
    for pools in POOLS.values()
]


def hiding(folder: Path, program: str) -> dict[str, str]:
    """Return the environment in which Python runs `program` first, which alone decides what the system has."""
    return with_sitecustomize(folder, program, keeps_system=False)


@pytest.mark.proof_variants("redis|rabbit")
@pytest.mark.never_rerun
def test_without_linux_a_killed_worker_ends_and_its_task_runs_again(tmp_path: Path, broker_url: str) -> None:
    environment = hiding(tmp_path, SITECUSTOMIZE + NOT_LINUX)
    options = ("-c", "1", "--max-memory-per-child", "9999999")
    with running(tmp_path, *options, url=broker_url, environment=environment) as (app, worker):
        app.send_task("process_jobs.leave_program", ("program",)).get(timeout=20 * SCALE)
        result = app.send_task("process_jobs.wait_for_file", ("runs",))
        eventually(lambda: lines(tmp_path / "runs"))
        assert not worker.node  # no process was renamed, so prctl is hidden
        pids = [*worker.tree(), int(lines(tmp_path / "program")[0])]
        worker.stop(signal.SIGKILL)
        eventually(lambda: not any(map(is_alive, pids)))
        (tmp_path / "runs.go").touch()
        with running(tmp_path, *options, url=broker_url, environment=environment) as (_, second):
            assert result.get(timeout=30 * SCALE) == "done"
            assert second.stop() == 0
            assert "Traceback" not in worker.output() + second.output()


@pytest.mark.proof_variants("rabbit")
@pytest.mark.parametrize(("broker_url", "pools"), CASES, indirect=["broker_url"])
def test_a_worker_runs_without_optional_names(tmp_path: Path, broker_url: str, pools: str) -> None:
    environment = hiding(tmp_path, SITECUSTOMIZE)
    with running(tmp_path, "-P", pools, "-c", "1", url=broker_url, environment=environment) as (app, worker):
        assert (tmp_path / "names-are-hidden").exists()
        assert app.send_task("process_jobs.add", (2, 3)).get(timeout=20 * SCALE) == 5
        assert app.send_task("process_jobs.add_async", (3, 4)).get(timeout=20 * SCALE) == 7
        assert worker.stop() == 0
        assert "wakeups are unavailable" not in worker.output()
        assert "Traceback" not in worker.output()


@pytest.mark.never_rerun
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_without_psutil_a_worker_says_so_and_a_kill_loses_no_task(tmp_path: Path, pool: str) -> None:
    environment = with_sitecustomize(tmp_path, NO_PSUTIL)
    with running(tmp_path, "-P", pool, "-c", "1", environment=environment) as (app, worker):
        result = app.send_task("process_jobs.wait_for_file", ("runs",))
        eventually(lambda: lines(tmp_path / "runs"))
        (status,) = eventually(app.operations.workers.list)
        assert {process.resident_bytes for process in status.processes} == {None}
        assert worker.output().count("Without psutil, this worker does not report the memory") == 1
        pids = worker.tree()
        worker.stop(signal.SIGKILL)
        eventually(lambda: not any(map(is_alive, pids)))
        (tmp_path / "runs.go").touch()
        with running(tmp_path, "-P", pool, "-c", "1", environment=environment) as (_, second):
            assert result.get(timeout=30 * SCALE) == "done"
            assert second.stop() == 0
            assert "Traceback" not in worker.output() + second.output()


@pytest.mark.parametrize("program", [NO_PSUTIL, SITECUSTOMIZE + NOT_LINUX], ids=["no_psutil", "not_linux"])
def test_a_memory_limit_takes_effect_with_either_linux_or_psutil(tmp_path: Path, program: str) -> None:
    environment = hiding(tmp_path, program)
    with running(tmp_path, "-c", "1", "--max-memory-per-child", "1000", environment=environment) as (app, worker):
        assert app.send_task("process_jobs.add", (2, 3)).get(timeout=20 * SCALE) == 5
        eventually(lambda: "A child is replaced after 1 tasks" in worker.output())


def test_a_memory_limit_is_refused_with_neither_linux_nor_psutil(tmp_path: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-m", "celeriac", "worker", "--max-memory-per-child", "1000"],
        cwd=tmp_path,
        env=os.environ | hiding(tmp_path, SITECUSTOMIZE + NOT_LINUX + NO_PSUTIL),
        capture_output=True,
        text=True,
        timeout=30 * SCALE,
        check=False,
    )
    assert "Error: worker_max_memory_per_child needs psutil on this system" in process.stderr
    assert "Next:  To install it, run: " in process.stderr
    assert process.returncode == 78
