"""The systems under test: how to start a worker of each, and what it needs beside it."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.rabbit_server import RabbitServer
from bench.redis_server import ROOT, BenchError, Server
from bench.stamp import Stamp

PEERS_VENV = ROOT / ".venvs" / "peers"
PEERS = (
    *("celery[redis]", "dramatiq[redis,rabbitmq]", "taskiq", "taskiq-redis", "taskiq-aio-pika", "saq[hiredis]"),
    *("hiredis", "uvloop", "pika", "amqp", "gevent", "huey", "procrastinate", "psycopg[binary]"),
)
CLIENT_S = 900.0
"""No client command takes longer."""

__all__ = [
    "ROOT",
    "BenchError",
    "System",
    "celeriac_on_rabbitmq",
    "celeriac_on_redis",
    "celeriac_on_sqlite",
    "peers",
    "peers_on_rabbitmq",
]


@dataclass
class System:
    """One system, ready to be measured."""

    name: str
    """As the table shows it."""
    package: str
    """What is imported, and what its module of tasks here is named after."""
    python: str
    folder: Path
    worker_arguments: tuple[str, ...]
    """`{kind}` in them stands for the kind of tasks, `ignored` or `stored`."""
    version: str
    store: str = ""
    reset: Callable[[], None] = lambda: None
    server_pid: int | None = None
    """The server of the broker, where there is one."""
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def is_ours(self) -> bool:
        return self.package == "celeriac"

    @property
    def stamp_path(self) -> str:
        return str(self.folder / f"{self.name}.stamp")

    def env(self) -> dict[str, str]:
        path = [str(ROOT)] + ([str(ROOT / "src")] if self.is_ours else [])
        return {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(path),
            "BENCH_STORE": self.store,
            "BENCH_STAMP": self.stamp_path,
            **self.environment,
        }

    def client(self, command: str, n: int) -> dict[str, Any]:
        """Run a client command in its own process."""
        done = subprocess.run(
            [self.python, "-m", "bench.client", self.package, command, str(n)],
            cwd=self.folder,
            env=self.env(),
            capture_output=True,
            text=True,
            timeout=CLIENT_S,
            check=False,
        )
        if done.returncode:
            raise BenchError(f"{self.name} {command}: {done.stderr.strip()[-800:]}")
        answer: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
        return answer

    def delayed(self) -> int:
        """How many delayed messages lie in the store, asked of the command line."""
        done = subprocess.run(
            [self.python, "-m", "celeriac", "-A", "bench.celeriac_tasks", "queues", "--json"],
            cwd=self.folder,
            env=self.env(),
            capture_output=True,
            text=True,
            timeout=CLIENT_S,
            check=True,
        )
        return sum(int(queue["delayed"]) for queue in json.loads(done.stdout))

    @contextlib.contextmanager
    def worker(self, *options: str, kind: str = "stored") -> Iterator[subprocess.Popen[bytes]]:
        """A worker with one child, as long as the block lasts.

        :param options: words behind those every worker has; the last one counts
        """
        log = self.folder / f"{self.name}.log"
        words = [word.format(kind=kind) for word in self.worker_arguments]
        with log.open("wb") as out:
            process = subprocess.Popen(
                [self.python, *words, *options], cwd=self.folder, env=self.env(), stdout=out, stderr=out
            )
        try:
            yield process
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
            try:
                process.wait(timeout=20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(timeout=20)

    def wait_for(self, stamp: Stamp, count: int, process: subprocess.Popen[bytes], within_s: float) -> None:
        """Until so many bodies ran; raises with the end of the worker's log when that does not happen."""
        ends_at = time.monotonic() + within_s
        while stamp.count() < count:
            if process.poll() is not None or time.monotonic() > ends_at:
                log = (self.folder / f"{self.name}.log").read_text(errors="replace")[-1500:]
                state = f"exit code {process.returncode}" if process.poll() is not None else "still running"
                raise BenchError(f"{self.name}: {stamp.count()} of {count} tasks ran, worker {state}:\n{log}")
            time.sleep(0.002)


_OURS = ("-m", "celeriac", "-A", "bench.celeriac_tasks", "worker", "-c", "1", "-l", "warning")


def _our_version() -> str:
    text = (ROOT / "src/celeriac/__init__.py").read_text()
    return next(line.split('"')[1] for line in text.splitlines() if line.startswith("__version__"))


