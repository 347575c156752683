"""What lanes give and what they cost.

Usage: python -m bench.lanes sqlite|redis|postgres [wait|claims|limited]...

- wait: how long a second tenant's task waits behind 1,000 and behind 1,000,000 tasks of the first, on a worker with four
  slots. The control is the same 1,000 without `fair_by`.
- claims: the rate at which messages are claimed and acknowledged in steps of 100, from 10,000 lanes and from a plain queue.
- limited: the deliveries per start of a backlog of 10,000 under `limit_by`, as the store's audit log counts them.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench import ROOT
from bench.stores import empty_store
from celeriac import Celeriac
from celeriac._core.model.message import Ack, ClaimRequest, Settlement
from celeriac_conformance.chaos.runner import make_audit_log

ROUNDS = 3
TASK_S = 0.05
LANES, CLAIMED, STEP = 10_000, 40_000, 100
TASKS = {
    "plain": {},
    "fair": {"fair_by": "tenant"},
    "ordered": {"ordered_by": "tenant"},
    "one_at_a_time": {"max_concurrency": 1, "limit_by": "tenant"},
    "ten_a_second": {"rate_limit": "10/s", "limit_by": "tenant"},
}


def work(tenant):
    started_at = time.time()
    time.sleep(TASK_S)
    return started_at


def make_app(url):
    made = Celeriac(broker=url)
    for name, options in TASKS.items():
        made.task(name=name, shared=False, **options)(work)
    return made


if "BENCH_STORE" in os.environ:
    app = make_app(os.environ["BENCH_STORE"])


@contextlib.contextmanager
def empty_app(kind):
    with tempfile.TemporaryDirectory() as folder, empty_store(kind, Path(folder)) as (url, _), make_app(url) as made:
        yield made


@contextlib.contextmanager
def running_worker(made):
    command = [sys.executable, "-m", "celeriac", "-A", "bench.lanes", "worker", "-c", "4", "-l", "warning"]
    env = {**os.environ, "BENCH_STORE": made.conf.broker_url, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as worker:
        try:
            yield
        finally:
            worker.terminate()


def fill(made, name, count, tenants=1, mark=None):
    """Send tasks for tenants in turns, and return the first result."""
    results = []
    for start in range(0, count, 1000):
        with made.batch():
            for number in range(start, min(count, start + 1000)):
                result = made.tasks[name].apply_async((number % tenants,), task_id=mark and f"{mark}{number:08d}")
                results = results or [result]
    return results[0]


def waited_s(made, name, tenant):
    sent_at = time.time()
    return made.tasks[name].delay(tenant).get(timeout=120) - sent_at


def wait(kind):
    medians = {}
    for name, backlog, samples in (("plain", 1000, 1), ("fair", 1000, 31), ("fair", 1_000_000, 31)):
        with empty_app(kind) as made:
            first = fill(made, name, backlog)
            with running_worker(made):
                first.get(timeout=60)
                medians[name, backlog] = statistics.median(waited_s(made, name, f"t{n}") for n in range(samples))
                assert name == "plain" or made.operations.queues.get("celery").ready, "the backlog has run out"
        print(f"{kind}: {name}, behind {backlog:,}: {medians[name, backlog] * 1000:,.0f} ms", flush=True)
    print(f"{kind}: behind 1,000,000 / behind 1,000: {medians['fair', 1_000_000] / medians['fair', 1000]:.2f}")


def claim_rate(kind, name):
    with empty_app(kind) as made, contextlib.closing(made._celeriac.make_broker()) as broker:
        fill(made, name, CLAIMED, LANES)
        broker.open()
        claim, count, began = ClaimRequest(("celery",), STEP), 0, time.perf_counter()
        held = broker.take(claim.queues, STEP, 0)
        while held:
            count += len(held)
            held = broker.settle([Settlement(each.receipt, Ack()) for each in held], claim).deliveries
        assert count == CLAIMED, f"{count} of {CLAIMED} messages were claimed"
        return count / (time.perf_counter() - began)


def claims(kind):
    names = ("plain", "fair", "ordered")
    rounds = [[claim_rate(kind, name) for name in names] for _ in range(ROUNDS)]
    rates = [statistics.median(each) for each in zip(*rounds, strict=True)]
    for name, rate in zip(names, rates, strict=True):
        print(f"{kind}: {name} claims: {rate:,.0f} a second, {rate / rates[0]:.2f} of plain", flush=True)


def limited(kind):
    for name in ("one_at_a_time", "ten_a_second"):
        with empty_app(kind) as made:
            mark, ids = "bench-", ["bench-00000000"]
            made._celeriac.producer.broker()  # creates the tables
            with contextlib.closing(make_audit_log(made.conf.broker_url, mark, ids, folder="")[1]) as log:
                log.open()
                first = fill(made, name, 10_000, mark=mark)
                with running_worker(made):
                    first.get(timeout=60)
                    other_s = waited_s(made, name, "other")
                    time.sleep(20)
                    deliveries, starts = sum(each.node is not None for each in log.claims()), log.completed()
        print(
            f"{kind}: {name}: {deliveries / starts:.2f} deliveries per start; another key waits {other_s * 1000:.0f} ms"
        )


FIGURES = {"wait": wait, "claims": claims, "limited": limited}

if __name__ == "__main__":
    for figure in sys.argv[2:] or FIGURES:
        FIGURES[figure](sys.argv[1])
