"""The app of `bench.steady`. Celeriac runs it through its shim."""

from __future__ import annotations

import os
import random
import time

from celery import Celery

from bench.ordinary.work import STORE, Counter

TEXT_BYTES = 256 * 1024

app = Celery("steady", broker=STORE, backend=os.environ.get("BENCH_RESULTS", STORE))
if "BENCH_PAUSES" in os.environ:
    app.conf.worker_lease_s = 300
if STORE.startswith("amqp"):
    app.conf.broker_transport_options = {"confirm_publish": True}
counter = Counter(os.environ["BENCH_COUNTER"])
waits_fd = os.open("waits", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
texts: list[str] = []


@app.task(name="timed")
def timed(duration_s: float, due_at: float) -> None:
    """Note how late the task starts by the monotonic clock, and last a while."""
    os.write(waits_fd, b"%f\n" % (time.monotonic() - due_at))
    time.sleep(duration_s)
    counter.add()


@app.task(name="empty")
def empty(_text: str = "") -> None:
    """Do nothing."""
    counter.add()


def prepare() -> None:
    """Make a text that compresses about as well as prose."""
    chance = random.Random(1)
    words = ["".join(chance.choices("etaoinshrdlucmfw", k=chance.randint(3, 9))) for _ in range(2000)]
    weights = [1 / rank for rank in range(1, len(words) + 1)]
    texts.append(" ".join(chance.choices(words, weights, k=TEXT_BYTES // 4))[:TEXT_BYTES])


def send_singly(count: int, interval_ms: int, duration_ms: int, countdown_s: int) -> None:
    """Send tasks at random times. The interval and the duration are averages."""
    chance = random.Random(1)
    send_at = time.monotonic()
    for _ in range(count):
        send_at += chance.expovariate(1000 / interval_ms)
        time.sleep(max(0.0, send_at - time.monotonic()))
        duration_s = duration_ms / 1000 * chance.uniform(0.5, 1.5)
        timed.apply_async((duration_s, time.monotonic() + countdown_s), countdown=countdown_s or None)


def send_batch(count: int) -> None:
    """Send a backlog."""
    with app.batch():
        for _ in range(count):
            empty.delay()


def await_workers(count: int) -> None:
    """Return once this many workers answer."""
    for _ in range(60):
        if len(app.control.ping(timeout=1, limit=count)) == count:
            return
    raise TimeoutError(f"fewer than {count} workers answer")


CALLS = {
    "singly": send_singly,
    "batch": send_batch,
    "large": lambda count: [empty.delay(texts[0]).id for _ in range(count)],
    "trip": lambda count=1: [empty.delay().get(timeout=60) for _ in range(count)],
    "await_workers": await_workers,
}
