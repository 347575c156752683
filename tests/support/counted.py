"""A worker for the tasks of `counted_jobs`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celeriac import Celeriac
from support.paths import APPS
from support.workers import Worker

# Only the interval changes: the tests would otherwise wait 5 seconds for each record of a worker.
QUICK_RECORDS = """
import sys
from celeriac._core.monitoring import worker_registry
worker_registry.RENEW_S = 0.2
from celeriac.cli import main
sys.exit(main(["-A", "{app}", *sys.argv[1:]]))
"""


@contextmanager
def working(folder: Path, broker: str, *options: str, state_store: str | None = None) -> Iterator[Worker]:
    """Run a worker."""
    shutil.copy(APPS / "counted_jobs.py", folder)
    environment = {"COUNTED_BROKER": broker, **({"COUNTED_STATE_STORE": state_store} if state_store else {})}
    worker = Worker(folder, *options, program=("-c", QUICK_RECORDS.format(app="counted_jobs")), environment=environment)
    try:
        yield worker.ready()
    finally:
        worker.kill_all()


def address_of(worker: Worker) -> str:
    """Return the host and the port of a worker that was started with ``--http-port 0``."""
    return re.findall(r"metrics at http://(\S+)", worker.output())[0]


def send(app: Celeriac, task: str, count: int, *args: object) -> list[str]:
    """Send calls of a task, and return their ids."""
    return [app.tasks[task].delay(*args).id for _ in range(count)]


def counts_of(app: Celeriac, queue: str = "celery") -> dict[str, int]:
    """Return those of a queue's four counts that are not 0."""
    counts = app.operations.queues.get(queue)
    return {
        state: getattr(counts, state) for state in ("ready", "blocked", "delayed", "running") if getattr(counts, state)
    }
