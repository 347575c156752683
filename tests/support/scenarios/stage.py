"""Where a scenario plays: a directory with a database, real workers on it, and a book of what was recorded."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest

from support.scenarios.inspectors import FINAL, Entry, RedisInspector, SqliteInspector, StoreInspector
from support.scenarios.rabbit import RabbitInspector
from support.servers.rabbit import RabbitServer
from support.servers.redis import RedisServer
from support.servers.vhosts import vhosts_of
from support.waiting import SCALE, eventually, limit_s
from support.workers import Worker, children_of, lines, name_of

_LOOK_S = 0.05


class Run(NamedTuple):
    """One begun run of a task, as the task noted it itself."""

    id: str
    at: float
    pid: int
    ended_at: float | None = None


class Stage:
    """Starts workers, sends tasks, reads the book.

    :param jobs: the module of tasks
    :param folder: the working directory
    :param inspector: shows the store
    """

    def __init__(self, jobs: ModuleType, folder: Path, inspector: StoreInspector) -> None:
        self.jobs: Any = jobs
        self.folder = folder
        self.inspector = inspector
        if isinstance(inspector, RabbitInspector):
            inspector.app = jobs.app
        self.workers: list[Worker] = []
        self.kills: list[float] = []
        """Wall clock of every kill."""

    def close(self) -> None:
        """End all workers."""
        for worker in self.workers:
            worker.kill_all()
        self.inspector.close()

    def start(
        self,
        *options: str,
        settings: Sequence[str] = (),
        ready_in_s: float = 20,
        environment: dict[str, str] | None = None,
    ) -> Worker:
        """One more worker, that takes work when this returns."""
        worker = self.begin(*options, settings=settings, environment=environment)
        self.await_ready(worker, ready_in_s)
        return worker

    def begin(self, *options: str, settings: Sequence[str] = (), environment: dict[str, str] | None = None) -> Worker:
        """One more worker; does not wait for it."""
        worker = Worker(self.folder, *options, *(("--", *settings) if settings else ()), environment=environment)
        self.workers.append(worker)
        return worker

    def await_ready(self, worker: Worker, within_s: float = 20) -> None:
        """Wait until the worker takes work."""
        eventually(lambda: " ready" in worker.output() or worker.process.poll() is not None, within_s)
        assert worker.process.poll() is None, worker.output()

    def logs(self) -> str:
        """What all workers have said, for people."""
        return "\n".join(f"--- {worker.log.name}\n{worker.output()[-3000:]}" for worker in self.workers)

    # The store, seen from outside.

    @property
    def database(self) -> Path:
        """The file, for what is done to files."""
        assert isinstance(self.inspector, SqliteInspector)
        return self.inspector.database

    @database.setter
    def database(self, path: Path) -> None:
        assert isinstance(self.inspector, SqliteInspector)
        self.inspector.database = path

    def open_audit_log(self) -> None:
        """From now on every record that is written leaves an entry; the store must be there."""
        self.inspector.open_audit_log()

    def audit_log(self) -> list[Entry]:
        """All entries, in order."""
        return self.inspector.entries()

    def finals(self) -> dict[str, list[Entry]]:
        """The final entries of each task."""
        found: dict[str, list[Entry]] = defaultdict(list)
        for entry in self.audit_log():
            if entry.state in FINAL:
                found[entry.id].append(entry)
        return found

    def count(self, place: str) -> int:
        """Messages that are `ready`, `due`, `claimed` or `dead`."""
        return int(getattr(self.inspector.counts(), place))

    def states(self) -> Counter[str]:
        """How many results are in which state."""
        return self.inspector.states()

    def waiting(self) -> int:
        """Messages that are not done with, dead ones apart."""
        return self.inspector.counts().waiting

    def runs(self, name: str = "runs") -> dict[str, list[Run]]:
        """What the tasks `trace` noted: the runs of each, in order."""
        found: dict[str, list[Run]] = defaultdict(list)
        for line in lines(self.folder / name):
            word, task_id, at, pid = line.split()
            if word == "begin":
                found[task_id].append(Run(task_id, float(at), int(pid)))
                continue
            index = next(index for index, run in enumerate(found[task_id]) if run.pid == int(pid) and not run.ended_at)
            found[task_id][index] = found[task_id][index]._replace(ended_at=float(at))
        return found

    def await_final(self, ids: Iterable[str], within_s: float) -> None:
        """Wait until each of `ids` has a final record and no message is left."""
        wanted = set(ids)
        deadline = time.monotonic() + limit_s(within_s * SCALE)
        missing = wanted
        while True:
            if self.waiting() == 0:
                missing = self.inspector.without_final(wanted)
                if not missing:
                    return
            if time.monotonic() > deadline:
                break
            time.sleep(_LOOK_S)
        raise AssertionError(
            f"after {within_s * SCALE:.1f} s {len(missing)} of {len(wanted)} tasks are not final, "
            f"{self.inspector.counts()}: {sorted(missing)[:5]}\n{self.logs()}"
        )

    def assert_sound(self) -> None:
        """The store is whole."""
        self.inspector.assert_sound()

    def assert_never_two_at_a_time(self) -> None:
        """No run of a task began while another one of the same task went on."""
        for of_one in self.runs().values():
            for run, following in pairwise(of_one):
                assert run.ended_at is None or run.ended_at <= following.at, (run, following)

    # The command line.

    def command(self, *words: str) -> str:
        """What ``celeriac -A jobs ...`` prints; it must succeed."""
        done = subprocess.run(
            [sys.executable, "-m", "celeriac", "-A", "jobs", *words],
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=30 * SCALE,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def command_json(self, *words: str) -> Any:
        """The same, as data."""
        return json.loads(self.command(*words, "--json"))

    # Deaths.

    def kill(self, pid: int) -> bool:
        """SIGKILL; False if there is no such process."""
        with suppress(ProcessLookupError):
            self.kills.append(time.time())
            os.kill(pid, signal.SIGKILL)
            return True
        return False

    def kill_one(self, chance: random.Random, kinds: Sequence[str]) -> str:
        """Kill a process of a random kind of a random worker; which kind it was."""
        worker = chance.choice([each for each in self.workers if each.process.poll() is None])
        kind = chance.choice(kinds)
        if kind == "main":
            self.kill(worker.process.pid)
            worker.process.wait(10 * SCALE)
        elif kind == "tree":
            self.kills.append(time.time())
            worker.kill_all()
        else:
            pids = [
                pid for pid in children_of(worker.process.pid) if (name_of(pid) == "celeriac-node") == (kind == "node")
            ]
            if not pids:
                return ""
            self.kill(chance.choice(pids))
        return kind


on_all_stores = pytest.mark.parametrize("inspector", ["sqlite", "redis"], indirect=True)
"""For a test whose stage is on each store in turn; without it, the stage is on a file."""
on_redis = pytest.mark.parametrize("inspector", ["redis"], indirect=True)
on_rabbitmq = pytest.mark.parametrize("inspector", ["rabbitmq", "rabbitmq with rpc"], indirect=True)
"""With results on Redis, and with those that come to who has sent the task."""
on_rabbitmq_with_redis = pytest.mark.parametrize("inspector", ["rabbitmq"], indirect=True)
on_rabbitmq_with_rpc = pytest.mark.parametrize("inspector", ["rabbitmq with rpc"], indirect=True)
"""The small forms run with either; the full ones with both, where both can."""


@pytest.fixture
def inspector(
    request: pytest.FixtureRequest, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[StoreInspector]:
    """The store of the stage. A Redis is a fresh one, which keeps what it accepted when it is killed; a RabbitMQ is a
    virtual host of one that stages of a test process share, and may restart, freeze and configure."""
    store = getattr(request, "param", "sqlite")
    if store == "sqlite":
        yield SqliteInspector(folder / "celeriac.db")
        return
    with ExitStack() as stack:
        shown: StoreInspector
        if store == "redis":
            shown = stack.enter_context(_on_redis(folder))
            urls = shown.urls()
        else:
            server: RabbitServer = request.getfixturevalue("rabbit_of_stages")
            kept = None if store == "rabbitmq with rpc" else stack.enter_context(_on_redis(folder))
            # It may lie as a test has left it.
            server.start()
            shown = RabbitInspector(server, stack.enter_context(vhosts_of(server).lent(has_delays=True)), kept)
            stack.callback(server.start)
            urls = shown.urls()
        for name, url in zip(("CELERIAC_BROKER_URL", "CELERIAC_RESULT_BACKEND"), urls, strict=True):
            monkeypatch.setenv(name, url)
        yield shown


@contextmanager
def _on_redis(folder: Path) -> Iterator[RedisInspector]:
    # Its log keeps all that it was ever told: where something is missing in the end, that says who took it.
    server = RedisServer(folder / "redis", {"appendonly": "yes", "auto-aof-rewrite-percentage": "0"})
    server.start()
    try:
        yield RedisInspector(server.url(), server)
    finally:
        server.kill()


@pytest.fixture(name="stage")
def empty_stage(inspector: StoreInspector, jobs: ModuleType, folder: Path) -> Iterator[Stage]:
    """A stage without workers; all that it started are ended after the test."""
    stage = Stage(jobs, folder, inspector)
    yield stage
    stage.close()
    # Shown when the test has failed.
    print(stage.logs())


class Background(threading.Thread):
    """Does `act` again and again until told to stop; what it raised comes up there."""

    def __init__(self, act: Callable[[], object], each_s: Callable[[], float]) -> None:
        super().__init__(daemon=True)
        self._act = act
        self._each_s = each_s
        self._stopping = threading.Event()
        self._error: BaseException | None = None
        self.start()

    def run(self) -> None:
        """Until stopped."""
        try:
            while not self._stopping.wait(self._each_s()):
                self._act()
        except BaseException as exc:
            self._error = exc

    def stop(self) -> None:
        """End, and raise what was raised."""
        self._stopping.set()
        self.join(60 * SCALE)
        assert not self.is_alive(), "the background thread did not end"
        if self._error is not None:
            raise self._error
