"""One running system (its server, workers and client), and the measurement of each workload on it."""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import sqlite3
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from string import Template
from typing import NamedTuple

from bench import ROOT
from bench.ordinary.work import Counter
from bench.processes import cpu_s, kill_tree, signal_all, tree, tree_cpu_s
from bench.rabbit_server import RabbitServer
from bench.redis_server import BenchError, redis_server

_QUIET = "-c 2 --without-gossip --without-mingle"
_WITH_DURABLE_TASKS = ("costs", "durable", "features")
"""The apps whose workers refuse a Redis without an append-only file."""
WORKERS = {
    "celery": (
        f"-m celery -A bench.ordinary.on_celery worker {_QUIET} -n plain@bench -Q celery -l warning",
        f"-m celery -A bench.ordinary.on_celery worker {_QUIET} -n orders@bench -Q orders -l info -E",
    ),
    "taskiq": ("-m taskiq worker bench.ordinary.on_taskiq:broker --workers 2 --log-level WARNING",),
    "dramatiq": ("-m dramatiq bench.ordinary.on_dramatiq --processes 2",),
    "huey": ("-m huey.bin.huey_consumer bench.ordinary.on_huey.huey -w 2 -k process -q",),
    "procrastinate": ("-m bench.ordinary.on_procrastinate",) * 2,
    "durable": (f"-m celeriac -A bench.ordinary.on_durable worker {_QUIET} -l warning",),
    "dbos": ("-m bench.ordinary.on_dbos",),
}
"""The worker commands for each module `on_NAME`."""
PEERS = {
    "redis": ("celery", "taskiq", "dramatiq", "huey"),
    "sqlite": (),
    "postgres": ("procrastinate",),
    "rabbitmq": ("celery",),
}
"""The libraries that run beside Celeriac on each store."""
_WAIT_S = 45.0
_WARM_UP = 20
_COMMIT_S = 0.02
"""Time for the outcomes of the last tasks to be stored, before the CPU time is read."""
_OPEN_TRANSACTIONS = """SELECT pid FROM pg_stat_activity
    WHERE xact_start IS NOT NULL AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""


class Cost(NamedTuple):
    """The cost of one unit of a workload in microseconds. CPU time is that of the client, the workers and the server."""

    wall: float
    cpu: float


class Usage(NamedTuple):
    """The CPU seconds of a system's parts so far. `processes` has those of each process of the workers, by its id."""

    client: float
    workers: float
    servers: float
    processes: Mapping[int, float]


def _writer_lock(database: Path) -> Path:
    """Return the file that the writers of our SQLite store lock. A baseline commit may use the second name."""
    candidates = [Path(f"{database}-lock"), Path(f"{database}-gate")]
    return next(path for path in candidates if path.exists())


