"""Real processes of both packages on the same servers: workers, clients, Flower."""

from __future__ import annotations

import json
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from support import waiting, workers
from support.paths import ROOT, celery_python
from support.processes import start_python, start_with_pipes
from support.servers.rabbit import Vhost
from support.waiting import SCALE

HERE = Path(__file__).parent
PROGRAMS = HERE / "programs"
OURS, THEIRS = "ours", "theirs"
REDIS, RPC, BOTH = "redis", "rabbitmq-rpc", "rabbitmq-redis"
"""The worlds: Redis for all; RabbitMQ, where results are messages, too; RabbitMQ with results on Redis."""
STAND_IN = os.environ.get("INTEROP_STAND_IN") == "1"
"""Celery plays both sides: whether the tests ask for what Celery itself gives."""


def is_celery(side: str) -> bool:
    """Whether a side is played by Celery."""
    return side == THEIRS or STAND_IN


def app_of(side: str) -> str:
    """The module with the app of a side."""
    return "their_app" if is_celery(side) else "our_app"


def package_of(side: str) -> str:
    """The package that a side runs."""
    return "celery" if is_celery(side) else "celeriac"


def eventually(condition: Callable[[], Any], within_s: float = 20.0, what: str = "") -> Any:
    """As that of all tests; two packages take their time."""
    return waiting.eventually(condition, within_s, what)


def lines(path: Path) -> list[str]:
    """The lines that tasks have noted."""
    return path.read_text().splitlines() if path.exists() else []


class Place:
    """Where programs run: addresses of broker and results, a folder for notes, settings for both apps."""

    vhost: Vhost | None = None
    """Where the broker is RabbitMQ."""

    def __init__(self, folder: Path, broker: str, backend: str, settings: Mapping[str, Any] | None = None) -> None:
        self.folder = folder
        self.broker = broker
        self.backend = backend
        self.settings = dict(settings or {})

    def environment(self, side: str, default_queue: str) -> dict[str, str]:
        """What the programs read."""
        return {
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(PROGRAMS), str(ROOT / "src")]) if not is_celery(side) else str(PROGRAMS),
            "PYTHONUNBUFFERED": "1",
            "INTEROP_SIDE": side,
            "INTEROP_QUEUE": default_queue,
            "INTEROP_FOLDER": str(self.folder),
            "INTEROP_BROKER": self.broker,
            "INTEROP_BACKEND": self.backend,
            "INTEROP_SETTINGS": json.dumps(self.settings),
            # Celery refuses pickle to root without it.
            "C_FORCE_ROOT": "1",
            # Flower answers to its API only who has logged in, or all.
            "FLOWER_UNAUTHENTICATED_API": "1",
        }

    def python(self, side: str) -> str:
        """The interpreter that has this side's package."""
        if not is_celery(side):
            return sys.executable
        found = celery_python()
        assert found is not None
        return str(found)


class Process:
    """A program in a group of its own, with its output in a file."""

    def __init__(self, place: Place, side: str, words: Iterable[str], default_queue: str = "celery") -> None:
        self.place = place
        self.side = side
        self.log = place.folder / f"{side}-{time.monotonic_ns()}.log"
        environment = place.environment(side, default_queue)
        self.process = start_python(
            [*words], cwd=place.folder, log=self.log, env=environment, python=place.python(side)
        )

    def output(self) -> str:
        """All it has printed."""
        return self.log.read_text(errors="replace")

    def kill(self) -> None:
        """Kill it, and wait for its end."""
        self.process.kill()
        self.process.wait(10)


class Worker(workers.Worker):
    """A worker of either side; it listens to one queue, named as its side unless told otherwise."""

    def __init__(self, place: Place, side: str, *options: str, name: str = "", queues: str = "") -> None:
        self.name = f"{name or side}@interop"
        self.side = side
        queues = queues or side
        super().__init__(
            place.folder,
            *("-n", self.name, "-Q", queues),
            *(options or ("-c", "2", "-E")),
            environment=place.environment(side, queues.split(",")[0]),
            program=("-m", package_of(side), "-A", app_of(side)),
            python=place.python(side),
            log_name=f"{side}-{time.monotonic_ns()}",
        )

    def ready(self, within_s: float = 40) -> workers.Worker:
        """Wait longer by default, since several workers and clients start together."""
        return super().ready(within_s)

    def stop(self, signum: int = signal.SIGTERM, within_s: float = 30.0) -> int:
        """Wait longer by default, for Celery's shutdown."""
        return super().stop(signum, within_s)


