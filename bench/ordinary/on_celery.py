"""The workloads as an app for Celery. Celeriac runs the same file through its shim."""

from __future__ import annotations

import itertools
import os
from typing import Any

from celery import Celery, chain, chord

from bench.ordinary.work import DOCUMENT, HEADERS, ORDER, ROWS, STORE, Counter, article, receipt_for

RESULTS = os.environ.get("BENCH_RESULTS", STORE)
app = Celery("ordinary", broker=STORE, backend=RESULTS)
app.conf.task_routes = {"order": {"queue": "orders"}}
app.conf.task_track_started = "BENCH_TRACK_STARTED" in os.environ
app.conf.worker_lease_s = 60  # Celeriac only: the benchmark pauses its workers, on a busy machine for seconds
if STORE.startswith("amqp"):
    app.conf.broker_transport_options = {"confirm_publish": True}
    app.conf.broker_heartbeat = 60  # a paused worker must keep its connection, or its tasks count as redelivered
counter = Counter(os.environ["BENCH_COUNTER"])


@app.task(name="order", bind=True, time_limit=60, soft_time_limit=50)
def order(_self: Any, order: dict[str, Any]) -> dict[str, Any]:
    """Add up an order."""
    counter.add()
    return receipt_for(order)


@app.task(name="add")
def add(x: int, y: int) -> int:
    """Add two numbers."""
    counter.add()
    return x + y


@app.task(name="length")
def length(value: Any) -> int:
    """Return the length of the argument."""
    counter.add()
    return len(value)


@app.task(name="empty")
def empty() -> None:
    """Do nothing."""
    counter.add()


CALLS = {
    "order": lambda: order.apply_async((ORDER,), expires=3600, headers=HEADERS),
    "chain": lambda: chain(add.s(1, 2), add.s(3), add.s(4)).apply_async(),
    "large": lambda: length.delay(DOCUMENT),
    "nested": lambda: length.delay(article()),
    "rows": lambda: length.delay(ROWS),
    "empty": empty.delay,
    "chord": lambda parts: chord(add.s(n, 1) for n in range(parts))(length.s()).get(timeout=300),
    "trip": lambda: empty.delay().get(timeout=30),
}

if "task_blob_store" in app.conf and RESULTS.startswith("redis"):  # Celeriac only
    app.conf.task_blob_store = RESULTS  # for reading; only the second app sends blobs
    offloading = Celery("offloading", broker=STORE, backend=RESULTS, set_as_current=False)
    offloading.conf.update(task_blob_store=RESULTS, task_blob_bytes_min=100_000)
    offloading.conf.broker_transport_options = app.conf.broker_transport_options
    serial = itertools.count()  # equal bodies would share one blob
    CALLS["blob"] = lambda: offloading.tasks["length"].delay([next(serial), DOCUMENT])
