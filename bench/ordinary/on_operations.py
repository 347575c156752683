"""The app of `bench.costs` for calls beside the main path. It uses only calls that earlier commits have too."""

from __future__ import annotations

import os
import time
from functools import cache

from bench.ordinary.work import STORE, Counter
from celeriac import Celeriac
from celeriac.result import AsyncResult
from celeriac.testing import Sandbox

_WAIT_S = 600
_UNREAD = "unread"
app = Celeriac("operations", broker=STORE, backend=STORE)
app.conf.worker_lease_s = 300  # so that the renewals for many running tasks stay out of the rows
app.conf.broker_connection_timeout = 60  # a count by an earlier commit may block a busy server for seconds
counter = Counter(os.environ["BENCH_COUNTER"])
_delayed: list[AsyncResult] = []


@app.task(name="plain")
def plain(text: str = "") -> None:
    """Do nothing."""


@app.task(name="sleeps")
def sleeps(text: str) -> None:
    """Count the start, and keep running."""
    counter.add()
    time.sleep(_WAIT_S)


def random_text(size: int) -> str:
    """Return a text that the store cannot compress much."""
    return os.urandom(size // 2).hex()


def start_long_tasks(count: int, size: int) -> None:
    """Send tasks that keep running, each with an argument of `size` bytes."""
    for _ in range(count):
        sleeps.delay(random_text(size))


def send_delayed(count: int) -> None:
    """Send the calls for `revoke_delayed`."""
    _delayed[:] = [plain.apply_async(queue=_UNREAD, countdown=3600) for _ in range(count)]


def revoke_delayed(count: int) -> None:
    """Revoke delayed calls one at a time."""
    for _ in range(count):
        result = _delayed.pop()
        result.revoke()
    assert result.state == "REVOKED"


def send_unread(count: int, size: int) -> None:
    """Send calls to a queue without a worker, each with an argument of `size` bytes."""
    for _ in range(count):
        plain.apply_async((random_text(size),), queue=_UNREAD)


def count_unread(times: int, expected: int) -> None:
    """Count the messages of all queues several times."""
    for _ in range(times):
        assert sum(queue.ready for queue in app.operations.queues.list(exact=True)) == expected


@cache
def app_with(task_count: int) -> Celeriac:
    """Return another app, whose tasks are named ``task0``, ``task1`` and so on."""
    large = Celeriac("large", broker="memory://", backend="memory://", set_as_current=False)
    for number in range(task_count):
        large.task(name=f"task{number}", shared=False)(lambda order: order)
    return large


def run_in_sandboxes(count: int, task_count: int) -> None:
    """Do what `count` tests do that each run one task of an app with `task_count` tasks."""
    large = app_with(task_count)
    for number in range(count):
        with Sandbox(large) as sandbox:
            result = large.tasks["task0"].delay(number)
            sandbox.drain()
            assert result.get() == number


CALLS = {
    "trip": lambda: plain.delay().get(_WAIT_S),
    "long": start_long_tasks,
    "delayed": send_delayed,
    "revoke": revoke_delayed,
    "unread": send_unread,
    "count": count_unread,
    "sandbox": run_in_sandboxes,
}
