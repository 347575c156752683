"""``celeriac chaos``: a worker that keeps its promises passes, one that breaks them does not."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, get_args

import pytest

from celeriac_conformance.chaos.runner import ChaosPlan, ChaosProgress, run
from celeriac_conformance.chaos.tasks import Workload
from celeriac_conformance.chaos.workers import ChaosCluster, ChaosWorkerConfig
from support.paths import BROKEN_WORKER
from support.servers.redis import RedisServer
from support.waiting import SCALE, eventually

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

_SMALL = ("--workers", "2", "--kill-each", "0.3s", "--task-time", "30ms")
_RECOVERY_MAX_S = 10 * SCALE


class Chaos:
    """The program, with temporary files in a folder that can be looked into."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def start(self, *words: str, globals_: tuple[str, ...] = ()) -> subprocess.Popen[str]:
        """Begin a proof."""
        return subprocess.Popen(
            [sys.executable, "-m", "celeriac", *globals_, "chaos", *words],
            cwd=self.folder,
            env={**os.environ, "TMPDIR": str(self.folder)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def prove(self, *words: str, globals_: tuple[str, ...] = ()) -> tuple[int, dict[str, Any]]:
        """Exit code and report of a proof."""
        bound = ("--recovery-max", f"{_RECOVERY_MAX_S}s")
        process = self.start(*_SMALL, *bound, "--json", *words, globals_=globals_)
        try:
            out, errors = process.communicate(timeout=60 * SCALE)
        finally:
            process.kill()
        assert out, errors
        report: dict[str, Any] = json.loads(out, parse_constant=pytest.fail)  # Infinity is not JSON
        return process.returncode, report

    def folders(self) -> list[Path]:
        """Folders of proofs that are there."""
        return list(self.folder.glob("celeriac-chaos-*"))

    def processes(self) -> list[int]:
        """Processes that work there."""
        return [pid for pid in map(int, filter(str.isdigit, os.listdir("/proc"))) if self._is_in(pid)]

    def _is_in(self, pid: int) -> bool:
        try:
            return str(Path(f"/proc/{pid}/cwd").readlink()).startswith(f"{self.folder}/celeriac-chaos-")
        except OSError:
            return False


@pytest.fixture
def chaos(tmp_path: Path) -> Chaos:
    return Chaos(tmp_path)


@pytest.mark.proof
@pytest.mark.parametrize(("pool", "tasks"), [("prefork", 300), ("mixed", 200)])
@pytest.mark.parametrize("workload", get_args(Workload))
def test_kills_lose_nothing_and_repeat_no_completion(chaos: Chaos, pool: str, tasks: int, workload: str) -> None:
    code, report = chaos.prove("--tasks", str(tasks), "--seed", "1", "--pool", pool, "--workload", workload)
    assert (code, report["passed"], report["problems"]) == (0, True, [])
    assert (report["sent"], report["succeeded"] + report["revoked"] + report["given_up"]) == (tasks, tasks)
    assert (report["lost"], report["doubled"], report["wrong_refunds"]) == (0, 0, 0)
    assert [report[name] > 0 for name in ("sent_twice", "revoked", "refunded")] == [workload == "durable"] * 3
    assert (report["bundles"], report["wrong_bundles"]) == (tasks // 20 if workload == "bundle" else 0, 0)
    assert report["kills_felt"] >= 2
    assert 0 < report["recovery_p50_s"] <= report["recovery_p99_s"] < _RECOVERY_MAX_S
    assert chaos.folders() == []
    assert chaos.processes() == []


@pytest.mark.proof
def test_kills_that_come_faster_than_workers_start_do_not_make_waiting_tasks_count_as_lost(chaos: Chaos) -> None:
    code, report = chaos.prove("--tasks", "6", "--workers", "1", "--kill-each", "1ms", "--task-time", "200ms")
    assert (code, report["lost"], report["problems"]) == (0, 0, [])


_ALL_DONE = ("--stall-timeout", f"{10 * SCALE}s")
"""For faults that let every task end: it is only waited so long where one does not."""


def _with_fault(chaos: Chaos, fault: str, *words: str, settings: tuple[str, ...] = ()) -> dict[str, Any]:
    command = shlex.join([sys.executable, str(BROKEN_WORKER), fault, *settings])
    code, report = chaos.prove("--tasks", "150", "--stall-timeout", "3s", "--worker-command", command, *words)
    assert code == 1
    assert not report["passed"]
    assert report["problems"]
    # What it was is left to be looked at.
    assert chaos.folders() == [Path(report["folder"])]
    assert list(Path(report["folder"]).glob("worker-*.log"))
    return report


@pytest.mark.proof
def test_chaos_detects_a_worker_that_drops_results(chaos: Chaos) -> None:
    assert _with_fault(chaos, "forgets_results")["lost"] > 5


@pytest.mark.proof
def test_chaos_detects_a_worker_that_completes_tasks_twice(chaos: Chaos) -> None:
    # However many kills a task meets by chance, it is not given up.
    settings = ("task_crash_limit=100",)
    report = _with_fault(chaos, "stores_before_it_acknowledges", "--seed", "3", *_ALL_DONE, settings=settings)
    assert report["lost"] == 0
    assert report["doubled"] > 0
    assert report["succeeded"] == report["sent"]


@pytest.mark.proof
def test_chaos_detects_a_worker_that_drops_acknowledgements(chaos: Chaos) -> None:
    report = _with_fault(chaos, "forgets_acknowledgements", *_ALL_DONE)
    assert report["lost"] == 0
    left = any("left in the queue" in problem for problem in report["problems"])
    assert left or report["doubled"]


@pytest.mark.proof
def test_chaos_detects_a_worker_that_does_not_recover_claims_of_dead_workers(chaos: Chaos) -> None:
    report = _with_fault(chaos, "sweeps_nothing", "--seed", "1")
    assert report["lost"] > 0
    assert report["doubled"] == 0


@pytest.mark.proof
def test_a_recovery_slower_than_the_bound_fails(chaos: Chaos) -> None:
    code, report = chaos.prove("--tasks", "150", "--recovery-max", "1ms")
    assert code == 1
    assert (report["lost"], report["doubled"]) == (0, 0)
    assert any("recovery p99" in problem for problem in report["problems"])


@pytest.mark.proof
def test_chaos_fails_if_no_kill_hits_a_task(chaos: Chaos) -> None:
    code, report = chaos.prove("--tasks", "5", "--kill-each", "1m")
    assert code == 1
    assert any("nothing is proven" in problem for problem in report["problems"])


@pytest.mark.proof
def test_chaos_runs_in_the_apps_database_and_leaves_nothing_in_it(chaos: Chaos) -> None:
    (chaos.folder / "proj.py").write_text("from celeriac import Celeriac\napp = Celeriac('proj')\n")
    code, report = chaos.prove("--tasks", "100", globals_=("-A", "proj"))
    assert code == 0, report
    shown = subprocess.run(
        [sys.executable, "-m", "celeriac", "-A", "proj", "queues", "--json"],
        cwd=chaos.folder,
        capture_output=True,
        text=True,
        timeout=20 * SCALE,
        check=True,
    )
    assert json.loads(shown.stdout) == []
    connection = sqlite3.connect(chaos.folder / "celeriac.db")
    try:
        assert connection.execute("select name from sqlite_master where name like 'book%'").fetchall() == []
        assert connection.execute("select count(*) from result").fetchone() == (0,)
    finally:
        connection.close()


def test_a_worker_whose_proof_was_ended_while_it_started_ends_too(chaos: Chaos) -> None:
    gone = subprocess.run([sys.executable, "-c", "import os; print(os.getpid())"], capture_output=True, check=True)
    scene = {
        "url": f"sqlite:///{chaos.folder}/x.db",
        "queue": "q",
        "folder": str(chaos.folder),
        "parent": int(gone.stdout),
    }
    done = subprocess.run(
        [sys.executable, "-m", "celeriac", "-A", "celeriac_conformance.chaos.app", "worker"],
        cwd=chaos.folder,
        env={**os.environ, "CELERIAC_CHAOS": json.dumps(scene)},
        capture_output=True,
        timeout=20 * SCALE,
        check=False,
    )
    assert done.returncode == 1


def test_an_interrupt_during_cluster_start_kills_the_started_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[subprocess.Popen[bytes]] = []
    start = ChaosCluster._start

    def interrupted(cast: ChaosCluster) -> subprocess.Popen[bytes]:
        if started:
            raise KeyboardInterrupt
        started.append(start(cast))
        return started[0]

    monkeypatch.setattr(ChaosCluster, "_start", interrupted)
    with pytest.raises(KeyboardInterrupt):
        ChaosCluster(
            ChaosWorkerConfig("", "q", str(tmp_path), (), (sys.executable, "-c", "import time; time.sleep(60)")), 2
        )
    assert started[0].returncode == -signal.SIGKILL


@pytest.mark.proof_variants(r"0\.05")
@pytest.mark.parametrize("after_s", [0.05, 0.5])
def test_terminating_chaos_while_workers_start_leaves_no_process(chaos: Chaos, after_s: float) -> None:
    process = chaos.start("--workers", "3", "--tasks", "20000", "--kill-each", "50ms")
    try:
        eventually(chaos.processes, 20)
        # Somewhere in the midst of starting: where exactly is left to chance.
        threading.Event().wait(after_s)
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=30 * SCALE)
    finally:
        process.kill()
    assert process.returncode == 130
    eventually(lambda: not chaos.processes())
    assert chaos.folders() == []


@pytest.mark.proof_variants("SIGTERM|SIGKILL")
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_stopping_chaos_leaves_no_process_and_a_graceful_stop_leaves_no_files(
    chaos: Chaos, signum: signal.Signals
) -> None:
    process = chaos.start(*_SMALL, "--tasks", "20000")
    try:
        # Together: both workers may just have been killed, and have nothing but their main processes.
        eventually(lambda: len(list(chaos.folder.glob("*/runs-*"))) > 3 and len(chaos.processes()) >= 3, 20)
        process.send_signal(signum)
        _, errors = process.communicate(timeout=20 * SCALE)
    finally:
        process.kill()
    eventually(lambda: not chaos.processes())
    if signum == signal.SIGKILL:
        return
    assert process.returncode == 130
    assert chaos.folders() == []
    begun, ended = errors.splitlines()
    assert begun.startswith("20,000 tasks on 2 workers (prefork, -c 2)")
    assert ended.startswith("Interrupted after ")


def test_the_summary_uses_the_singular_for_one_task_and_one_worker(chaos: Chaos) -> None:
    process = chaos.start("--workers", "1", "--tasks", "1", "--kill-each", "60s")
    try:
        _, errors = process.communicate(timeout=30 * SCALE)
    finally:
        process.kill()
    assert errors.startswith("1 task on 1 worker (prefork, -c 2)")


@pytest.mark.proof
def test_a_worker_that_keeps_its_promises_passes_on_redis_and_leaves_nothing_of_the_proof(
    tmp_path: Path, make_redis: Callable[..., RedisServer]
):
    server = make_redis({"appendonly": "yes"})
    # A server learns of a death when a lease ends: kills are so far apart that few tasks meet two.
    words = ("--tasks", "300", "--task-time", "100ms", "--kill-each", "2.5s", "--seed", "5")
    code, report = Chaos(tmp_path).prove(*words, globals_=("-b", server.url()))
    assert (code, report["lost"], report["doubled"], report["problems"]) == (0, 0, 0, []), report
    assert report["kills"]
    with server.client() as outsider:
        assert not [key for key in outsider.scan_iter("*") if b"chaos" in key]


@pytest.mark.proof
def test_chaos_detects_broken_workers_on_redis(tmp_path: Path, make_redis: Callable[..., RedisServer]):
    url = make_redis().url()

    def found(fault: str, what: str, *patience: str) -> bool:
        command = shlex.join([sys.executable, str(BROKEN_WORKER), fault])
        words = ("--tasks", "150", *patience, "--worker-command", command)
        code, report = Chaos(tmp_path).prove(*words, globals_=("-b", url))
        return code == 1 and bool(report[what])

    assert found("forgets_results_on_redis", "lost", "--stall-timeout", "3s")
    # Some kill must fall into the moment between the two steps. The task runs again only when its lease has ended.
    assert any(found("stores_before_it_acknowledges_on_redis", "doubled", *_ALL_DONE) for _ in range(4))


def test_the_durable_workload_sends_tasks_twice_and_loses_none() -> None:
    outcome = run(ChaosPlan(tasks=40, workers=1, workload="durable", kill_each_s=3600))
    shutil.rmtree(outcome.folder)

    report = outcome.report
    assert report.sent_twice > 0
    assert report.succeeded + report.revoked == 40
    assert [problem.partition(":")[0] for problem in report.problems] == ["nothing is proven"]


def test_the_bundle_workload_ends_each_bundle_and_leaves_none_in_the_store(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    outcome = run(ChaosPlan(tasks=50, workers=1, workload="bundle", kill_each_s=3600, backlog=15, url=url))
    shutil.rmtree(outcome.folder)

    report = outcome.report
    assert (report.succeeded, report.bundles) == (50, 3)
    assert [problem.partition(":")[0] for problem in report.problems] == ["nothing is proven"]
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert not [line for line in connection.iterdump() if "bundle" in line or b"-of-chaos".hex().upper() in line]


def test_the_backlog_option_bounds_the_number_of_unfinished_tasks() -> None:
    seen: list[ChaosProgress] = []
    outcome = run(ChaosPlan(tasks=200, workers=1, task_s=0.001, kill_each_s=3600, backlog=50), seen.append)
    shutil.rmtree(outcome.folder)  # kept, since nothing is proven without a kill
    assert outcome.report.succeeded == 200
    assert max(each.sent - each.done for each in seen) <= 50
    assert {each.sent for each in seen} - {0, 200}
