"""The workloads on Procrastinate, which has no chains and stores no results."""

from __future__ import annotations

import json
import os
import time
from functools import partial
from typing import Any

from procrastinate import App, PsycopgConnector
from procrastinate.jobs import Status

from bench.ordinary.work import DOCUMENT, ORDER, ROWS, STORE, Counter, article, receipt_for

app = App(connector=PsycopgConnector(conninfo=STORE, json_dumps=partial(json.dumps, default=str)))
counter = Counter(os.environ["BENCH_COUNTER"])


def prepare() -> None:
    """Connect the client and create the tables."""
    app.open()
    app.schema_manager.apply_schema()


@app.task(name="order")
async def order(order: dict[str, Any]) -> dict[str, Any]:
    """Add up an order."""
    counter.add()
    return receipt_for(order)


@app.task(name="length")
async def length(value: Any) -> int:
    """Return the length of the argument."""
    counter.add()
    return len(value)


@app.task(name="empty")
async def empty() -> None:
    """Do nothing."""
    counter.add()


def _trip() -> None:
    job_id, deadline = empty.defer(), time.monotonic() + 30
    while app.job_manager.get_job_status(job_id) is not Status.SUCCEEDED:
        if time.monotonic() > deadline:
            raise TimeoutError(f"job {job_id} did not succeed")
        time.sleep(0.001)


CALLS = {
    "order": lambda: order.defer(order=ORDER),
    "large": lambda: length.defer(value=DOCUMENT),
    "nested": lambda: length.defer(value=article()),
    "rows": lambda: length.defer(value=ROWS),
    "empty": empty.defer,
    "trip": _trip,
}

if __name__ == "__main__":
    app.run_worker(concurrency=8)
