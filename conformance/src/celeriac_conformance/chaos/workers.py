"""Worker processes of the chaos test: starting, killing at random, restarting and cleaning up."""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import Struct

from celeriac._core.model.advice.extras import pip_command
from celeriac._core.model.errors import MissingDependency
from celeriac._core.system.machine import SYSTEM_NAME
from celeriac._core.system.processes import CAN_FORK, is_running, send_signal
from celeriac._core.system.readings import load_psutil
from celeriac._core.system.signals import Signals
from celeriac_conformance.chaos.tasks import CONFIG_VARIABLE, Workload, owner_id
from celeriac_conformance.chaos.verdict import KillKind, ProcessKill

WORKER_APP = "celeriac_conformance.chaos.app"
COMMAND = (sys.executable, "-m", "celeriac")
KINDS: tuple[KillKind, ...] = ("child", "child", "node", "main")
"""Process kinds to choose a victim from. "child" is listed twice, so that task processes are killed most often."""
_NODE = "celeriac-node"
_END_S = 10.0
_START_S = 60.0
_UNEXPECTED_EXITS_MAX = 5
"""Abort the test after this many worker exits that it did not cause."""
_POLL_S = 0.02
_EMPTY_SCANS = 3
_TAIL_CHARS = 1500
_REPEAT = re.compile(r"\[([\w-]+)\] (?:is starting again|may have run before) \(attempt ")


class ChaosError(Exception):
    """The chaos test cannot be run. The message gives the reason."""


class ChaosWorkerConfig(Struct, frozen=True):
    """Configuration shared by all workers of a chaos test."""

    url: str
    queue: str
    folder: str
    options: tuple[str, ...]
    """Command line arguments that follow ``worker``."""
    command: tuple[str, ...] = COMMAND
    settings: Mapping[str, Any] = {}
    """Additional app settings."""
    workload: Workload = "plain"

    def environment(self) -> dict[str, str]:
        """Return the environment variables for a worker process."""
        location = {"url": self.url, "queue": self.queue, "folder": self.folder}
        config = {**location, "settings": dict(self.settings), "workload": self.workload, "parent": os.getpid()}
        kept = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
        return {**kept, CONFIG_VARIABLE: json.dumps(config), "PYTHONUNBUFFERED": "1"}


