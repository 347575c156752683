"""What `make dist` has built, as a user installs it. `make test-dist` runs these tests, which need a package index."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from email import message_from_bytes
from pathlib import Path

import httpx
import pytest

from support.paths import ROOT

DIST = ROOT / "dist"
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

pytestmark = pytest.mark.skipif(not DIST.is_dir(), reason="`make test-dist` builds the distributions and tests them")


def wheel_of(name: str) -> Path:
    (wheel,) = DIST.glob(f"{name}-*.whl")
    return wheel


def run(*command: object, cwd: Path, stdin: str = "", status: int = 0) -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    done = subprocess.run(words, cwd=cwd, env=ENVIRONMENT, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done


@contextmanager
def running(*command: object, cwd: Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen([*map(str, command)], cwd=cwd, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("celeriac", ROOT / "src"),
        ("celery", ROOT / "shim" / "src"),
        ("celeriac_conformance", ROOT / "conformance" / "src"),
    ],
)
def test_a_wheel_holds_every_source_file_and_the_license(name, source):
    with zipfile.ZipFile(wheel_of(name)) as wheel:
        files = set(wheel.namelist())
    about = {file for file in files if ".dist-info/" in file}
    assert files - about - {"celeriac/_version.py"} == set(run("git", "ls-files", cwd=source).stdout.splitlines())
    assert any(file.endswith("/LICENSE") for file in about)


def test_the_wheel_alone_runs_the_first_program_and_says_how_to_get_the_console(tmp_path):
    programs = tmp_path / "venv" / "bin"
    run(sys.executable, "-m", "venv", programs.parent, cwd=tmp_path)
    run(programs / "python", "-m", "pip", "install", wheel_of("celeriac"), cwd=tmp_path)
    (tmp_path / "hello.py").write_text(
        re.findall(r"(?s)```python\n(# hello\.py.*?)```", (ROOT / "README.md").read_text())[0]
    )
    celeriac = (programs / "celeriac", "-A", "hello")

    with running(*celeriac, "worker", cwd=tmp_path) as worker:
        assert any("ready" in line for line in worker.stderr)
        assert run(programs / "python", "hello.py", cwd=tmp_path).stdout == "5\n"

    advice = run(*celeriac, "console", cwd=tmp_path, status=78).stderr.rpartition("run: ")[2]
    run(*shlex.split(advice), cwd=tmp_path)
    with running(*celeriac, "console", "--port", "0", cwd=tmp_path) as console:
        url = next(line.split()[2] for line in console.stderr if line.startswith("Console at"))
        with httpx.Client(base_url=url, trust_env=False, timeout=60) as client:
            files = re.findall(r'(?:src|href)="([^"#]+)"', client.get("").raise_for_status().text)
            assert any(file.endswith(".js") for file in files)
            assert {file: client.get(file).status_code for file in files} == dict.fromkeys(files, 200)
            assert "hello.add" in client.get("api/tasks?tab=runs").raise_for_status().text


@pytest.mark.parametrize("python", ["3.10", "3.15"])
@pytest.mark.parametrize("name", ["celeriac", "celery"])
def test_all_extras_resolve_together(name, python, tmp_path):
    with zipfile.ZipFile(wheel_of(name)) as wheel:
        about = message_from_bytes(wheel.read(next(file for file in wheel.namelist() if file.endswith("/METADATA"))))
    extras = ",".join(about.get_all("Provides-Extra"))
    wanted = f"celeriac @ {wheel_of('celeriac').as_uri()}\n{name}[{extras}] @ {wheel_of(name).as_uri()}\n"
    done = run(
        sys.executable, "-m", "uv", "pip", "compile", "--python-version", python, "-", cwd=tmp_path, stdin=wanted
    )
    assert "does not have an extra" not in done.stderr
    assert "\npsycopg-binary==" in done.stdout


def test_chaos_says_how_to_install_it_and_then_runs(tmp_path):
    programs = tmp_path / "venv" / "bin"
    run(sys.executable, "-m", "venv", programs.parent, cwd=tmp_path)
    run(programs / "python", "-m", "pip", "install", wheel_of("celeriac"), cwd=tmp_path)
    options = ("--tasks", "300", "--workers", "2", "--kill-each", "0.3s", "--task-time", "30ms")
    chaos = (programs / "celeriac", "chaos", *options)

    advice = run(*chaos, cwd=tmp_path, status=78).stderr.rpartition("run: ")[2]
    run(*shlex.split(advice, comments=True), cwd=ROOT)
    assert run(*chaos, cwd=tmp_path).stdout.endswith("PASSED\n")
