"""The fixtures of the scenarios: real workers, and an inspector that reads their store directly."""

from __future__ import annotations

import json
import os
import random
import signal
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

from support.reruns import never_rerun
from support.scenarios.inspectors import FINAL, Entry, RedisInspector, SqliteInspector, StoreInspector
from support.scenarios.rabbit import RabbitInspector
from support.servers.rabbit import RabbitServer
from support.servers.redis import RedisServer
from support.servers.vhosts import vhosts_of
from support.waiting import SCALE, limit_s
from support.workers import Site, Worker, children_of, lines, name_of

_POLL_S = 0.05


class Run(NamedTuple):
    """One run of a task, as the task itself recorded it."""

    id: str
    at: float
    pid: int
    ended_at: float | None = None


class Stage(Site):
    """A site for `jobs` that also inspects the store and kills processes.

    Args:
        jobs: The imported module of tasks.
        folder: The working directory.
        inspector: Reads the store.
    """

    def __init__(self, jobs: ModuleType, folder: Path, inspector: StoreInspector) -> None:
        super().__init__(folder, client=jobs.app)
        self.jobs: Any = jobs
        self.inspector = inspector
        if isinstance(inspector, RabbitInspector):
            inspector.app = jobs.app
        self.kills: list[float] = []
        """The Unix time of every kill."""

    def close(self) -> None:
        """Close the inspector too."""
        super().close()
        self.inspector.close()

    def start(self, *options: str, ready_in_s: float = 20, **keywords: Any) -> Worker:
        """Start a worker as `begin` does, and wait until it is ready."""
        return self.begin(*options, **keywords).ready(ready_in_s)

    def begin(self, *options: str, settings: Sequence[str] = (), **keywords: Any) -> Worker:
        """Start a worker without waiting for it. Each of `settings` has the form ``name=value``."""
        overrides = ("--", *settings) if settings else ()
        return self.start_worker(*options, *overrides, is_awaited=False, **keywords)

    # The store.

    @property
    def database(self) -> Path:
        """The SQLite file."""
        assert isinstance(self.inspector, SqliteInspector)
        return self.inspector.database

    @database.setter
    def database(self, path: Path) -> None:
        assert isinstance(self.inspector, SqliteInspector)
        self.inspector.database = path

    def open_audit_log(self) -> None:
        """Start logging every result that is written. The store must exist."""
        self.inspector.open_audit_log()

    def audit_log(self) -> list[Entry]:
        """Return the logged writes, oldest first."""
        return self.inspector.entries()

    def finals(self) -> dict[str, list[Entry]]:
        """Return the logged writes of final states, by task id."""
        found: dict[str, list[Entry]] = defaultdict(list)
        for entry in self.audit_log():
            if entry.state in FINAL:
                found[entry.id].append(entry)
        return found

    def count(self, place: str) -> int:
        """Return the number of messages that are `ready`, `due`, `claimed` or `dead`."""
        return int(getattr(self.inspector.counts(), place))

    def states(self) -> Counter[str]:
        """Return the number of results in each state."""
        return self.inspector.states()

    def waiting(self) -> int:
        """Return the number of unfinished messages, not counting dead letters."""
        return self.inspector.counts().waiting

    def runs(self, name: str = "runs") -> dict[str, list[Run]]:
        """Return the runs of the task `trace` by task id, oldest first."""
        found: dict[str, list[Run]] = defaultdict(list)
        for line in lines(self.folder / name):
            word, task_id, at, pid = line.split()
            if word == "begin":
                found[task_id].append(Run(task_id, float(at), int(pid)))
                continue
            index = next(index for index, run in enumerate(found[task_id]) if run.pid == int(pid) and not run.ended_at)
            found[task_id][index] = found[task_id][index]._replace(ended_at=float(at))
        return found

    @never_rerun()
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
            time.sleep(_POLL_S)
        raise AssertionError(
            f"after {within_s * SCALE:.1f} s {len(missing)} of {len(wanted)} tasks are not final, "
            f"{self.inspector.counts()}: {sorted(missing)[:5]}\n{self.logs()}"
        )

    def assert_sound(self) -> None:
        """Check that the store is consistent."""
        self.inspector.assert_sound()

    @never_rerun()
    def assert_never_two_at_a_time(self) -> None:
        """Check that no two runs of one task overlapped."""
        for task_runs in self.runs().values():
            for run, following in pairwise(task_runs):
                assert run.ended_at is None or run.ended_at <= following.at, (run, following)

    # The command line.

    def command(self, *words: str) -> str:
        """Run ``celeriac -A jobs ...``, check that it succeeds, and return its output."""
        done = self.cli(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def command_json(self, *words: str) -> Any:
        """Run a command with ``--json``, and return the decoded output."""
        return json.loads(self.command(*words, "--json"))

    # Killing processes.

    def kill(self, pid: int) -> bool:
        """Send SIGKILL, and return whether the process existed."""
        with suppress(ProcessLookupError):
            self.kills.append(time.time())
            os.kill(pid, signal.SIGKILL)
            return True
        return False

    def kill_one(self, chance: random.Random, kinds: Sequence[str]) -> str:
        """Kill a random process of a random worker. Return its kind, or an empty string if there was none."""
        worker = chance.choice([worker for worker in self.workers if worker.process.poll() is None])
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
"""Runs a test on SQLite and on Redis. The default is SQLite only."""
on_redis = pytest.mark.parametrize("inspector", ["redis"], indirect=True)
on_rabbitmq = pytest.mark.parametrize("inspector", ["rabbitmq", "rabbitmq with rpc"], indirect=True)
"""Runs a test with results on Redis, and with ``rpc://``."""
on_rabbitmq_with_redis = pytest.mark.parametrize("inspector", ["rabbitmq"], indirect=True)
on_rabbitmq_with_rpc = pytest.mark.parametrize("inspector", ["rabbitmq with rpc"], indirect=True)
"""A scenario uses one of these two in CI, and both in `make proof` where possible."""


@pytest.fixture
def inspector(
    request: pytest.FixtureRequest, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[StoreInspector]:
    """The inspector of an empty store.

    Redis is a new server whose data survives a kill. RabbitMQ is a virtual host on a server that the scenarios of one
    test process share. A test may restart, freeze and configure either.
    """
    store = getattr(request, "param", "sqlite")
    if store == "sqlite":
        yield SqliteInspector(folder / "celeriac.db")
        return
    with ExitStack() as stack:
        store_inspector: StoreInspector
        if store == "redis":
            store_inspector = stack.enter_context(_on_redis(folder))
            urls = store_inspector.urls()
        else:
            server: RabbitServer = request.getfixturevalue("rabbit_of_stages")
            results = None if store == "rabbitmq with rpc" else stack.enter_context(_on_redis(folder))
            # An earlier test may have stopped it.
            server.start()
            store_inspector = RabbitInspector(
                server, stack.enter_context(vhosts_of(server).lent(has_delays=True)), results
            )
            stack.callback(server.start)
            urls = store_inspector.urls()
        for name, url in zip(("CELERIAC_BROKER_URL", "CELERIAC_RESULT_BACKEND"), urls, strict=True):
            monkeypatch.setenv(name, url)
        yield store_inspector


@contextmanager
def _on_redis(folder: Path) -> Iterator[RedisInspector]:
    # The append-only file is never rewritten, so it shows which command removed a missing key.
    server = RedisServer(folder / "redis", {"appendonly": "yes", "auto-aof-rewrite-percentage": "0"})
    server.start()
    try:
        yield RedisInspector(server.url(), server)
    finally:
        server.kill()


@pytest.fixture(name="stage")
def empty_stage(inspector: StoreInspector, jobs: ModuleType, folder: Path) -> Iterator[Stage]:
    """A stage without workers. Those that the test starts are killed after it."""
    stage = Stage(jobs, folder, inspector)
    yield stage
    stage.close()


class Background(threading.Thread):
    """A thread that calls `act` repeatedly, after a pause of `each_s()` seconds each time."""

    def __init__(self, act: Callable[[], object], each_s: Callable[[], float]) -> None:
        super().__init__(daemon=True)
        self._act = act
        self._each_s = each_s
        self._stopping = threading.Event()
        self._error: BaseException | None = None
        self.start()

    def run(self) -> None:
        """Repeat until `stop` is called or `act` raises."""
        try:
            while not self._stopping.wait(self._each_s()):
                self._act()
        except BaseException as exc:
            self._error = exc

    def stop(self) -> None:
        """Stop the thread, and raise the exception of `act` if there was one."""
        self._stopping.set()
        self.join(60 * SCALE)
        assert not self.is_alive(), "the background thread did not end"
        if self._error is not None:
            raise self._error