class ChaosCluster:
    """The worker processes of a chaos test.

    Use it from one thread only: the kernel kills the workers when the thread that started them ends.

    Args:
        config: The workers' configuration.
        count: The number of workers to start.
    """

    def __init__(self, config: ChaosWorkerConfig, count: int) -> None:
        if not CAN_FORK or SYSTEM_NAME != "Linux":
            raise ChaosError("chaos needs fork, and process names to tell a worker's processes apart: run it on Linux")
        if load_psutil() is None:
            raise MissingDependency("chaos needs psutil", pip_command("psutil"))
        self._config = config
        self._environment = config.environment()
        self._workers: list[subprocess.Popen[bytes]] = []
        self._started = 0
        self._log_numbers: dict[int, int] = {}
        """The number of each main process's log, by process id."""
        self._unexpected_exits = 0
        self.kills: list[ProcessKill] = []
        try:
            for _ in range(count):
                self._workers.append(self._start())
        except BaseException:  # includes Ctrl-C: the caller cannot clean up these workers yet
            self.kill_all()
            raise

    def _start(self) -> subprocess.Popen[bytes]:
        self._started += 1
        config = self._config
        argv = [*config.command, "-A", WORKER_APP, "worker", "-Q", config.queue, "-n", f"chaos{self._started}@%h"]
        with self._log(self._started).open("wb") as log:
            worker = subprocess.Popen(
                [*argv, *config.options],
                cwd=config.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                # Detach from the terminal, so that Ctrl-C reaches only this process, which then stops the workers.
                start_new_session=True,
            )
        self._log_numbers[worker.pid] = self._started
        return worker

    def _log(self, number: int) -> Path:
        return Path(self._config.folder) / f"worker-{number}.log"

    def warned(self) -> Counter[str]:
        """Return how often the logs of all workers name each task id as repeated, or possibly repeated. See `owner_id`."""
        logs = (self._log(number).read_text(errors="replace") for number in range(1, self._started + 1))
        return Counter(owner_id(task_id) for text in logs for task_id in _REPEAT.findall(text))

    def await_ready(self) -> None:
        """Wait until all workers are ready. Raises ChaosError if one fails to start."""
        deadline = time.monotonic() + _START_S
        for number in range(1, self._started + 1):
            while not self._has_been_ready(number):
                if self._workers[number - 1].poll() is not None:
                    raise ChaosError(f"a worker failed to start:\n{self._tail(number)}")
                if time.monotonic() > deadline:
                    raise ChaosError(f"a worker did not start within {_START_S:g} s:\n{self._tail(number)}")
                time.sleep(_POLL_S)

    def _has_been_ready(self, number: int) -> bool:
        return " ready" in self._log(number).read_text(errors="replace")

    def _tail(self, number: int) -> str:
        return self._log(number).read_text(errors="replace")[-_TAIL_CHARS:].strip()

    def restart_dead(self) -> None:
        """Restart dead workers. Raises ChaosError if workers repeatedly exit without being killed."""
        killed = {kill.pid for kill in self.kills}
        for index, worker in enumerate(self._workers):
            code = worker.poll()
            if code is None:
                continue
            if worker.pid not in killed:
                self._unexpected_exits += 1
                if self._unexpected_exits >= _UNEXPECTED_EXITS_MAX:
                    raise ChaosError(f"workers keep exiting unexpectedly (last exit code {code}); see their logs")
            self._workers[index] = self._start()

    def await_up(self) -> int:
        """Wait until every worker has started and has a node process, and return how many do not at the timeout.

        Raises:
            ChaosError: Workers repeatedly exit without being killed.
        """
        deadline = time.monotonic() + _START_S
        while True:
            self.restart_dead()
            down = sum(not self._is_up(worker) for worker in self._workers)
            if not down or time.monotonic() > deadline:
                return down
            time.sleep(_POLL_S)

    def _is_up(self, worker: subprocess.Popen[bytes]) -> bool:
        has_node = worker.poll() is None and bool(_members(worker.pid, "node"))
        return has_node and self._has_been_ready(self._log_numbers[worker.pid])

    @property
    def unexpected_exits(self) -> int:
        """The number of worker exits that the test did not cause."""
        return self._unexpected_exits

    def kill_one(self, rng: random.Random) -> ProcessKill | None:
        """Kill a random process of a random running worker. Return None if there is no such process now.

        Workers that are still starting are spared: they have no tasks to lose, and they exit if their start fails.
        """
        up = [worker.pid for worker in self._workers if self._is_up(worker)]
        if not up:
            return None
        main = rng.choice(up)
        kind = rng.choice(KINDS)
        pids = [main] if kind == "main" else _members(main, kind)
        if not pids:
            return None
        pid = rng.choice(pids)
        if not is_running(pid):
            return None
        # Take the time before the kill, so that recovery times are never underestimated.
        kill = ProcessKill(time.monotonic(), kind, pid, main)
        send_signal(pid, Signals.SIGKILL)
        self.kills.append(kill)
        return kill

    def stop(self) -> int:
        """Stop all workers with SIGTERM, kill any remaining processes, and return how many had to be killed."""
        for worker in self._workers:
            if worker.poll() is None:
                worker.send_signal(Signals.SIGTERM)
        deadline = time.monotonic() + _END_S
        left = 0
        for worker in self._workers:
            try:
                worker.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                left += 1
        deadline = time.monotonic() + 1.0
        # Descendants exit shortly after their parent.
        while (pids := self._all()) and time.monotonic() < deadline and not left:
            time.sleep(_POLL_S)
        left = max(left, len(pids))
        self.kill_all()
        return left

    def kill_all(self) -> None:
        """Kill all worker processes. Idempotent."""
        for worker in self._workers:
            if worker.poll() is None:
                worker.kill()
        for worker in self._workers:
            with suppress(subprocess.TimeoutExpired):
                worker.wait(_END_S)
        deadline = time.monotonic() + _END_S
        empty = 0
        # Require several empty scans: a process that was starting when Ctrl-C came shows its environment late.
        while empty < _EMPTY_SCANS and time.monotonic() < deadline:
            pids = self._all()
            empty = 0 if pids else empty + 1
            for pid in pids:
                send_signal(pid, Signals.SIGKILL)
            time.sleep(_POLL_S)

    def _all(self) -> list[int]:
        """Return the ids of all processes that have this test's configuration in their environment, even orphans."""
        mark = self._environment[CONFIG_VARIABLE]
        return [pid for pid in load_psutil().pids() if pid != os.getpid() and _config_of(pid) == mark]


def _config_of(pid: int) -> str:
    """Return the test configuration in a process's environment, or an empty string."""
    psutil = load_psutil()
    with suppress(psutil.Error, OSError):  # it has ended, or belongs to another user
        return str(psutil.Process(pid).environ().get(CONFIG_VARIABLE, ""))
    return ""


def _members(main: int, kind: KillKind) -> list[int]:
    """Return the ids of a main process's children of the given kind."""
    psutil = load_psutil()
    with suppress(psutil.Error, OSError):  # it has ended
        pids = sorted(child.pid for child in psutil.Process(main).children())
        return [pid for pid in pids if (_name_of(pid) == _NODE) == (kind == "node")]
    return []


def _name_of(pid: int) -> str:
    psutil = load_psutil()
    with suppress(psutil.Error, OSError):  # it has ended
        return str(psutil.Process(pid).name())
    return ""
