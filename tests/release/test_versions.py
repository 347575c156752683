"""The version of each kind of source tree, and upgrades from one commit to the next.

These tests build the last commit, without uncommitted changes. They need a package index and the whole history.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from email import message_from_bytes
from pathlib import Path

import pytest

from support.paths import ROOT

pytestmark = [
    pytest.mark.skipif(not (ROOT / "dist").is_dir(), reason="`make test-dist` runs these tests"),
    pytest.mark.timeout(900),
]

UNNUMBERED = "3968ab054"
"""A commit from the time when every version was 0.1.0.dev0."""

UV = (sys.executable, "-m", "uv")
NOT_INHERITED = {"PYTHONPATH", "SETUPTOOLS_SCM_PRETEND_VERSION", "CELERY_SHIM_VERSION"}
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
PACKAGES = {"celeriac": "src/celeriac", "celery": "shim/src/celery"}


def run(*command: object, cwd: Path) -> str:
    done = subprocess.run([*map(str, command)], cwd=cwd, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def clone_to(folder: Path, *options: str) -> Path:
    run("git", "clone", *options, ROOT.as_uri(), folder, cwd=ROOT)
    return folder


def commit_new_code(clone: Path) -> None:
    for folder in PACKAGES.values():
        with (clone / folder / "__init__.py").open("a") as source:
            source.write("IS_NEW = True\n")
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    run("git", *identity, "commit", "--all", "--message", "Add new code", cwd=clone)


def hash_of(clone: Path) -> str:
    return run("git", "rev-parse", "HEAD", cwd=clone)[:9]


def version_of(clone: Path) -> str:
    return f"0.1.0.dev{run('git', 'rev-list', '--count', 'HEAD', cwd=clone)}+g{hash_of(clone)}"


def build_wheels(source: Path, output: Path, *folders: str) -> list[Path]:
    for folder in folders:
        run(*UV, "build", "--wheel", "--out-dir", output, source / folder, cwd=output.parent)
    return sorted(output.glob("*.whl"))


def new_environment(folder: Path) -> Path:
    run(*UV, "venv", "--python", sys.executable, folder / "venv", cwd=folder)
    return folder / "venv" / "bin" / "python"


def install(tool: str, python: Path, *arguments: object) -> None:
    if tool == "pip":
        command = (sys.executable, "-m", "pip", "--python", python, "install", "--no-compile")
    else:
        command = (*UV, "pip", "install", "--python", python)
    run(*command, *arguments, cwd=python.parent)


def shown_version(python: Path) -> str:
    return run(python.with_name("celeriac"), "--version", cwd=python.parent).removeprefix("celeriac ")


def with_new_code(python: Path) -> list[str]:
    program = f"print(*(name for name in {list(PACKAGES)} if 'IS_NEW' in vars(__import__(name))))"
    return run(python, "-c", program, cwd=python.parent).split()


def assert_one_build(wheels: list[Path], version: str) -> None:
    """Check the wheels of Celeriac, the conformance suites and the shim."""
    found = {}
    for path in wheels:
        with zipfile.ZipFile(path) as wheel:
            about = message_from_bytes(
                wheel.read(next(name for name in wheel.namelist() if name.endswith("/METADATA")))
            )
            if about["Name"] == "celeriac":
                assert f'__version__ = "{version}"' in wheel.read("celeriac/_version.py").decode()
            else:
                assert f"celeriac=={version}" in about.get_all("Requires-Dist")
        found[about["Name"]] = about["Version"]

    shim_version = f"5.7.0+celeriac.{version.replace('+', '.')}"
    assert found == {"celeriac": version, "celeriac-conformance": version, "celery": shim_version}


def test_the_wheels_from_the_sdists_are_one_build():
    version = os.environ.get("SETUPTOOLS_SCM_PRETEND_VERSION") or version_of(ROOT)
    assert_one_build(list((ROOT / "dist").glob("*.whl")), version)


def test_a_worktree_has_the_version_of_its_commit_despite_tags_and_changes(tmp_path):
    clone = clone_to(tmp_path / "clone", "--no-checkout")
    tree = tmp_path / "tree"
    run("git", "worktree", "add", "--detach", tree, cwd=clone)
    commit_new_code(tree)
    run("git", "tag", "v9.0", cwd=tree)
    (tree / "README.md").write_text("Changed")

    assert_one_build(build_wheels(tree, tmp_path / "wheels", ".", "shim", "conformance"), version_of(tree))
    assert not (tree / "src/celeriac/_version.py").exists()


@pytest.mark.parametrize("kind", ["shallow clone", "archive", "copy"])
def test_a_tree_without_the_history_builds(kind, tmp_path):
    clone = clone_to(tmp_path / "clone", "--depth=1")
    inner = clone / "vendored"  # the repository around it must not give it a version
    if kind == "shallow clone":
        source, version = clone, f"0.1.0.dev1+g{hash_of(clone)}"
    elif kind == "archive":
        run("git", "archive", "--output", tmp_path / "source.zip", "HEAD", cwd=clone)
        shutil.unpack_archive(tmp_path / "source.zip", inner)
        source, version = inner, f"0.1.0.dev0+g{hash_of(clone)}"
    else:
        shutil.copytree(clone, tmp_path / "copy", ignore=shutil.ignore_patterns(".git"))
        source, version = (tmp_path / "copy").rename(inner), "0.1.0.dev0+unknown"

    assert_one_build(build_wheels(source, tmp_path / "wheels", ".", "shim", "conformance"), version)


@pytest.mark.parametrize("tool", ["pip", "uv"])
def test_an_editable_checkout_works_after_a_commit_and_installs_again(tool, tmp_path):
    clone = clone_to(tmp_path / "clone")
    python = new_environment(tmp_path)
    editable = ("-e", clone, "-e", clone / "shim", "-e", clone / "conformance")
    (clone / "README.md").write_text("Changed")
    install(tool, python, *editable)
    installed = version_of(clone)

    commit_new_code(clone)
    assert with_new_code(python) == list(PACKAGES)
    assert shown_version(python) == installed

    install(tool, python, *editable)
    assert shown_version(python) == version_of(clone)


@pytest.mark.parametrize("source", ["git", "wheel"])
@pytest.mark.parametrize("tool", ["pip", "uv"])
def test_an_upgrade_runs_the_new_code(tool, source, tmp_path):
    clone = clone_to(tmp_path / "clone")
    python = new_environment(tmp_path)

    def upgrade() -> None:
        commit = run("git", "rev-parse", "HEAD", cwd=clone)
        if source == "git":
            url = f"git+{clone.as_uri()}@{commit}"
            install(tool, python, "-U", f"celeriac @ {url}", f"celery @ {url}#subdirectory=shim")
        else:
            install(tool, python, "-U", *build_wheels(clone, tmp_path / commit, ".", "shim"))

    last_commit = hash_of(clone)
    run("git", "checkout", UNNUMBERED, cwd=clone)
    upgrade()
    assert shown_version(python) == "0.1.0.dev0"

    run("git", "checkout", last_commit, cwd=clone)
    upgrade()
    assert shown_version(python) == version_of(clone)
    assert with_new_code(python) == []

    commit_new_code(clone)
    upgrade()
    assert shown_version(python) == version_of(clone)
    assert with_new_code(python) == list(PACKAGES)
