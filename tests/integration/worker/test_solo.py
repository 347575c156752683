"""The solo pool runs tasks in the main process and its node in another one."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from celeriac._core.system.processes import FORK_IS_SAFE
from support.waiting import SCALE, eventually
from support.workers import lines, running

pytestmark = pytest.mark.slow

LEASE_S = 2.0 * SCALE
HEARTBEAT_S = max(1, round(SCALE))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "release")
    return tmp_path


def release(folder: Path) -> None:
    (folder / "release").write_text("x")


@pytest.mark.proof_variants("sqlite|rabbit")
def test_the_lease_is_renewed_while_a_task_holds_the_gil(folder: Path, broker_url: str) -> None:
    options = ("-P", "solo", "--", f"worker_lease_s={LEASE_S}", f"broker_heartbeat={HEARTBEAT_S}")
    with running(folder, *options, url=broker_url) as (app, first):
        result, solo = app.send_task("process_jobs.hold_the_gil", ("runs",)), first.solo
        eventually(lambda: lines(folder / "runs"))
        # Nothing is to happen, so there is no condition to wait for. Without renewals the lease would be over by then.
        lapsed_at = time.monotonic() + (4 * HEARTBEAT_S if broker_url.startswith("amqp") else LEASE_S + 1)
        with running(folder, "-n", "second@h", *options, url=broker_url) as (_, second):
            time.sleep(max(0.0, lapsed_at - time.monotonic()))
            release(folder)
            assert result.get(timeout=20 * SCALE) == "done"
            assert (first.stop(), second.stop()) == (0, 0)
    assert lines(folder / "runs") == [f"{solo} MainThread"]


@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_with_a_broker_in_memory_the_node_stays_in_the_process(folder: Path, pool: str) -> None:
    environment = {"SEND_AT_IMPORT": "runs"}
    with running(folder, "-P", pool, url="memory://", environment=environment) as (_, worker):
        eventually(lambda: lines(folder / "runs"))
        assert worker.tree() == ([worker.process.pid, worker.main] if FORK_IS_SAFE else [worker.main])
        assert worker.stop() == 0
