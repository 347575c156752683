"""Real workers, each started from the command line in a temporary folder."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from celeriac import AsyncResult, Celeriac
from celeriac._core.system.files import TRY_EXCLUSIVE, lock_file
from celeriac._core.system.processes import FORK_IS_SAFE, is_running
from support.paths import APPS, HAS_PROC
from support.processes import Process, run_python, start_python
from support.untidy.plugin import is_untidy
from support.untidy.sites import untidy_stores
from support.untidy.world import IDLE_QUEUES
from support.waiting import SCALE, eventually

_SPAWNED_TITLE = re.compile(rb"celeriac\.cli\.spawned[^\0]*\0([^\0]+)")


def lines(path: Path) -> list[str]:
    """Return the complete lines of a file, or none if it does not exist yet."""
    text = path.read_text() if path.exists() else ""
    return text[: text.rfind("\n") + 1].splitlines()


def require_proc() -> None:
    """Skip the test on a system without /proc."""
    if not HAS_PROC:
        pytest.skip("needs /proc")


def children_of(pid: int) -> list[int]:
    """Return the process ids of the direct children."""
    require_proc()
    with suppress(OSError):
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def name_of(pid: int) -> str:
    """Return the short name of a process, or an empty string if it has ended."""
    require_proc()
    with suppress(OSError):
        # Only Linux lets a process rename itself. A spawned one has its name among its arguments too.
        if title := _SPAWNED_TITLE.search(Path(f"/proc/{pid}/cmdline").read_bytes()):
            return title[1].decode()
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    if not HAS_PROC:
        return pid > 0 and is_running(pid)
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] not in "ZX"
    return False


def _states_of_threads(pid: int) -> set[str]:
    require_proc()
    return {stat.read_text().rsplit(")", 1)[1].split()[0] for stat in Path(f"/proc/{pid}/task").glob("*/stat")}


def stands_still(pid: int) -> bool:
    """Return whether SIGSTOP has taken effect in all threads. A system call can delay it."""
    return _states_of_threads(pid) == {"T"}


def sleeps(pid: int) -> bool:
    """Return whether all threads of a process wait in the kernel."""
    return _states_of_threads(pid) == {"S"}


def _is_locked(path: Path) -> bool:
    lock = os.open(path, os.O_RDWR)
    try:
        lock_file(lock, TRY_EXCLUSIVE)
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False


def stop_between_writes(pid: int, folder: Path) -> None:
    """Send SIGSTOP while the process holds the write lock of no SQLite file in `folder`, which would block all others."""

    def stopped() -> bool:
        os.kill(pid, signal.SIGSTOP)
        eventually(lambda: stands_still(pid))
        if any(map(_is_locked, folder.glob("*.db-lock"))):
            os.kill(pid, signal.SIGCONT)
            return False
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
            new_interpreter=new_interpreter or program[0] == "-c",  # such code prepares for the import of Celeriac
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
        """Id of the process that has imported the app first."""
        if not FORK_IS_SAFE:  # there is no launcher, and no name to go by
            return self.process.pid
        return next((pid for pid in self.tree() if name_of(pid) == "celeriac-main"), 0)

    @property
    def solo(self) -> int:
        """Id of the process that runs the tasks of the solo pool, or 0 while there is none."""
        return self.main if FORK_IS_SAFE else next(iter(self.children), 0)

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
        for pid in self.tree() if HAS_PROC else [self.process.pid]:  # the others end with their parent
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait(10)


def stop_well(workers: Sequence[Worker]) -> None:
    """Stop the workers and check their exit codes. A clean exit needs a node, so wait until killed ones are replaced."""
    eventually(lambda: all(is_alive(worker.node) for worker in workers))
    codes = [worker.stop() for worker in workers]
    assert not any(codes), f"workers ended with {codes}: " + "\n".join(worker.output()[-3000:] for worker in workers)


class Site:
    """A folder with an app, a client for it, and the processes that run there. `close` ends them all.

    Its workers and schedulers start in the untidy world, unless the test has the mark `clean_store`.

    Args:
        folder: The working directory of the processes.
        module: The app: a file to copy into the folder, or the name of a module that is there already.
        broker: The broker's URL. Defaults to the SQLite file in the folder.
        backend: The result backend's URL. Defaults to `broker`, or to ``rpc://`` on RabbitMQ.
        environment: Variables for the processes, in addition to those of the test process.
        client: The app that sends tasks. Defaults to a new one without tasks.
    """

    def __init__(
        self,
        folder: Path,
        module: Path | str = "jobs",
        broker: str = "",
        backend: str = "",
        *,
        environment: Mapping[str, str] | None = None,
        client: Celeriac | None = None,
    ) -> None:
        if isinstance(module, Path):
            shutil.copy(module, folder)
            module = module.stem
        self.folder = folder
        self.module = module
        self.url = broker or f"sqlite:///{folder}/celeriac.db"
        self.environment = dict(environment or {})
        if broker:
            backend = backend or ("rpc://" if broker.startswith("amqp") else broker)
            self.environment["CELERY_BROKER_URL"] = broker
        if backend:
            self.environment["CELERY_RESULT_BACKEND"] = backend
        self.app = client or Celeriac("client", broker=self.url, backend=backend or None, set_as_current=False)
        self.workers: list[Worker] = []
        self.processes: list[Process] = []
        """The processes that are not in `workers`, such as schedulers."""
        self._is_untidy = is_untidy()
        self._world: ExitStack | None = None

    def _fill_stores(self, environment: Mapping[str, str]) -> None:
        """Set up the untidy world once. Only the variables of the first process tell which stores the test uses."""
        if self._is_untidy and self._world is None:
            self._world = ExitStack()
            self._world.enter_context(untidy_stores(self.folder / f"{self.module}.py", self.app, environment))

    @property
    def worker(self) -> Worker:
        """The worker that was started last."""
        return self.workers[-1]

    def start_worker(
        self, *options: str, is_awaited: bool = True, environment: Mapping[str, str] | None = None, **keywords: Any
    ) -> Worker:
        """Start a worker, and by default wait until it is ready. The other arguments are those of `Worker`."""
        keywords.setdefault("app", self.module)
        environment = {**self.environment, **(environment or {})}
        self._fill_stores(os.environ | environment)
        if self._is_untidy:
            if not self.workers:
                shutil.copy(APPS / "untidy_jobs.py", self.folder)
            options = ("--include", "untidy_jobs", *options)
            environment["UNTIDY_QUEUES"] = ",".join(IDLE_QUEUES)
        worker = Worker(self.folder, *options, environment=environment, **keywords)
        self.workers.append(worker)
        return worker.ready() if is_awaited else worker

    def start_command(self, command: str, *options: str, **environment: str) -> Process:
        """Start ``celeriac -A APP COMMAND``. Its output is appended to ``COMMAND.log``."""
        self._fill_stores(os.environ | self.environment | environment)
        process = start_python(
            ["-m", "celeriac", "-A", self.module, command, *options],
            cwd=self.folder,
            log=self.folder / f"{command}.log",
            env=os.environ | self.environment | environment,
        )
        self.processes.append(process)
        return process

    def cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run ``celeriac -A APP`` with these arguments to its end."""
        command = ["-m", "celeriac", "-A", self.module, *arguments]
        return run_python(command, cwd=self.folder, env=os.environ | self.environment)

    def send(self, task: str, *args: Any, **options: Any) -> AsyncResult[Any]:
        """Send the task ``APP.task``."""
        return self.app.send_task(f"{self.module}.{task}", args, **options)

    def lines(self, name: str) -> list[str]:
        """Return the complete lines of a file in the folder."""
        return lines(self.folder / name)

    def release(self, name: str) -> None:
        """Create the file ``NAME.go``, for which a task waits."""
        (self.folder / f"{name}.go").touch()

    def logs(self) -> str:
        """Return the end of each worker's log, for the message of an assertion."""
        return "\n".join(f"--- {worker.log.name}\n{worker.output()[-3000:]}" for worker in self.workers)

    def kill_workers(self) -> None:
        """Kill all processes of all workers."""
        for worker in self.workers:
            worker.kill_all()

    def close(self) -> None:
        """Kill all processes, close the client, and check that the neighbour's state is unchanged."""
        if "COVERAGE_RUN" in os.environ:  # a process writes its coverage data when it exits
            for worker in self.workers:
                with suppress(subprocess.TimeoutExpired):  # a task is still running
                    worker.stop(within_s=5)
        self.kill_workers()
        for process in self.processes:
            process.kill()
            process.wait(10 * SCALE)
        self.app.close()
        self.end_untidy_world()

    def end_untidy_world(self) -> None:
        """Check the neighbour's state, as a test must before it empties the store. The next process gets a new world."""
        world = self._world
        self._world = None
        if world is not None:
            world.close()


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with the tasks in it."""
    shutil.copy(APPS / "jobs.py", tmp_path / "jobs.py")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def start(folder: Path) -> Iterator[Callable[..., Worker]]:
    """A function that starts a worker for `jobs`. The workers are killed after the test."""
    with closing(Site(folder)) as site:
        yield lambda *options, **keywords: site.start_worker(*(options or ("-c", "2")), **keywords)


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
def site(tmp_path: Path) -> Iterator[Site]:
    """A site for `pool_jobs`, which has tasks for every pool."""
    with closing(Site(tmp_path, APPS / "pool_jobs.py")) as site:
        yield site


@pytest.fixture(params=["sqlite", "redis", "rabbit"])
def broker_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The address of an empty broker of each kind that processes can share."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/celeriac.db"
    return request.getfixturevalue(f"{request.param}_url")


@contextmanager
def running(folder: Path, *options: str, url: str = "", **keywords: Any) -> Iterator[tuple[Celeriac, Worker]]:
    """Start a worker for the tasks of `process_jobs`, on SQLite unless `url` is given; yield a client and the worker."""
    with closing(Site(folder, APPS / "process_jobs.py", url or f"sqlite:///{folder}/celeriac.db")) as site:
        yield site.app, site.start_worker(*options, **keywords)
