"""The workloads of `bench.full_keys`, as an app for Celeriac. It uses only calls that earlier commits have too."""

from __future__ import annotations

import asyncio
import os
from functools import partial

from bench.ordinary.work import STORE, Counter
from celeriac import Celeriac, Limit, Task

_WAIT_S = 600
_QUEUE = "keys"
app = Celeriac("full_keys", broker=STORE, backend=os.environ.get("BENCH_RESULTS", STORE))
app.conf.worker_lease_s = 30  # a worker that is busy with thousands of keys must not count as dead
counter = Counter(os.environ["BENCH_COUNTER"])
account = Limit("account", max_concurrency=1, by="key")
is_over = asyncio.Event()


async def use_account(key: int, *, is_long: bool = False) -> None:
    """Count the task. A long call then keeps its permit until `end_long_calls` runs."""
    counter.add()
    if is_long:
        await is_over.wait()


sync = app.task(name="sync", limits=[account], queue=_QUEUE, ignore_result=True)(use_account)
export = app.task(name="export", limits=[account], queue=_QUEUE, ignore_result=True)(use_account)


@app.task(name="end_long_calls", queue="holder")
async def end_long_calls() -> None:
    """End all long calls of this worker."""
    is_over.set()


@app.task(name="plain")
async def plain() -> None:
    """Do nothing."""


def send_each(task: Task, count: int, first_key: int = 0, **options: bool) -> None:
    """Call a task once for each of `count` keys."""
    with app.batch():
        for key in range(first_key, first_key + count):
            task.delay(key, **options)


def tell(command: str, worker: str) -> None:
    """Make a worker begin or cease to consume the queue of the limited tasks."""
    getattr(app.control, command)(_QUEUE, destination=[f"{worker}@bench"], reply=True, timeout=_WAIT_S)


CALLS = {
    "long": partial(send_each, sync, is_long=True),
    "sync": partial(send_each, sync),
    "export": partial(send_each, export),
    "end": end_long_calls.delay,
    "holder_consumes": partial(tell, "add_consumer", "holder"),
    "holder_ceases": partial(tell, "cancel_consumer", "holder"),
    "waiter_consumes": partial(tell, "add_consumer", "waiter"),
    "trip": lambda: [plain.apply_async(queue=queue).get(_WAIT_S) for queue in ("celery", "holder")],
}
