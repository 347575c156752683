"""``celeriac chaos`` is a command of the conformance distribution."""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

import pytest

from celeriac import __version__
from support.paths import ROOT

pytestmark = pytest.mark.slow

PRINT_MODULES = "import sys; from celeriac.cli import main; code = main(); print(*sys.modules); sys.exit(code)"


def run_python(folder: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.never_rerun
def test_the_distribution_requires_the_build_of_its_own_commit() -> None:
    assert re.fullmatch(r"[\d.]+\.dev\d+\+(g[0-9a-f]{9}|unknown)", __version__)
    assert metadata.version("celeriac") == __version__
    assert f"celeriac=={__version__}" in metadata.requires("celeriac-conformance")


@pytest.mark.never_rerun
def test_without_the_distribution_chaos_says_how_to_install_it(tmp_path: Path) -> None:
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if "celeriac_conformance" not in entry.name:
            (tmp_path / entry.name).symlink_to(entry)
    # With -S, the packages in the working directory are the only installed ones.
    process = run_python(tmp_path, "-S", "-m", "celeriac", "chaos", "--tasks", "5", PYTHONPATH=str(ROOT / "src"))
    cause, next_step = process.stderr.splitlines()
    assert cause == "Error: `celeriac chaos` needs the package celeriac-conformance"
    assert next_step.endswith(" . ./conformance  # in your clone of Celeriac")
    assert process.returncode == 78


@pytest.mark.never_rerun
def test_the_help_lists_chaos_without_importing_it(tmp_path: Path) -> None:
    words = run_python(tmp_path, "-c", PRINT_MODULES, "--help").stdout.split()
    assert {"chaos", "celeriac.cli.program"} <= set(words)
    assert "celeriac_conformance" not in words


@pytest.mark.never_rerun
def test_chaos_imports_neither_test_libraries_nor_the_app_of_the_environment(tmp_path: Path) -> None:
    process = run_python(tmp_path, "-c", PRINT_MODULES, "chaos", "--help", CELERY_APP="does_not_exist")
    words = set(process.stdout.split())
    assert process.returncode == 0, process.stderr
    assert "celeriac_conformance.chaos.runner" in words
    assert not words & {"pytest", "hypothesis"}
