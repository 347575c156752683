"""The moments before a worker is ready."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from support.processes import run_python
from support.waiting import SCALE, eventually
from support.workers import Worker, lines, sleeps

pytestmark = pytest.mark.slow

Start = Callable[..., Worker]


def test_a_worker_stopped_while_importing_the_app_exits_with_zero(folder: Path) -> None:
    with (folder / "jobs.py").open("a") as file:
        file.write("\n\nnote('importing')\nwhile True:\n    with suppress(BaseException):\n        time.sleep(60)\n")
    worker = Worker(folder, "-c", "1", new_interpreter=True)
    try:
        # A signal in the instant before a sleep is heeded by Python after it only.
        eventually(lambda: lines(folder / "importing") and sleeps(worker.process.pid))
        assert worker.stop() == 0
    finally:
        worker.kill_all()


@pytest.mark.parametrize("quiet", [(), ("-q",)], ids=["aloud", "quiet"])
def test_a_multiprocess_worker_refuses_the_memory_broker(folder: Path, quiet: tuple[str]) -> None:
    done = run_python(
        ["-m", "celeriac", "-A", "jobs", "-b", "memory://", *quiet, "worker"], cwd=folder, timeout_s=20 * SCALE
    )
    assert done.returncode == 78
    assert "-P solo" in done.stderr
    assert "ready" not in done.stderr


def test_a_solo_worker_accepts_a_memory_broker_with_a_warning(start: Start) -> None:
    worker = start("-P", "solo", environment={"CELERY_BROKER_URL": "memory://"})
    assert "no other program can send" in worker.output()
    assert worker.stop() == 0


def test_a_worker_works_with_its_standard_streams_closed(folder: Path, jobs: ModuleType) -> None:
    log = folder / "worker.log"
    command = [sys.executable, "-m", "celeriac", "-A", "jobs", "worker", "-c", "1", "-l", "info", "-f", str(log)]
    # The shell closes what Popen can only replace.
    process = subprocess.Popen(["sh", "-c", 'exec "$@" 0<&- 1>&- 2>&-', "sh", *command], cwd=folder)
    try:
        eventually(lambda: log.exists() and " ready" in log.read_text(), 15)
        assert jobs.add.delay(1, 1).get(timeout=10) == 2
        process.send_signal(signal.SIGTERM)
        assert process.wait(15 * SCALE) == 0
    finally:
        process.kill()
        process.wait(10)


@pytest.mark.parametrize(
    "options",
    ["--concurrency=auto -- worker_concurrency=3", pytest.param("-- worker_concurrency=auto", marks=pytest.mark.proof)],
)
@pytest.mark.not_macos("a process has no CPU affinity there")
def test_the_concurrency_auto_is_the_number_of_usable_cores(folder: Path, options: str) -> None:
    pinned = "import os, jobs; os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); jobs.app.worker_main()"
    worker = Worker(folder, *options.split(), program=("-c", pinned))
    try:
        assert "1 (prefork)" in worker.ready().output()
    finally:
        worker.kill_all()