class System:
    """A system whose processes run until `stack` is closed.

    Args:
        library: The NAME of a module `on_NAME`.
        source: For Celeriac, the tree to run.
        store: "redis", "sqlite", "postgres", "pgbouncer", "mariadb", or a RabbitMQ server. With RabbitMQ, results are
            in Redis.
        workers: The worker commands, if they are not those in `WORKERS`. A command has the arguments of `python`, or
            begins with a program of its environment. It may name variables, such as ``$BENCH_STORE``.
        variables: Further environment variables.
        package: The package of `bench` that has the module.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        library: str,
        python: str,
        source: Path | None,
        store: str | RabbitServer,
        workers: Sequence[str] = (),
        variables: Mapping[str, str] | None = None,
        package: str = "ordinary",
    ) -> None:
        folder.mkdir()
        self.source, self.folder, self._stack, self._python = source, folder, stack, python
        self.counter = Counter(str(folder / "counter"))
        self._database = folder / "bench.db" if store == "sqlite" else None
        path = [ROOT] if source is None else [source / "src", source / "shim/src", ROOT]
        self._env = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, path)), "BENCH_COUNTER": "counter"}
        self._env.update(variables or {})
        self._env.pop("PYTHONDONTWRITEBYTECODE", None)
        self.servers: list[int] = []
        self._postgres_url: str | None = None
        if self._database:
            self._env["BENCH_STORE"] = f"sqlite:///{self._database}"
        elif store in ("postgres", "pgbouncer"):
            from support.servers.sql import PgBouncer, PostgresServer  # only this store needs the tools of the tests

            postgres = stack.enter_context(PostgresServer(durable=True))
            front = stack.enter_context(PgBouncer(postgres)) if store == "pgbouncer" else postgres
            self._env["BENCH_STORE"] = front.new_database()
            self.servers.append(postgres.pid)
            self._postgres_url = postgres.root
        elif store == "mariadb":
            from support.servers.sql import MariaDbServer

            mariadb = stack.enter_context(MariaDbServer())
            self._env["BENCH_STORE"] = mariadb.new_database()
            self.servers.append(mariadb.pid)
        else:
            redis = stack.enter_context(redis_server(folder, persists=library in _WITH_DURABLE_TASKS))
            self._env["BENCH_STORE"] = self._env["BENCH_RESULTS"] = redis.url
            self.servers.append(redis.pid)
        if isinstance(store, RabbitServer):
            store.use_host(folder.name)
            self._env["BENCH_STORE"] = store.url
            self.servers.append(store.pid)
        self.url = self._env["BENCH_STORE"]
        self.client = self._start(f"-m bench.ordinary.client bench.{package}.on_{library}", subprocess.PIPE)
        self.calls: Sequence[str] = self._answer()
        self.worker_commands = workers or WORKERS[library]
        self._workers = [self._start(words) for words in self.worker_commands]
        self._pids: list[int] = []

    def _start(self, words: str, pipe: int | None = None) -> subprocess.Popen[bytes]:
        env = {**self._env, "BENCH_TRACK_STARTED": "1"} if words.endswith("-E") else self._env
        first, *rest = Template(words).safe_substitute(env).split()
        program = [self._python, first] if first.startswith("-") else [str(Path(self._python).with_name(first))]

        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [*program, *rest], cwd=self.folder, env=env, stdin=pipe, stdout=pipe or log, stderr=log
            )
        self._stack.callback(kill_tree, process)
        return process

    def run(self, words: str) -> None:
        """Run a command to its end."""
        if self._start(words).wait(_WAIT_S):
            raise self._failure(f"{words} failed")

    def _failure(self, what: str) -> BenchError:
        return BenchError(f"{self.folder.name}: {what}\n{(self.folder / 'log').read_text(errors='replace')[-2000:]}")

    def _answer(self) -> list:  # type: ignore[type-arg]
        assert self.client.stdout is not None
        if not (line := self.client.stdout.readline()):
            raise self._failure("the client ended")
        return list(json.loads(line))

    def call(self, name: str, times: int, *arguments: int) -> list[float]:
        """Make one of `calls` several times in the client, and return the seconds of each."""
        self.begin_call(name, times, *arguments)
        return self.end_call()

    def begin_call(self, name: str, times: int, *arguments: float) -> None:
        """Do the first half of `call`, so that several clients can work at once."""
        assert self.client.stdin is not None
        self.client.stdin.write(json.dumps([name, times, arguments]).encode() + b"\n")
        self.client.stdin.flush()

    def end_call(self) -> list[float]:
        """Do the second half of `call`."""
        return self._answer()

    def wait_for(self, count: int) -> None:
        """Wait until `counter` has reached `count`."""
        deadline, seen = 0.0, -1
        while (total := self.counter.total()) < count:
            if total > seen:  # a slow system is not a failed one
                deadline, seen = time.monotonic() + _WAIT_S, total
            elif time.monotonic() > deadline:
                raise self._failure(f"{self.counter.total()} of {count} tasks ran")
            time.sleep(0.002)

    def cpu_s(self) -> float:
        """Return the CPU time of the client, the workers and the servers so far."""
        return cpu_s(self.client.pid) + self.workers_cpu_s() + sum(map(tree_cpu_s, self.servers))

    def usage(self) -> Usage:
        """Return the CPU seconds of each part so far. Those of the workers include children that have ended."""
        return Usage(
            client=cpu_s(self.client.pid),
            workers=sum(tree_cpu_s(worker.pid) for worker in self._workers),
            servers=sum(map(tree_cpu_s, self.servers)),
            processes={pid: cpu_s(pid) for pid in self._pids},
        )

    def wait_until_idle(self) -> None:
        """Wait until the last acknowledgements are written: for two spells of 30 ms that are nearly idle."""
        pids = self._pids + [pid for server in self.servers for pid in tree(server)]
        idle_spells = 0
        for _ in range(50):
            before_s = sum(map(cpu_s, pids))
            time.sleep(0.03)
            was_idle = sum(map(cpu_s, pids)) - before_s < 0.002
            idle_spells = idle_spells + 1 if was_idle else 0
            if idle_spells == 2:
                return

    def workers_cpu_s(self) -> float:
        """Return the CPU time so far of the processes that `note_processes` has found."""
        return sum(map(cpu_s, self._pids))

    def note_processes(self) -> None:
        """Find the processes of the workers, for measuring and pausing them."""
        self._pids = self.worker_pids()

    def worker_pids(self) -> list[int]:
        """Return the processes of all workers."""
        return [pid for worker in self._workers for pid in tree(worker.pid)]

    def replace_workers(self, workers: Sequence[str]) -> None:
        """Shut the workers down, and start these commands instead. Call `note_processes` once they are ready."""
        for worker in self._workers:
            worker.terminate()
            worker.wait(_WAIT_S)
        self._workers = [self._start(words) for words in workers]

    def kill_workers(self) -> None:
        """Kill all processes of the workers."""
        for worker in self._workers:
            kill_tree(worker)

    def warm_up(self, names: Sequence[str] = ("order", "empty")) -> None:
        """Wait until the workers run these workloads, each of which counts once."""
        for name in names:
            self.call(name, _WARM_UP)
        self.wait_for(_WARM_UP * len(names))
        self.call("trip", 5)
        self.note_processes()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the workers' processes for the block, so that a backlog builds up without a new worker start."""
        try:
            self._stop_workers()
            for _ in range(50):
                if not self._has_open_transaction():
                    break
                signal_all(self._pids, signal.SIGCONT)
                time.sleep(_COMMIT_S)
                self._stop_workers()
            yield
        finally:
            signal_all(self._pids, signal.SIGCONT)

    def _stop_workers(self) -> None:
        """Stop the processes at a moment at which none of them holds a lock for writing to SQLite."""
        with ExitStack() as stack:
            if self._database and self.source:
                lock = stack.enter_context(_writer_lock(self._database).open("rb"))
                fcntl.flock(lock, fcntl.LOCK_EX)
            if self._database:
                stack.enter_context(closing(sqlite3.connect(self._database, timeout=30))).execute("BEGIN IMMEDIATE")
            signal_all(self._pids, signal.SIGSTOP)
            time.sleep(_COMMIT_S)

    def _has_open_transaction(self) -> bool:
        """Return whether a stopped worker may hold locks of PostgreSQL, which would block the client."""
        if self._postgres_url is None:
            return False
        from support.servers.sql import sql

        return bool(sql(self._postgres_url, _OPEN_TRANSACTIONS))

    def measure(self, name: str, count: int) -> dict[str, Cost]:
        """Run a workload of `count` units, and return the cost per unit of each of its rows."""
        self.note_processes()
        scale, before = 1e6 / count, self.cpu_s()
        if name in {"chord", "trip"}:
            wall = (
                self.call(name, 1, count)[0] / count if name == "chord" else statistics.median(self.call(name, count))
            )
            return {name: Cost(wall * 1e6, (self.cpu_s() - before) * scale)}
        goal = self.counter.total() + count * (3 if name == "chain" else 1)
        with self.paused():
            before = self.cpu_s()
            send_s = sum(self.call(name, count))
            sent, began = self.cpu_s(), time.perf_counter()
        self.wait_for(goal)
        run_s = time.perf_counter() - began
        time.sleep(_COMMIT_S)
        return {
            f"{name} send": Cost(send_s * scale, (sent - before) * scale),
            f"{name} run": Cost(run_s * scale, (self.cpu_s() - sent) * scale),
        }


def extract(commit: str, folder: Path) -> Path:
    """Write the sources of a commit to a folder, and return that. Raises BenchError."""
    command = ["git", "archive", commit, "src", "shim/src", "examples"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise BenchError(f"the baseline {commit!r} must be a commit of this clone: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def demo_ratio(source: Path) -> float:
    """Run the demo of a tree with two processes, and return its time as a multiple of the plain loop's."""
    env = {**os.environ, "PYTHONPATH": str(source / "src"), "COLUMNS": "200"}
    command = [sys.executable, str(source / "examples/demo.py"), "-c", "2"]
    text = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600, check=True).stdout
    workers_s, plain_s = re.findall(r"(?:files in|took) ([\d.]+) s", text)
    return float(workers_s) / float(plain_s)