class PlayError(AssertionError):
    """A client could not do what it was told; the text has its traceback."""


class Client:
    """A client of either side in a process of its own, whose tasks go to one queue unless told otherwise."""

    def __init__(self, place: Place, side: str, default_queue: str, **environment: str) -> None:
        self.side, self.default_queue = side, default_queue
        self._errors = place.folder / f"client-{side}-{default_queue}-{time.monotonic_ns()}.log"
        self._process = start_with_pipes(
            [str(PROGRAMS / "client.py"), app_of(side)],
            cwd=place.folder,
            log=self._errors,
            env={**place.environment(side, default_queue), **environment},
            python=place.python(side),
        )
        self._answers: queue.Queue[bytes] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._answers.put(line)
        self._answers.put(b"")

    def __repr__(self) -> str:
        return f"<client: {self.side}, to {self.default_queue}>"

    def play(self, play: str, **arguments: Any) -> Any:
        """What a function of `scenarios` gives when this client calls it."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"play": play, "with": arguments}).encode() + b"\n")
        self._process.stdin.flush()
        try:
            line = self._answers.get(timeout=50 * SCALE)
        except queue.Empty:
            self._process.kill()
            pytest.fail(f"{self!r} did not answer to {play}")
        assert line, f"{self!r} ended: {self._errors.read_text(errors='replace')}"
        answer = json.loads(line)
        if "raised" in answer:
            raise PlayError(answer["raised"] + "\n" + answer["traceback"])
        return answer["gave"]

    def call(self, task: str, *args: Any, **options: Any) -> Any:
        """The result of a task."""
        kwargs = options.pop("kwargs", None)
        return self.play("call", task=task, args=args, kwargs=kwargs, options=options)

    def send(self, task: str, *args: Any, **options: Any) -> str:
        """The id of a task that was sent."""
        kwargs = options.pop("kwargs", None)
        return self.play("send", task=task, args=args, kwargs=kwargs, options=options)

    def close(self) -> None:
        """End it."""
        self._process.kill()
        self._process.wait(10)
        self._reader.join(10)
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()


class MixedFleet:
    """A place, and all that was started on it."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.workers: list[Worker] = []
        self._clients: dict[tuple[str, str], Client] = {}

    @property
    def folder(self) -> Path:
        """Where tasks leave their notes."""
        return self.place.folder

    def notes(self, name: str) -> list[str]:
        """The lines of one file of notes."""
        return lines(self.folder / name)

    def start(self, side: str, *options: str, name: str = "", queues: str = "") -> Worker:
        """A worker, ready or not; `ready()` waits for it."""
        worker = Worker(self.place, side, *options, name=name, queues=queues)
        self.workers.append(worker)
        return worker

    def client(self, side: str, default_queue: str) -> Client:
        """The client of a side that sends to a queue; there is one of each kind."""
        known = self._clients.get((side, default_queue))
        if known is None:
            known = self._clients[side, default_queue] = Client(self.place, side, default_queue)
        return known

    def await_subscribers(self, client: Client) -> None:
        """Wait until all workers hear what is said to all: Celery's says that it is ready a moment before."""
        names = {worker.name for worker in self.workers}

        def answer() -> bool:
            answers = client.play("inspect", command="ping", destination=sorted(names), timeout=2.0 * SCALE)
            return set(answers or ()) == names

        eventually(answer, what=f"{sorted(names)} answer")

    def open(self, gate: str) -> None:
        """Let tasks go on that wait for this file."""
        (self.folder / gate).touch()

    def end_amid(self, worker: Worker, gate: str) -> None:
        """Ask a worker to end while it is in a task that waits at this gate: what lies behind that is left to others."""
        eventually(lambda: self.notes(f"{gate}.begun"), what="a task has begun")
        worker.process.send_signal(signal.SIGTERM)
        eventually(lambda: "arm shutdown" in worker.output(), what="the worker is about to end")
        self.open(gate)
        assert worker.process.wait(30 * SCALE) == 0, worker.output()[-3000:]

    def close(self) -> None:
        """End everything."""
        for client in self._clients.values():
            client.close()
        for worker in self.workers:
            worker.kill_all()
