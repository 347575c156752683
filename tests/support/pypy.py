"""The environments that `make test-pypy` makes, for tests that start processes of PyPy."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from support.paths import ROOT
from support.processes import run_python
from support.waiting import SCALE
from support.workers import Site

PYPY = ROOT / ".venvs" / "pypy" / "bin" / "python"
PYPY_WITH_SHIM = ROOT / ".venvs" / "pypy-shim" / "bin" / "python"
WAIT_S = 30 * SCALE

needs_pypy = pytest.mark.skipif(not PYPY_WITH_SHIM.exists(), reason="PyPy is not installed; run `make test-pypy`")


def run_on_pypy(site: Site, program: str, python: Path = PYPY, timeout_s: float = 2 * WAIT_S) -> str:
    """Run a program in the folder of a site, and return its output. It has to succeed."""
    environment = os.environ | site.environment
    done = run_python(["-c", program], cwd=site.folder, env=environment, python=python, timeout_s=timeout_s)
    assert done.returncode == 0, done.stderr
    return done.stdout
