"""Other projects' packages, run against this one. Only `make test-ecosystem` runs these tests.

Each file covers one subject and installs its pinned packages with `install_python` or `install_npm`. The environments
are kept in ``.venvs/ecosystem`` and are made again when the pins change. Where a package cannot be installed, the tests
are skipped with the reason; with ``CELERIAC_REQUIRE_SERVERS=1`` they fail.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from support.paths import ROOT
from support.waiting import SCALE

PROJECTS = Path(__file__).parent / "projects"
ENVIRONMENTS = ROOT / ".venvs" / "ecosystem"
UV = shutil.which("uv") or shutil.which("uv", path=Path(sys.executable).parent)
_INSTALL_TIMEOUT_S = 900 * SCALE

collect_ignore = ["projects"]


def unavailable(reason: str) -> None:
    """Skip the test, or fail it if everything is required to be there."""
    (pytest.fail if os.environ.get("CELERIAC_REQUIRE_SERVERS") == "1" else pytest.skip)(reason)


def require_program(name: str, package: str) -> None:
    """Skip the test unless this program is on the path."""
    if shutil.which(name) is None:
        unavailable(f"{name} is missing (on Debian and Ubuntu: apt-get install {package})")


def fetch_python(version: str) -> str:
    """Return an interpreter of this version, such as "3.12", from conda-forge."""
    if shutil.which("micromamba") is None:
        unavailable(f"micromamba is missing, which would fetch Python {version}")
    folder = ENVIRONMENTS / f"python-{version}"
    create = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge", f"python={version}"]
    _install(folder, [*create, "--prefix", str(folder / "conda")])
    return str(folder / "conda" / "bin" / "python")


def install_python(name: str, *requirements: str, interpreter: str = sys.executable) -> Path:
    """Return the interpreter of an environment with this checkout and these arguments of ``pip install``."""
    folder = ENVIRONMENTS / name
    python = folder / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", str(python), "install", "--no-compile"]
    if UV:  # many times faster
        pip = [UV, "pip", "install", "--python", str(python)]
    create = [interpreter, "-m", "venv", "--without-pip", str(folder)]
    _install(folder, create, [*pip, "--quiet", "-e", str(ROOT), *requirements])
    return python


def install_with_shim(name: str, *requirements: str, interpreter: str = sys.executable) -> Path:
    """Return what `install_python` does, with the compatibility package installed as ``celery``."""
    return install_python(name, "-e", f"{ROOT / 'shim'}[redis]", *requirements, interpreter=interpreter)


def install_on(library: str, name: str, *requirements: str, interpreter: str = sys.executable) -> Path:
    """Return the interpreter of an application on "shim", or on "celery" as the control."""
    install = install_with_shim if library == "shim" else install_python
    return install(f"{name}-{library}", *requirements, interpreter=interpreter)


def script(python: Path | str, name: str) -> str:
    """Return the path of a command that a package has installed beside this interpreter."""
    return str(Path(python).with_name(name))


def path_with(python: Path) -> str:
    """Return a value of ``PATH`` for an application that starts the commands of its environment by name."""
    return f"{python.parent}{os.pathsep}{os.environ['PATH']}"


def download_source(requirement: str) -> Path:
    """Return the source distribution of a package, given as ``name==version``."""
    name = requirement.partition("==")[0]
    folder = ENVIRONMENTS / f"source-{name}"
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", name]
    _install(folder, [*pip, "--dest", str(folder), requirement])
    return next(folder.glob("*.tar.gz"))


def install_npm(name: str, *packages: str) -> Path:
    """Return a ``node_modules`` folder with these packages, for the variable ``NODE_PATH``."""
    require_program("npm", "npm")
    folder = ENVIRONMENTS / name
    _install(folder, ["npm", "install", "--prefix", str(folder), "--ignore-scripts", "--no-audit", *packages])
    return folder / "node_modules"


def build_go(name: str, source: str, *modules: str) -> Path:
    """Return the program that is built from this source, given its modules as ``path@version``."""
    require_program("go", "golang")
    folder = ENVIRONMENTS / name
    go = ["go", "-C", str(folder)]
    _install(folder, [*go, "mod", "init", "example"], [*go, "get", *modules])
    return _build(folder / "main.go", source, [*go, "build", "-mod=mod"], folder / "example")


def build_rust(name: str, source: str, *crates: str) -> Path:
    """Return the program that is built from this source, given the arguments of ``cargo add``."""
    require_program("cargo", "cargo")
    folder = ENVIRONMENTS / name
    manifest = f"--manifest-path={folder / 'Cargo.toml'}"
    _install(
        folder, ["cargo", "init", "--vcs=none", "--name=example", str(folder)], ["cargo", "add", manifest, *crates]
    )
    build = ["cargo", "build", "--quiet", manifest, "--config=profile.dev.debug=false"]
    return _build(folder / "src/main.rs", source, build, folder / "target/debug/example")


def _build(file: Path, source: str, command: Sequence[str], program: Path) -> Path:
    file.write_text(source)
    done = subprocess.run(command, capture_output=True, text=True, timeout=_INSTALL_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return program


def _install(folder: Path, *commands: Sequence[str]) -> None:
    """Run the commands in an empty folder, unless the same ones have already filled it."""
    stamp = folder / ".installed"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with (folder.parent / f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.exists() and stamp.read_text() == repr(commands):
            return
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for command in commands:
            done = subprocess.run(command, capture_output=True, text=True, timeout=_INSTALL_TIMEOUT_S, check=False)
            if done.returncode:
                unavailable(f"the environment {folder.name} could not be installed: {done.stderr[-1000:]}")
        stamp.write_text(repr(commands))
