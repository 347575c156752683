"""SIGHUP restarts a worker gracefully, and REMAP_SIGTERM changes the meaning of SIGTERM."""

from __future__ import annotations

import os
import pty
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import lines, running

pytestmark = pytest.mark.slow


@pytest.mark.proof_variants("solo")
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_hup_lets_the_running_task_finish_and_loads_the_new_code(tmp_path: Path, pool: str) -> None:
    with running(tmp_path, "-P", pool, "-c", "1", "--purge", new_interpreter=True) as (app, worker):
        first = app.send_task("process_jobs.wait_for_file", ("first",))
        eventually(lambda: lines(tmp_path / "first"))
        with (tmp_path / "process_jobs.py").open("a") as file:
            file.write("\n\n@app.task\ndef added():\n    return 'new'\n")
        worker.process.send_signal(signal.SIGHUP)
        eventually(lambda: "warm shutdown" in worker.output())
        waiting = app.send_task("process_jobs.added")
        (tmp_path / "first.go").touch()
        assert (first.get(timeout=WAIT_S), waiting.get(timeout=WAIT_S)) == ("done", "new")
        with never_rerun():
            assert lines(tmp_path / "first") == ["run"]

        # SIGTERM cancels a restart, and the shutdown stays warm.
        second = app.send_task("process_jobs.wait_for_file", ("second",))
        eventually(lambda: lines(tmp_path / "second"))
        worker.process.send_signal(signal.SIGHUP)
        eventually(lambda: worker.output().count("warm shutdown") == 2)
        worker.process.send_signal(signal.SIGTERM)
        (tmp_path / "second.go").touch()
        assert worker.process.wait(WAIT_S) == 0
        assert second.get(timeout=WAIT_S) == "done"


def test_a_worker_whose_terminal_is_closed_stops(tmp_path: Path) -> None:
    shutil.copy(APPS / "process_jobs.py", tmp_path)
    log = tmp_path / "worker.log"
    ours, theirs = pty.openpty()
    # A session leader that opens a terminal makes it its controlling terminal.
    shell = ["sh", "-c", f'exec "$@" <>{os.ttyname(theirs)} >&0 2>&0', "sh"]
    command = [sys.executable, "-m", "celeriac", "-A", "process_jobs", "worker", "-c1", "-linfo", f"-f{log}"]
    process = subprocess.Popen([*shell, *command], cwd=tmp_path, start_new_session=True)
    try:
        eventually(lambda: any(line.endswith(" ready.") for line in lines(log)), 20)
        os.close(ours)
        assert process.wait(WAIT_S) == 0
    finally:
        os.close(theirs)
        process.kill()
        process.wait()


def test_a_soft_shutdown_lets_the_running_task_finish(tmp_path: Path) -> None:
    with running(tmp_path, "-c", "1", "--", "worker_soft_shutdown_timeout=600") as (app, worker):
        result = app.send_task("process_jobs.wait_for_file", ("runs",))
        eventually(lambda: lines(tmp_path / "runs"))
        worker.process.send_signal(signal.SIGQUIT)
        eventually(lambda: "cold shutdown" in worker.output())
        (tmp_path / "runs.go").touch()
        assert (result.get(timeout=WAIT_S), worker.process.wait(WAIT_S)) == ("done", 1)


def test_a_remapped_sigterm_returns_the_running_task_and_remote_shutdown_stays_warm(tmp_path: Path) -> None:
    remapped = {"REMAP_SIGTERM": "SIGQUIT"}
    with running(tmp_path, "-c", "1", "--grace", "600", environment=remapped) as (app, worker):
        app.send_task("process_jobs.wait_for_file", ("runs",))
        eventually(lambda: lines(tmp_path / "runs"))
        assert worker.stop() == 1
        assert "worker: Cold shutdown (MainProcess)" in worker.output()
    with running(tmp_path, "-c", "1", environment=remapped) as (app, worker):
        eventually(lambda: len(lines(tmp_path / "runs")) == 2 and app.control.ping(limit=1))
        app.control.shutdown()
        eventually(lambda: "warm shutdown" in worker.output())
        (tmp_path / "runs.go").touch()
        assert worker.process.wait(WAIT_S) == 0
