"""The tasks of the chaos test.

Each run logs its own start and end to a per-process file, so that this data does not depend on the code under test.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct, json
from msgspec.structs import replace

from celeriac import durable
from celeriac._features.bundles.ledger import BundleCounts
from celeriac.app.base import Celeriac
from celeriac.app.task import Task
from celeriac_conformance.chaos.separate_results import results_url

CONFIG_VARIABLE = "CELERIAC_CHAOS"
"""Environment variable with a worker's configuration.

The value is a JSON object with ``url``, ``queue``, ``folder``, ``settings``, ``workload`` and ``parent``, the id of the
process whose exit also ends the worker.
"""
BLOCKING = "chaos.work"
COROUTINE = "chaos.work_async"
ON_END = "chaos.on_end"
TASKS_OF_POOL: dict[str, tuple[str, ...]] = {
    "prefork": (BLOCKING,),
    "threads": (BLOCKING,),
    "asyncio": (COROUTINE,),
    "mixed": (BLOCKING, COROUTINE),
}
"""The task names to send, in rotation, for each pool."""
Workload = Literal["plain", "ordered", "durable", "bundle"]
"""The kind of tasks: independent ones, ones with `ordered_by`, durable ones that charge, sleep and ship, or bundled ones."""
CHARGE = 0
SHIP = 1
REFUND = 2
"""The numbers of a durable task's steps. The refund is its undo, which runs if it is cancelled after its charge."""
_REFUND_SUFFIX = "-refund"
_ON_END_LOG = "on-end"
_KEEP_S = 86400.0
"""Result expiry, longer than any chaos test."""


class ChaosTaskRun(Struct, frozen=True):
    """One started run of a task. Timestamps use the monotonic clock, which all processes share."""

    id: str
    name: str
    """Unique name of the run. The task returns it as its result."""
    main: int
    """Process id of the worker's main process."""
    pid: int
    started_at: float
    ended_at: float | None = None
    step: int = 0
    """The number of the step, if the task is durable."""


class OnEndRun(Struct, frozen=True):
    """One started run of the `on_end` of a bundle, with the counts that it got."""

    id: str
    bundle: str
    started_at: float
    counts: BundleCounts


class RunLog:
    """Writer for the run log of the current process.

    Args:
        folder: The folder that contains the run logs of all processes.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._pid = 0
        self._fd = -1
        self._numbers = itertools.count()

    def begin(self, task_id: str, step: int) -> str:
        """Log the start of a run and return the run's name."""
        pid = os.getpid()
        if pid != self._pid:
            # First use after a fork; the parent is the worker's main process. Two threads may race here and open the
            # file twice, which is harmless.
            path = f"{self._folder}/runs-{os.getppid()}-{pid}"
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            self._pid = pid
        name = f"{pid}-{next(self._numbers)}-{time.monotonic_ns()}"
        # One write per line, so that a kill never leaves a partial line.
        os.write(self._fd, f"{name} {time.monotonic():.6f} {task_id} {step}\n".encode())
        return name

    def end(self, name: str) -> str:
        """Log the end of a run, just before its task returns, and return the run's name."""
        os.write(self._fd, f"{name} {time.monotonic():.6f}\n".encode())
        return name


def read_run_logs(folder: str) -> Iterator[ChaosTaskRun]:
    """Yield all runs logged in `folder`."""
    for path in sorted(Path(folder).glob("runs-*")):
        _, main, pid = path.name.split("-")
        started: dict[str, ChaosTaskRun] = {}
        ended: dict[str, float] = {}
        for line in path.read_text(encoding="ascii").splitlines():
            name, at, *task = line.split()
            if task:
                task_id, step, *_ = task
                started[name] = ChaosTaskRun(
                    id=task_id, name=name, main=int(main), pid=int(pid), started_at=float(at), step=int(step)
                )
            else:
                ended[name] = float(at)
        yield from (replace(run, ended_at=ended.get(name)) for name, run in started.items())


