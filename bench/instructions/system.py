"""The processes of one source tree on one broker, and the turns in which they run."""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from bench import ROOT
from bench.instructions.counter import InstructionCounter
from bench.instructions.proxy import HoldingProxy
from bench.processes import kill_tree, signal_all, tree
from bench.rabbit_server import RabbitServer
from bench.redis_server import BenchError, redis_server

Process = subprocess.Popen[bytes]

_STARTUP = Path(__file__).with_name("startup")
_CLIENT = "-m bench.instructions.client"
_WORKER = "-m celeriac -A bench.instructions.tasks worker -c 1 --without-heartbeat"
_WAIT_S = 600.0
_POLL_S = 0.005
_IDLE_POLLS = 3
"""A process is idle if none of its threads runs at this many polls in a row."""
_WARM_UP_TRIPS = 30
_SUPERVISOR_INSTRUCTIONS_MAX = 25_000
"""A process that executes fewer for each round trip has no part in a task."""


class CountedSystem:
    """A counted worker, its clients and its broker, which run until `stack` is closed.

    Args:
        folder: An empty folder.
        source: The tree to run.
        rabbit: The broker. Without it, a Redis server is started and counted too.
    """

    def __init__(
        self,
        stack: ExitStack,
        *,
        folder: Path,
        counter: InstructionCounter,
        source: Path,
        rabbit: RabbitServer | None,
        worker_options: str,
    ) -> None:
        self.counter = counter
        self.log = folder / "log"
        self._stack = stack
        self._folder = folder
        self._source = source
        self._report = folder / "report"
        self._events_lock = folder / "events.lock"
        self._events_lock.touch()
        self._processes: list[Process] = []

        self.proxy: HoldingProxy | None = None
        self.redis_pids: list[int] = []
        if rabbit is None:
            redis = stack.enter_context(redis_server(folder, counter.wrapper))
            redis.call(b"CONFIG SET hz 1\r\n")  # as little periodic work as possible
            self.redis_pids.append(redis.pid)
            self._url = worker_url = redis.url
        else:
            rabbit.flush()
            self.proxy = stack.enter_context(closing(HoldingProxy(rabbit.port)))
            self._url = rabbit.url
            worker_url = replace(rabbit, port=self.proxy.port).url

        self.client = self._start(_CLIENT, self._url, is_counted=False)
        """The client that sends and checks backlogs."""
        worker = self._start(f"{_WORKER} {worker_options}", worker_url, is_counted=True)
        self.call(self.client, "make_trips", _WARM_UP_TRIPS)
        self.worker_pids = tree(worker.pid)
        self._stop_supervisors()

    @cached_property
    def counted_client(self) -> Process:
        """A client that runs under the counter. The worker must not be paused at the first use."""
        client = self._start(_CLIENT, self._url, is_counted=True)
        self.call(client, "make_trips", _WARM_UP_TRIPS)
        return client

    def _start(self, arguments: str, url: str, *, is_counted: bool) -> Process:
        command = [sys.executable, *arguments.split()]
        path = [self._source / "src", ROOT]
        if is_counted:
            command = [*self.counter.wrapper, *command]
            path.append(_STARTUP)
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(str, path)),
            "PYTHONHASHSEED": "0",
            "BENCH_STORE": url,
            "BENCH_REPORT": str(self._report),
            "BENCH_EVENTS_LOCK": str(self._events_lock),
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self._folder,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if arguments == _CLIENT else log,
                stderr=log,
                start_new_session=True,
            )
        self._stack.callback(kill_tree, process)
        self._processes.append(process)
        return process

    def _stop_supervisors(self) -> None:
        """Stop the processes that have no part in a task. They would react to each pause of their children."""
        before = {pid: self.counter.read(pid).instructions for pid in self.worker_pids}
        self.call(self.client, "make_trips", _WARM_UP_TRIPS)
        for pid, instructions in before.items():
            per_trip = (self.counter.read(pid).instructions - instructions) / _WARM_UP_TRIPS
            if per_trip < _SUPERVISOR_INSTRUCTIONS_MAX:
                os.kill(pid, signal.SIGSTOP)
                self.worker_pids.remove(pid)

    def call(self, client: Process, method: str, *arguments: str | int) -> None:
        """Run a method of `Client` in a client's process."""
        self.begin_call(client, method, *arguments)
        self.end_call(client)

    def begin_call(self, client: Process, method: str, *arguments: str | int) -> None:
        assert client.stdin is not None
        client.stdin.write(json.dumps([method, *arguments]).encode() + b"\n")
        client.stdin.flush()

    def end_call(self, client: Process) -> None:
        assert client.stdout is not None
        for _ in self._polls("the client's answer"):
            readable, _, _ = select.select([client.stdout], [], [], 1.0)
            if readable and client.stdout.readline():
                return

    def pause_worker(self) -> None:
        self.wait_until_idle(self.worker_pids)
        signal_all(self.worker_pids, signal.SIGSTOP)

    def resume_worker(self) -> None:
        signal_all(self.worker_pids, signal.SIGCONT)

    def run_backlog(self, count: int) -> None:
        """Let the paused worker run a backlog, one process at a time, and then resume it."""
        with self._holding_events():
            for _ in self._polls("the end of the backlog"):
                if self._report.exists():
                    break
                self._give_turns()
            self._give_turns()  # for the last commit
            if self.proxy is not None:
                self.proxy.release()
            self.resume_worker()
            self.wait_until_idle(self.worker_pids)
        runs = int(self._report.read_text())
        self._report.unlink()
        if runs != count:
            raise self._failure(f"{runs} of {count} tasks ran")

    def _give_turns(self) -> None:
        if self.proxy is not None:
            self.proxy.flush_and_hold()
        for pid in self.worker_pids:
            os.kill(pid, signal.SIGCONT)
            self.wait_until_idle([pid])
            os.kill(pid, signal.SIGSTOP)

    @contextmanager
    def _holding_events(self) -> Iterator[None]:
        """Make the worker collect its events until the block ends; see startup/sitecustomize.py."""
        with self._events_lock.open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def wait_until_idle(self, pids: Sequence[int]) -> None:
        """Wait until these processes and Redis have nothing left to do."""
        idle_polls = 0
        for _ in self._polls("the processes to become idle"):
            is_busy = any(map(_is_running, [*pids, *self.redis_pids]))
            idle_polls = 0 if is_busy else idle_polls + 1
            if idle_polls == _IDLE_POLLS:
                return

    def _polls(self, subject: str) -> Iterator[None]:
        """Yield at short intervals. Raises BenchError if a process ends or the wait takes too long."""
        deadline = time.monotonic() + _WAIT_S
        while time.monotonic() < deadline:
            if any(process.poll() is not None for process in self._processes):
                raise self._failure("the worker or a client has ended")
            yield
            time.sleep(_POLL_S)
        raise self._failure(f"waited {_WAIT_S:g} s for {subject}")

    def _failure(self, reason: str) -> BenchError:
        return BenchError(f"{self._source}: {reason}. The log ends with:\n{self.log.read_text()[-2000:]}")


def _is_running(pid: int) -> bool:
    """Return whether a thread of the process runs, or waits for a processor or the disk."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has ended
            state = (thread / "stat").read_text().rpartition(") ")[2][0]
            if state in "RD":
                return True
    return False
