"""Real workers, each started from the command line in a temporary folder."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from celeriac import AsyncResult, Celeriac
from celeriac.system.files import TRY_EXCLUSIVE, lock_file
from support.paths import APPS
from support.processes import start_python
from support.waiting import SCALE, eventually


def lines(path: Path) -> list[str]:
    """Return the complete lines of a file, or none if it does not exist yet."""
    text = path.read_text() if path.exists() else ""
    return text[: text.rfind("\n") + 1].splitlines()


def children_of(pid: int) -> list[int]:
    """Return the process ids of the direct children."""
    with suppress(OSError):
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def name_of(pid: int) -> str:
    """Return the short name of a process, or an empty string if it has ended."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] not in "ZX"
    return False


def _states_of_threads(pid: int) -> set[str]:
    return {stat.read_text().rsplit(")", 1)[1].split()[0] for stat in Path(f"/proc/{pid}/task").glob("*/stat")}


def stands_still(pid: int) -> bool:
    """Return whether SIGSTOP has taken effect in all threads. A system call can delay it."""
    return _states_of_threads(pid) == {"T"}


def sleeps(pid: int) -> bool:
    """Return whether all threads of a process wait in the kernel."""
    return _states_of_threads(pid) == {"S"}


def stop_between_writes(pid: int, folder: Path) -> None:
    """Send SIGSTOP while the process does not hold SQLite's write lock, which would block all others."""

    def stopped() -> bool:
        os.kill(pid, signal.SIGSTOP)
        eventually(lambda: stands_still(pid))
        if not (folder / "celeriac.db-lock").exists():  # the broker is a server, which has no such lock
            return True
        lock = os.open(folder / "celeriac.db-lock", os.O_RDWR)
        try:
            lock_file(lock, TRY_EXCLUSIVE)
        except BlockingIOError:
            os.kill(pid, signal.SIGCONT)
            return False
        finally:
            os.close(lock)
        return True

    eventually(stopped)


class Worker:
    """A running worker with its main process, node and children. The caller has to end it.

    Args:
        folder: The working directory, which also gets the log.
        *options: The command line after ``worker``.
        environment: Environment variables.
        inherit_environment: Whether it also gets the variables of this process.
        app: The value of ``-A``.
        program: Python's arguments before ``worker``, in place of ``-m celeriac -A APP``.
        python: The interpreter.
        log_level: The value of ``-l``, or None to leave that option out.
        log_name: The name of the log, without ``.log``. Defaults to a unique name.
        new_interpreter: Do not fork. Tests of startup, imports and memory need that.
    """

    def __init__(
        self,
        folder: Path,
        *options: str,
        environment: Mapping[str, str] | None = None,
        inherit_environment: bool = True,
        app: str = "jobs",
        program: Sequence[str] | None = None,
        python: str | Path = sys.executable,
        log_level: str | None = "info",
        log_name: str = "",
        new_interpreter: bool = False,
    ) -> None:
        program = program or ("-m", "celeriac", "-A", app)
        log_options = ("-l", log_level) if log_level else ()
        log_name = log_name or f"worker-{time.monotonic_ns()}"
        inherited = os.environ if inherit_environment else {}
        self.folder = folder
        self.log = folder / f"{log_name}.log"
        self.process = start_python(
            [*program, "worker", *log_options, *options],
            cwd=folder,
            log=self.log,
            env={**inherited, **(environment or {})},
            python=python,
            new_interpreter=new_interpreter,
        )

    def ready(self, within_s: float = 20) -> Worker:
        """Wait until the worker has logged that it is ready."""
        eventually(lambda: " ready" in self.output() or self.process.poll() is not None, within_s)
        assert self.process.poll() is None, self.output()
        return self

    def output(self) -> str:
        """Return the log."""
        return self.log.read_text("utf-8", "replace")

    @property
    def node(self) -> int:
        """Process id of the node."""
        return next((pid for pid in self.tree() if name_of(pid) == "celeriac-node"), 0)

    @property
    def main(self) -> int:
        """Id of the process that has imported the app."""
        return next((pid for pid in self.tree() if name_of(pid) == "celeriac-main"), 0)

    @property
    def children(self) -> list[int]:
        """Ids of the processes that run tasks, apart from the one that was started."""
        return [pid for pid in self.tree()[1:] if name_of(pid) not in ("celeriac-node", "celeriac-super")]

    def tree(self) -> list[int]:
        """Return the ids of its processes, except those that tasks have started."""
        pids = [self.process.pid]
        for pid in pids:
            is_parent = pid == self.process.pid or name_of(pid) == "celeriac-super"
            pids += [child for child in children_of(pid) if is_parent or name_of(child) == "celeriac-super"]
        return pids

    def stop(self, signum: int = signal.SIGTERM, within_s: float = 15.0) -> int:
        """Send a signal, wait for the worker to exit, and return its exit code."""
        self.process.send_signal(signum)
        return self.process.wait(within_s * SCALE)

    def kill_all(self) -> None:
        """Kill all its processes, unless it has exited."""
        if self.process.poll() is not None:
            return
        for pid in self.tree():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait(10)


