"""Existing projects, run by this package through its stand-in for Celery, in an environment of their own."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.paths import SHIM_PYTHON, celery_python
from support.processes import run_python
from support.workers import Worker

PYTHON = SHIM_PYTHON
PROJECTS = Path(__file__).parent / "projects"

# They are other people's programs, with tests of their own.
collect_ignore = ["projects"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave these tests out, with the reason, where their environment is missing; nowhere if all must be there."""
    if PYTHON.exists() or os.environ.get("CELERIAC_REQUIRE_SERVERS") == "1":
        return
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.skip(reason="the compatibility package is not installed; run `make peers`"))


class Project:
    """A copy of a project in a folder of its own; its broker and results are a file there, if no other address is given.

    :param python: whose environment it is run in
    """

    def __init__(self, source: Path, folder: Path, store: str = "", python: Path = PYTHON) -> None:
        self.python = python
        self.folder = folder / source.name
        for file in source.rglob("*.py"):
            target = self.folder / file.relative_to(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(file.read_text())
        store = store or f"sqlite:///{self.folder / 'store.db'}"
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("CELERY", "PYTEST"))},
            "PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}",
            "CELERY_BROKER_URL": store,
            "CELERY_RESULT_BACKEND": store,
            "PYTHONUNBUFFERED": "1",
        }

    def run(self, *words: str, code: int = 0) -> str:
        """Run ``python`` or a script of the environment, check its exit code, and return its output."""
        program, *arguments = words
        if program != "python":
            arguments.insert(0, str(self.python.with_name(program)))
        done = run_python(arguments, cwd=self.folder, env=self.environment, python=self.python)
        assert done.returncode == code, (
            f"{words} ended with {done.returncode}\n{done.stdout}\n{done.stderr}\n{self.log}"
        )
        return done.stdout

    def run_with_worker(self, app: str, *words: str, options: tuple[str, ...] = ()) -> str:
        """The same while a worker runs, which has to stop as asked afterwards."""
        (self.folder / "worker.log").write_bytes(b"")
        worker = Worker(
            self.folder,
            "-c",
            "1",
            *options,
            environment=self.environment,
            inherit_environment=False,
            program=(str(self.python.with_name("celery")), "-A", app),
            python=self.python,
            log_level="INFO",
            log_name="worker",
        )
        try:
            printed = self.run(*words)
            assert worker.stop(within_s=40) == 0, self.log
        finally:
            worker.kill_all()
        return printed

    @property
    def log(self) -> str:
        """What its worker has said."""
        file = self.folder / "worker.log"
        return file.read_text(errors="replace") if file.exists() else ""


@pytest.fixture
def everywhere(tmp_path: Path, redis_url: str) -> Callable[..., dict[str, list[str]]]:
    """Runs a project unchanged on a file and on Redis, and by the real Celery on Redis if that is there, all at once.
    Gives the lines that its client prints, by place."""
    places = {"file": ("", PYTHON), "redis": (f"{redis_url.rpartition('/')[0]}/1", PYTHON)}
    theirs = celery_python()
    if theirs is not None:
        places["celery"] = (f"{redis_url.rpartition('/')[0]}/2", theirs)

    def run(name: str, app: str, client: str, options: tuple[str, ...] = ()) -> dict[str, list[str]]:
        copies = {
            place: Project(PROJECTS / name, tmp_path / place, store, python)
            for place, (store, python) in places.items()
        }
        with ThreadPoolExecutor() as threads:
            runs = {
                place: threads.submit(copy.run_with_worker, app, "python", client, options=options)
                for place, copy in copies.items()
            }
            return {place: run.result().splitlines() for place, run in runs.items()}

    return run


@pytest.fixture
def project(tmp_path: Path) -> Callable[[str], Project]:
    """Makes a copy of a project by its name."""
    return lambda name: Project(PROJECTS / name, tmp_path)
