"""The package imports its parts at the first use of a name. Each test needs a new interpreter."""

from __future__ import annotations

import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import celeriac

pytestmark = pytest.mark.slow


def printed_by(code: str, folder: Path) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=False, cwd=folder
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


def test_help_and_the_version_import_no_app(tmp_path: Path):
    code = """
import sys, celeriac
from celeriac.cli import main

assert celeriac.__version__ and not hasattr(celeriac, "__wrapped__")
assert main(["--help"]) == main(["--version"]) == 0
print(*sys.modules)
"""
    printed = printed_by(code, tmp_path)
    assert "worker" in printed
    assert not {"celeriac.app", "celeriac.canvas", "celeriac.result"}.intersection(printed)


@pytest.mark.parametrize(
    "use",
    [
        "names = dir(celeriac)",
        "from celeriac import *; names = [*globals(), *vars(celeriac)]; Celeriac, __version__",
        "celeriac.result.AsyncResult; names = vars(celeriac)",
    ],
    ids=["dir", "star", "subpackage"],
)
def test_any_first_use_brings_all_names_and_subpackages(use: str, tmp_path: Path):
    printed = printed_by(f"import celeriac\n{use}\nprint(*names)", tmp_path)
    assert set(printed) >= {*celeriac.__all__, "app", "canvas", "result", "schedules", "security", "utils"}


def test_an_unknown_name_is_an_attribute_error_and_leaves_a_patched_name_alone(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(celeriac, "uuid", str)
    with pytest.raises(AttributeError, match="module 'celeriac' has no attribute 'shard_task'"):
        _ = celeriac.shard_task
    assert celeriac.uuid is str


def test_threads_may_use_different_names_first_at_the_same_moment(tmp_path: Path):
    code = """
import sys, threading, celeriac
from concurrent.futures import ThreadPoolExecutor

names = ["Task", "Celeriac", "AsyncResult", "chain", "emit", "Limit", "shared_task", "result", "schedules"]
barrier = threading.Barrier(len(names))
sys.setswitchinterval(1e-5)


def use(name):
    barrier.wait()
    return getattr(celeriac, name).__name__.removeprefix("celeriac.")


assert list(ThreadPoolExecutor(len(names)).map(use, names)) == names
"""
    printed_by(code, tmp_path)


def test_a_program_that_only_loads_a_pickle_gets_the_default_app(tmp_path: Path):
    (tmp_path / "call").write_bytes(pickle.dumps(celeriac.signature("add", (1, 2))))
    code = """
import pathlib, pickle

call = pickle.loads(pathlib.Path("call").read_bytes())
print(call.task, call.app.main)
"""
    assert printed_by(code, tmp_path) == ["add", "default"]
