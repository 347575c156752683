"""The marks put each test into exactly one tier, and the report of CPU time counts what a test has started."""

import os
import re
from pathlib import Path

import pytest

from support.paths import ROOT
from support.processes import run_python

pytestmark = pytest.mark.slow

HEADER = """
import os, time
import pytest

stores = pytest.mark.parametrize("store", ["sqlite", "redis", "rabbit"])
"""

MARKED = """
@pytest.mark.slow_variants("redis|rabbit")
@pytest.mark.proof_variants("rabbit")
@stores
def test_on_redis(store): ...

@pytest.mark.one_store
@pytest.mark.proof_variants("rabbit")
@stores
@pytest.mark.parametrize("case", ["a", "b"])
def test_feature(store, case): ...

@pytest.mark.one_store
@pytest.mark.never_rerun
@stores
def test_loss(store): ...

class Suite:
    def test_cheap(self): ...
    def test_costly(self): ...

@pytest.mark.proof_methods("costly")
class TestSuite(Suite): ...
"""

ORPHAN = """
def test_orphan():
    reader, writer = os.pipe()
    if os.fork() == 0:
        if os.fork() == 0:
            while time.process_time() < 0.3:
                pass
        os._exit(0)
    os.close(writer)
    os.read(reader, 1)
"""


def run_pytest(folder: Path, source: str, *options: str):
    (folder / "test_planted.py").write_text(HEADER + source)
    env = {**os.environ, "PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ("-p", "support.tiers", "-p", "support.cpu_report")
    return run_python(["-m", "pytest", "-q", "--disable-warnings", *plugins, *options], cwd=folder, env=env)


def selected(folder: Path, *options: str) -> list[str]:
    run = run_pytest(folder, MARKED, "--collect-only", *options)
    return re.findall(r"::test_(\S+)", run.stdout)


def test_each_variant_is_in_one_tier_and_each_case_keeps_a_store(tmp_path):
    (tmp_path / "test_module.py").write_text("import pytest\npytestmark = pytest.mark.slow\ndef test_module(): ...")
    fast = selected(tmp_path, "--tier=fast")
    slow = selected(tmp_path, "--tier=slow")
    proofs = selected(tmp_path, "-m", "proof")

    features = [name for name in fast if name.startswith("feature")]
    assert [re.sub(r"-(sqlite|redis)", "", name) for name in features] == ["feature[a]", "feature[b]"]
    assert set(fast) - set(features) == {"on_redis[sqlite]", "loss[sqlite]", "loss[redis]", "loss[rabbit]", "cheap"}
    assert slow == ["module", "on_redis[redis]"]
    assert len(fast + slow + proofs) == len({*fast, *slow, *proofs}) == 15


@pytest.mark.parametrize(("pattern", "count"), [("postgres", 0), ("i", 3)])
def test_a_pattern_that_selects_no_variant_or_all_is_an_error(tmp_path, pattern, count):
    run = run_pytest(tmp_path, f"@pytest.mark.proof_variants({pattern!r})\n@stores\ndef test_one(store): ...")
    assert run.returncode == pytest.ExitCode.INTERRUPTED
    assert f"matches {count} of 3 variants" in run.stdout


def test_one_store_is_an_error_on_a_test_without_stores(tmp_path):
    run = run_pytest(tmp_path, "@pytest.mark.one_store\ndef test_one(): ...")
    assert run.returncode == pytest.ExitCode.INTERRUPTED
    assert "one_store needs variants" in run.stdout


def test_the_cpu_time_of_a_file_includes_a_process_that_nobody_waits_for(tmp_path):
    run = run_pytest(tmp_path, ORPHAN, "--cpu-report")
    if "the right to create a control group" in run.stderr:
        pytest.skip(run.stderr.strip())

    (cpu_s,) = re.findall(r"([\d.]+) test_planted\.py", run.stdout)
    assert float(cpu_s) >= 0.3