def read_on_end_runs(folder: str) -> list[OnEndRun]:
    """Return all runs of `on_end` that were logged in `folder`."""
    path = Path(folder, _ON_END_LOG)
    lines = path.read_bytes().splitlines() if path.exists() else []
    return [json.decode(line, type=OnEndRun) for line in lines]


def owner_id(task_id: str) -> str:
    """Return the id under which the work of a task is judged: ``x-7`` both for itself and for its refund, ``x-7-refund``."""
    return task_id.removesuffix(_REFUND_SUFFIX)


def make_app(url: str, queue: str, folder: str, settings: Mapping[str, Any], workload: Workload) -> Celeriac:
    """Create the app used by both the workers and the producer of a chaos test.

    Args:
        url: The broker URL. `results_url` gives the result backend.
        queue: The default queue.
        folder: The folder for the run logs.
        settings: Additional app settings.
        workload: The kind of tasks.
    """
    run_log = RunLog(folder)
    app = Celeriac("chaos", broker=url, backend=results_url(url, folder))
    app.conf.update({"task_default_queue": queue, "result_expires": _KEEP_S, **settings})
    is_durable = workload == "durable"
    options: dict[str, Any] = {
        "keep_failures": False,
        "ordered_by": "key" if workload == "ordered" else None,
        "durable": is_durable,
    }

    def run_step(task_id: str, step: int, seconds: float) -> str:
        name = run_log.begin(task_id, step)
        time.sleep(seconds)
        return run_log.end(name)

    async def await_step(task_id: str, step: int, seconds: float) -> str:
        name = run_log.begin(task_id, step)
        await asyncio.sleep(seconds)
        return run_log.end(name)

    @app.task(name="chaos.refund", keep_failures=False)
    def refund(task_id: str, seconds: float) -> str:
        return run_step(task_id, REFUND, seconds)

    @app.task(name="chaos.refund_async", keep_failures=False)
    async def refund_async(task_id: str, seconds: float) -> str:
        return await await_step(task_id, REFUND, seconds)

    @app.task(name=ON_END, bind=True, keep_failures=False, ignore_result=True)
    def on_end(self: Task[..., None], counts: BundleCounts, bundle: str, seconds: float) -> None:
        run = OnEndRun(_id_of(self), bundle, time.monotonic(), counts)
        with Path(folder, _ON_END_LOG).open("ab", buffering=0) as log:
            log.write(json.encode(run) + b"\n")
        time.sleep(seconds)

    @app.task(name=BLOCKING, bind=True, **options)
    def work(self: Task[..., str], seconds: float, key: int) -> str:  # noqa: ARG001 - it selects the lane
        task_id = _id_of(self)
        if not is_durable:
            return run_step(task_id, 0, seconds)

        # The audit log covers only the ids that begin as those of the test do, so the refund cannot have a derived one.
        with durable.undo("charge", refund.s(task_id, seconds / 2).set(task_id=task_id + _REFUND_SUFFIX)):
            durable.step("charge", run_step, task_id, CHARGE, seconds / 2)
            durable.sleep("pause", seconds)
            return durable.step("ship", run_step, task_id, SHIP, seconds / 2)

    @app.task(name=COROUTINE, bind=True, **options)
    async def work_async(self: Task[..., str], seconds: float, key: int) -> str:  # noqa: ARG001 - it selects the lane
        task_id = _id_of(self)
        if not is_durable:
            return await await_step(task_id, 0, seconds)

        with durable.undo("charge", refund_async.s(task_id, seconds / 2).set(task_id=task_id + _REFUND_SUFFIX)):
            await durable.astep("charge", await_step, task_id, CHARGE, seconds / 2)
            await durable.asleep("pause", seconds)
            return await durable.astep("ship", await_step, task_id, SHIP, seconds / 2)

    return app


def _id_of(task: Task[..., Any]) -> str:
    task_id = task.request.id
    assert task_id is not None, "a chaos task was called directly, not run by a worker"
    return str(task_id)
