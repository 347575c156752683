"""``celeriac chaos`` on RabbitMQ."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from support.paths import BROKEN_WORKER
from support.servers.rabbit import Vhost
from support.waiting import SCALE

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]


def prove(folder: Path, url: str, *words: str) -> tuple[int, dict[str, Any]]:
    """Run a small chaos test, and return its exit code and report."""
    # A dead worker's tasks return only after a timeout. Space the kills so that few tasks are hit twice.
    small = ["--workers", "2", "--kill-each", "2.5s", "--task-time", "100ms", "--recovery-max", f"{10 * SCALE}s"]
    done = subprocess.run(
        [sys.executable, "-m", "celeriac", "-b", url, "chaos", *small, "--json", *words],
        cwd=folder,
        env={**os.environ, "TMPDIR": str(folder)},
        capture_output=True,
        text=True,
        timeout=120 * SCALE,
        check=False,
    )
    assert done.stdout, done.stderr
    report: dict[str, Any] = json.loads(done.stdout)
    return done.returncode, report


@pytest.mark.proof
def test_a_correct_worker_loses_no_task_and_chaos_deletes_its_queues(
    tmp_path: Path, rabbit_url: str, rabbit_vhost: Vhost
):
    code, report = prove(tmp_path, rabbit_url, "--tasks", "500", "--seed", "5")
    assert (code, report["lost"], report["problems"]) == (0, 0, []), report
    assert report["kills_felt"] >= 2
    assert report["may_repeat"]
    assert {name for name in rabbit_vhost.names() if "chaos" in name and not name.startswith("celeriac.hold.")} == set()


@pytest.mark.proof
def test_chaos_detects_a_worker_that_drops_results(tmp_path: Path, rabbit_url: str):
    command = shlex.join([sys.executable, str(BROKEN_WORKER), "forgets_results_on_rabbitmq"])
    words = ("--tasks", "150", "--stall-timeout", "3s", "--worker-command", command)
    code, report = prove(tmp_path, rabbit_url, *words)
    assert code == 1
    assert report["lost"] > 5
