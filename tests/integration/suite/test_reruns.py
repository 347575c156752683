"""The rule for chance failures, tried on planted ones."""

import os
from pathlib import Path

import pytest

from support.paths import ROOT
from support.processes import run_python

pytestmark = pytest.mark.slow

PLANTED = """
import os
from pathlib import Path

import pytest

from support.processes import start_python
from support.reruns import LostOrRepeated, never_rerun


{mark}
@pytest.mark.parametrize("number", range({count}))
def test_a_task_runs_once(number, tmp_path):
    runs = Path(f"runs-{{number}}")
    with runs.open("a") as file:
        print(os.getpid(), file=file)
    run = len(runs.read_text().split())
    start_python(["-c", f"print('log of run', {{run}})"], cwd=tmp_path, log=tmp_path / "worker.log").wait()
    {check}
"""
FIRST_RUN_FAILS = "assert run > 1"


def run_planted(root: Path, *options, folder="integration", mark="", count=1, check=FIRST_RUN_FAILS):
    file = root / "tests" / folder / "test_planted.py"
    file.parent.mkdir(parents=True)
    file.write_text(PLANTED.format(mark=mark, count=count, check=check))
    (root / "pytest.ini").write_text("[pytest]\naddopts = -p support.reruns\n")
    env = {**os.environ, "PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return run_python(["-m", "pytest", "--flaky-dir=flaky", *options], cwd=root, env=env)


def process_count(root: Path) -> int:
    """Return how many processes have run the first planted test."""
    return len(set((root / "runs-0").read_text().split()))


@pytest.mark.proof  # it starts pytest eleven times
def test_three_chance_failures_are_green_and_reported_with_their_evidence(tmp_path):
    run = run_planted(tmp_path, "-p", "xdist.plugin", "-n1", count=3)
    assert run.returncode == 0, run.stdout
    assert process_count(tmp_path) == 4
    assert "assert 1 > 1" in run.stdout
    assert "log of run 1" in run.stdout
    assert [line.split()[0] for line in run.stdout.splitlines()[-3:]] == ["FLAKY"] * 3


RED = {
    "constant": ({"check": "assert False"}, 2, "in run 1 of 3"),
    "last rerun": ({"check": "assert run in (2, 3)"}, 4, "in run 3 of 3"),
    "skipped rerun": ({"check": "assert run > 1; pytest.skip()"}, 2, "in run 1 of 3"),
    "four tests": ({"count": 4}, 1, "the limit is 3"),
    "unit": ({"folder": "unit"}, 1, "uses no process"),
    "simulation": ({"folder": "simulation"}, 1, "uses no process"),
    "assertion": ({"check": "with never_rerun(): assert run > 1"}, 1, "lost or repeated"),
    "clean-up": ({"check": "try: raise LostOrRepeated\n    finally: raise TimeoutError"}, 1, "lost or repeated"),
    "mark": ({"mark": "@pytest.mark.never_rerun"}, 1, "lost or repeated"),
}


@pytest.mark.proof_variants("rerun|four|simulation|clean-up")
@pytest.mark.parametrize(("planted", "runs", "reason"), RED.values(), ids=RED)
def test_other_failures_stay_red(tmp_path, planted, runs, reason):
    run = run_planted(tmp_path, **planted)
    assert run.returncode == 1, run.stdout
    assert process_count(tmp_path) == runs
    assert reason in run.stdout.splitlines()[-1]
    assert "FLAKY" not in run.stdout


def test_a_test_process_that_ends_early_stays_red(tmp_path):
    options = ("-p", "xdist.plugin", "-n1", "--dist=each", "--max-worker-restart=0")
    run = run_planted(tmp_path, *options, count=2, check="if run == 1: os._exit(1)")
    assert run.returncode == 1, run.stdout
    assert "ended its test process" in run.stdout


def test_the_reports_of_an_earlier_tier_count_and_are_printed(tmp_path):
    (tmp_path / "flaky").mkdir()
    (tmp_path / "flaky" / "1.txt").write_text("FLAKY earlier\n")
    run = run_planted(tmp_path, count=3)
    assert run.returncode == 1, run.stdout
    assert "FLAKY earlier" in run.stdout
    assert "4 tests failed" in run.stdout