def celeriac_on_sqlite(folder: Path) -> System:
    """Celeriac on a SQLite file in the folder."""
    path = folder / "bench.db"

    def reset() -> None:
        for file in folder.glob("bench.db*"):
            file.unlink()

    return System(
        "celeriac, SQLite", "celeriac", sys.executable, folder, _OURS, _our_version(), f"sqlite:///{path}", reset
    )


def celeriac_on_redis(folder: Path, server: Server) -> System:
    """Celeriac on Redis."""
    return System(
        "celeriac, Redis",
        "celeriac",
        sys.executable,
        folder,
        _OURS,
        _our_version(),
        server.url,
        server.flush,
        server.pid,
    )


def celeriac_on_rabbitmq(folder: Path, server: RabbitServer, queue_type: str) -> System:
    """Celeriac on RabbitMQ, on queues of that type, results by rpc."""
    system = celeriac_on_redis(folder, Server(server.port, server.pid))
    system.name = f"celeriac, RabbitMQ {queue_type}"
    _on_rabbitmq(system, server, "rpc://", queue_type)
    return system


def _on_rabbitmq(system: System, server: RabbitServer, results: str, queue_type: str) -> None:
    system.store, system.reset, system.server_pid = server.url, server.flush, server.pid
    system.environment = {"BENCH_RESULTS": results, "BENCH_QUEUE_TYPE": queue_type}


def peers_on_rabbitmq(folder: Path, server: RabbitServer, results: Server, names: tuple[str, ...]) -> list[System]:
    """The peers of these names on classic queues; where rpc is unknown, results are on that Redis.

    Celery runs its solo pool, the fastest one there.
    """
    found = peers(folder, results, tuple(name for name in names if name in _ON_RABBITMQ))
    for system in found:
        _on_rabbitmq(system, server, "rpc://" if system.name == "celery" else results.url, "classic")
        if system.name == "celery":
            system.worker_arguments = tuple("solo" if word == "prefork" else word for word in system.worker_arguments)
    return found


_ON_RABBITMQ = ("celery", "dramatiq", "taskiq")

_PEER_WORKERS = {
    "celery": (
        *("-m", "celery", "-A", "bench.celery_tasks", "worker", "-P", "prefork", "-c", "1", "-l", "warning"),
        *("--without-gossip", "--without-mingle", "--without-heartbeat"),
    ),
    "dramatiq": ("-m", "dramatiq", "bench.dramatiq_tasks", "--processes", "1"),
    "taskiq": (
        *("-m", "taskiq", "worker", "bench.taskiq_tasks:{kind}_broker", "--workers", "1", "--log-level", "WARNING"),
        *("--max-async-tasks", "100"),
    ),
    "saq": ("-m", "saq", "bench.saq_tasks.settings"),
}
"""Each tuned as its documents advise, with one process that runs tasks."""


def peers(folder: Path, server: Server, names: tuple[str, ...]) -> list[System]:
    """The peers of these names, all on that server. Raises BenchError when they cannot be installed."""
    return [
        System(name, name, peers_python(), folder, _PEER_WORKERS[name], version, server.url, server.flush, server.pid)
        for name, version in peer_versions(names).items()
    ]


def peer_versions(names: Sequence[str]) -> dict[str, str]:
    """Return the installed version of each of these peers."""
    if not names:
        return {}
    code = "import sys; from importlib.metadata import version; print(*map(version, sys.argv[1:]))"
    told = subprocess.run([peers_python(), "-c", code, *names], capture_output=True, text=True, timeout=60, check=True)
    return dict(zip(names, told.stdout.split(), strict=True))


def peers_python() -> str:
    """Return the interpreter of the peers' environment, which is installed on first use."""
    python = PEERS_VENV / "bin" / "python"
    if not (PEERS_VENV / ".installed-5").exists():
        print(f"installing the peers into {PEERS_VENV}", file=sys.stderr)
        steps = (
            [sys.executable, "-m", "venv", str(PEERS_VENV)],
            [str(python), "-m", "pip", "install", "-q", "--disable-pip-version-check", *PEERS],
        )
        for step in steps:
            done = subprocess.run(step, capture_output=True, text=True, timeout=600, check=False)
            if done.returncode:
                raise BenchError(f"the peers cannot be installed: {done.stderr.strip()[-400:]}")
        (PEERS_VENV / ".installed-5").touch()
    return str(python)
