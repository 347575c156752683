"""Tasks that sleep, compute and keep memory."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("stats_jobs", set_as_current=False)
app.conf.update(task_hidden_arguments=["token"], worker_task_stats=False if os.environ.get("NO_STATS") else None)
KEPT: list[bytes] = []
LEAK_BYTES = 8 * 2**20


@app.task(name="report", stats_by="tenant")
def report(tenant: object, seconds: float = 0.0) -> None:
    time.sleep(seconds)


@app.task(name="compute")
def compute(cpu_s: float) -> None:
    ends_at = time.thread_time() + cpu_s
    while time.thread_time() < ends_at:
        pass


@app.task(name="leak")
def leak(size: int = LEAK_BYTES) -> None:
    KEPT.append(b"x" * size)


@app.task(name="borrow")
def borrow() -> int:
    return len(b"x" * 5 * LEAK_BYTES)


@app.task(name="fair", fair_by="tenant")
def fair(tenant: str) -> None:
    raise ValueError(tenant)


@app.task(name="secret", fair_by="token")
def secret(token: str) -> None:
    pass


@app.task(name="hang", time_limit=0.2)
def hang() -> None:
    time.sleep(60)


@app.task(name="coroutine", stats_by="tenant")
async def coroutine(tenant: str) -> None:
    await asyncio.sleep(0)


@app.task(name="again", bind=True)
def again(self, seconds: float) -> None:
    """Sleep, and succeed in the second attempt."""
    if not self.request.retries:
        time.sleep(seconds)
        raise self.retry(countdown=0)


@app.task(name="empty", ignore_result=True)
def empty() -> None:
    pass


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.02)


@app.task(name="blocks")
async def blocks(path: str) -> None:
    wait_for_file(path)


@app.task(name="blocks_in_subtask")
async def blocks_in_subtask(path: str) -> None:
    await asyncio.gather(blocks.run(path))


@app.task(name="awaits")
async def awaits(path: str) -> None:
    await asyncio.to_thread(wait_for_file, path)
