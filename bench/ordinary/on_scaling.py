"""The workloads of `bench.scaling`, as an app for Celeriac. It uses only calls that earlier commits have too."""

from __future__ import annotations

import os
import time
from functools import partial

from bench.ordinary.work import STORE, Counter
from celeriac import Celeriac, Limit, Task

_WAIT_S = 600
_BATCH = 1000
_RESULTS = os.environ.get("BENCH_RESULTS", STORE)
app = Celeriac("scaling", broker=STORE, backend=_RESULTS)
app.conf.worker_lease_s = 300  # the benchmark pauses its worker
counter = Counter(os.environ["BENCH_COUNTER"])


def count_run(key: int = 0) -> None:
    """Count the task."""
    counter.add()


def call_provider(key: int) -> None:
    """Count the task, and fail as it would while a service is down."""
    counter.add()
    raise ConnectionError("the provider is down")


plain = app.task(name="plain")(count_run)
hourly = app.task(name="hourly", limits=[Limit("tenant", rate="1/h", by="key")], ignore_result=True)(count_run)
metered = app.task(name="metered", limits=[Limit("meter", rate="600/m", by="key")], ignore_result=True)(count_run)
serial = app.task(name="serial", limits=[Limit("account", max_concurrency=1, by="key")], ignore_result=True)(count_run)
capped = app.task(name="capped", limits=[Limit("cap", max_concurrency=2, by="key")], ignore_result=True)(count_run)
fair = app.task(name="fair", fair_by="key", ignore_result=True)(count_run)
fails = app.task(name="fails")(call_provider)
retries = app.task(name="retries", autoretry_for=(ConnectionError,), default_retry_delay=3600)(call_provider)


def send_each(task: Task, count: int, first_key: int = 0, *, times: int = 1) -> None:
    """Call a task `times` times for each of `count` keys."""
    end = first_key + count
    for start in range(first_key, end, _BATCH):
        with app.batch():
            for key in range(start, min(end, start + _BATCH)):
                for _ in range(times):
                    task.delay(key)


def send_slowly(task: Task, count: int, per_s: int) -> None:
    """Send calls one at a time."""
    for key in range(count):
        task.delay(key)
        time.sleep(1 / per_s)


CALLS = {
    "tenants": partial(send_each, hourly, times=2),  # the second call of each has to wait for an hour
    "hourly": partial(send_each, hourly),
    "metered": partial(send_each, metered),
    "capped": partial(send_each, capped),
    "fair": partial(send_each, fair),
    "succeeds": partial(send_each, plain),
    "fails": partial(send_each, fails),
    "retries": partial(send_each, retries),
    "arrivals": partial(send_slowly, plain),
    "serial": lambda count: send_each(serial, 1, times=count),
    "spare_trip": lambda: plain.apply_async(queue="spare").get(_WAIT_S),
    "consume": lambda: app.control.add_consumer(app.conf.task_default_queue),
    "ping": lambda: app.control.ping(timeout=_WAIT_S, limit=1),
    "trip": lambda: plain.delay().get(_WAIT_S),
}