def stop_well(workers: Sequence[Worker]) -> None:
    """Stop the workers and check their exit codes. A clean exit needs a node, so wait until killed ones are replaced."""
    eventually(lambda: all(is_alive(worker.node) for worker in workers))
    codes = [worker.stop() for worker in workers]
    assert not any(codes), f"workers ended with {codes}: " + "\n".join(worker.output()[-3000:] for worker in workers)


class Stage:
    """A directory with a database, the tasks of `pool_jobs`, and workers on both."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        shutil.copy(APPS / "pool_jobs.py", folder / "pool_jobs.py")
        self.app = Celeriac("client", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False)
        self.workers: list[Worker] = []

    def start(self, *options: str) -> Worker:
        """A worker that is ready."""
        worker = Worker(self.folder, *options, app="pool_jobs")
        self.workers.append(worker)
        return worker.ready()

    def send(self, task: str, *args: Any, **options: Any) -> AsyncResult[Any]:
        """Send the task of `pool_jobs` with that name."""
        return self.app.send_task(f"pool_jobs.{task}", args, **options)

    def close(self) -> None:
        """End all workers, close the client."""
        for worker in self.workers:
            worker.kill_all()
        self.app.close()


@contextmanager
def staged(folder: Path) -> Iterator[Stage]:
    """A stage, cleared at the end."""
    stage = Stage(folder)
    try:
        yield stage
    finally:
        stage.close()


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with the tasks in it."""
    shutil.copy(APPS / "jobs.py", tmp_path / "jobs.py")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def start(folder: Path) -> Iterator[Callable[..., Worker]]:
    """A function that starts a worker for `jobs`. The workers are killed after the test."""
    workers: list[Worker] = []

    def start_worker(*options: str, environment: dict[str, str] | None = None, is_awaited: bool = True) -> Worker:
        worker = Worker(folder, *(options or ("-c", "2")), environment=environment)
        workers.append(worker)
        return worker.ready() if is_awaited else worker

    yield start_worker
    for worker in workers:
        worker.kill_all()


@pytest.fixture
def jobs(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The module `jobs`, imported into the test process."""
    monkeypatch.syspath_prepend(str(folder))
    sys.modules.pop("jobs", None)
    import jobs as module

    yield module
    module.app.close()
    sys.modules.pop("jobs", None)


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    """For workers with pools of any kind."""
    with staged(tmp_path) as made:
        yield made


@pytest.fixture(params=["sqlite", "redis", "rabbit"])
def broker_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The address of an empty broker of each kind that processes can share."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/celeriac.db"
    return request.getfixturevalue(f"{request.param}_url")


@contextmanager
def running(
    folder: Path,
    *options: str,
    url: str = "",
    environment: dict[str, str] | None = None,
    program: Sequence[str] | None = None,
    is_awaited: bool = True,
) -> Iterator[tuple[Celeriac, Worker]]:
    """Start a worker for the tasks of `process_jobs`, on SQLite unless `url` is given; yield a client and the worker."""
    shutil.copy(APPS / "process_jobs.py", folder)
    url = url or f"sqlite:///{folder}/celeriac.db"
    backend = "rpc://" if url.startswith("amqp") else url
    addresses = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": backend}
    worker = Worker(
        folder, *options, app="process_jobs", environment={**addresses, **(environment or {})}, program=program
    )
    app = Celeriac("client", broker=url, backend=backend, set_as_current=False)
    try:
        yield app, worker.ready() if is_awaited else worker
    finally:
        worker.kill_all()
        app.close()
