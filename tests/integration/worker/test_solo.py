"""The solo pool runs tasks in the main process and its node in another one."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from celeriac.exceptions import TimeLimitExceeded

from .conftest import SCALE, eventually, is_alive, lines, running

LEASE_S = 2.0 * SCALE
HEARTBEAT_S = max(1, round(SCALE))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "release")
    return tmp_path


def release(folder: Path) -> None:
    (folder / "release").write_text("x")


def test_the_lease_is_renewed_while_a_task_holds_the_gil(folder: Path, broker_url: str) -> None:
    options = ("-P", "solo", "--", f"worker_lease_s={LEASE_S}", f"broker_heartbeat={HEARTBEAT_S}")
    with running(folder, *options, url=broker_url) as (app, first):
        result = app.send_task("process_jobs.hold_the_gil", ("runs",))
        eventually(lambda: lines(folder / "runs"))
        # Nothing is to happen, so there is no condition to wait for. Without renewals the lease would be over by then.
        lapsed_at = time.monotonic() + (4 * HEARTBEAT_S if broker_url.startswith("amqp") else LEASE_S + 1)
        with running(folder, "-n", "second@h", *options, url=broker_url) as (_, second):
            time.sleep(max(0.0, lapsed_at - time.monotonic()))
            release(folder)
            assert result.get(timeout=20 * SCALE) == "done"
            assert (first.stop(), second.stop()) == (0, 0)
    assert lines(folder / "runs") == [f"{first.process.pid} MainThread"]


def test_a_task_that_holds_the_gil_beyond_its_hard_limit_fails_once_it_lets_go(folder: Path) -> None:
    with running(folder, "-P", "solo") as (app, worker):
        result = app.send_task("process_jobs.hold_the_gil", ("runs", 60), time_limit=0.2 * SCALE)
        eventually(lambda: lines(folder / "runs") and "time limit" in worker.output())
        release(folder)
        with pytest.raises(TimeLimitExceeded):
            result.get(timeout=20 * SCALE)
        assert app.send_task("process_jobs.add", (1, 2)).get(timeout=20 * SCALE) == 3
        assert len(lines(folder / "runs")) == 1
        assert "restarts" not in worker.output()


def test_the_worker_restarts_when_its_node_is_killed_and_the_node_ends_with_the_worker(folder: Path) -> None:
    with running(folder, "-P", "solo") as (app, worker):
        os.kill(worker.node, signal.SIGKILL)
        eventually(lambda: worker.output().count("ready for tasks") == 2, 20)
        assert app.send_task("process_jobs.add", (1, 2)).get(timeout=20 * SCALE) == 3
        _, node = worker.tree()
        worker.process.kill()
        worker.process.wait()
        eventually(lambda: not is_alive(node))


def test_with_a_broker_in_memory_the_node_stays_in_the_process(folder: Path) -> None:
    environment = {"SEND_AT_IMPORT": "runs"}
    with running(folder, "-P", "solo", url="memory://", environment=environment) as (_, worker):
        eventually(lambda: lines(folder / "runs"))
        assert worker.tree() == [worker.process.pid]
        assert worker.stop() == 0
