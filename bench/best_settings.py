"""What the fastest settings gain over the defaults, for an empty task and a worker with one slot.

Usage: python -m bench.best_settings redis|rabbitmq

The variants take turns. Sending and running are in CPU time of the sender and of the worker, without the server's, and the
round trip is the fastest tenth by the clock. On Redis it also shows the size of a waiting task. Linux only.
"""

from __future__ import annotations

import contextlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench import ROOT
from bench.processes import tree, tree_cpu_s
from bench.rabbit_server import rabbit_server
from bench.redis_server import redis_server
from celeriac import Celeriac

ROUNDS, TASKS, BATCH, TRIPS = 5, 2000, 500, 100
POOLS = {"default": "prefork", "best": "solo"}


def make_app(variant, broker, results):
    made = Celeriac(broker=broker, backend=results, set_as_current=False)
    made.conf.update(task_default_queue=variant, worker_lease_s=60, broker_heartbeat=120)  # workers are paused
    if variant == "best":
        made.conf.task_ignore_result = True
    if variant == "best" and broker.startswith("amqp"):
        made.conf.update(
            task_default_delivery_mode=1, broker_transport_options={"confirm_publish": False}, result_backend="rpc://"
        )
    made.task(name="empty", shared=False)(lambda: None)
    made.task(name="ping", shared=False, ignore_result=False)(lambda: None)
    return made


if "BENCH_APP" in os.environ:
    app = make_app(*os.environ["BENCH_APP"].split())


@contextlib.contextmanager
def worker(variant, *urls):
    process = subprocess.Popen(
        [sys.executable, "-m", "celeriac", "-A", "bench.best_settings", "worker", "-c", "1", "-P", POOLS[variant]],
        env={**os.environ, "BENCH_APP": " ".join((variant, *urls)), "PYTHONPATH": str(ROOT)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield process.pid
    finally:
        signal_all(process.pid, signal.SIGKILL)
        process.wait()


def signal_all(pid, signum):
    for each in tree(pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(each, signum)


def seconds(call, clock):
    began = clock()
    call()
    return clock() - began


def send(made, count):
    for _ in range(count):
        made.tasks["empty"].delay()


def send_in_batches(made, count):
    for _ in range(count // BATCH):
        with made.batch():
            send(made, BATCH)


def measure(made, pid):
    """Return the seconds for one task in each row."""

    def round_trip():
        made.tasks["ping"].delay().get(timeout=120)

    round_trip()
    signal_all(pid, signal.SIGSTOP)
    rows = {
        "send": seconds(lambda: send(made, TASKS), time.process_time) / TASKS,
        "send in batches": seconds(lambda: send_in_batches(made, TASKS), time.process_time) / TASKS,
    }
    before_s = tree_cpu_s(pid)
    signal_all(pid, signal.SIGCONT)
    round_trip()  # it waits behind the backlog
    rows["run"] = (tree_cpu_s(pid) - before_s) / (2 * TASKS)
    rows["round trip"] = sorted(seconds(round_trip, time.monotonic) for _ in range(TRIPS))[TRIPS // 10]
    return rows


def waiting_task_bytes(server, compress_depth):
    server.flush()
    server.call(b"CONFIG SET list-compress-depth %d\r\n" % compress_depth)
    with make_app("default", server.url, server.url) as made:
        send_in_batches(made, 10 * TASKS)
    return int(server.call(b"MEMORY USAGE default SAMPLES 0\r\n")[1:]) / (10 * TASKS)


def main(kind):
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        redis = stack.enter_context(redis_server(Path(name)))
        broker = stack.enter_context(rabbit_server(Path(name))).url if kind == "rabbitmq" else redis.url
        with contextlib.ExitStack() as running:
            pids = {variant: running.enter_context(worker(variant, broker, redis.url)) for variant in POOLS}
            apps = {variant: running.enter_context(make_app(variant, broker, redis.url)) for variant in POOLS}
            rounds = [[measure(apps[variant], pids[variant]) for variant in POOLS] for _ in range(ROUNDS)]
        for row in rounds[0][0]:
            default, best = (statistics.median(one[row] for one in side) * 1e6 for side in zip(*rounds, strict=True))
            print(f"{kind}: {row}: {default:,.0f} us by default, {best:,.0f} us at best; {default / best:.1f} times")
        for depth in (0, 1) if kind == "redis" else ():
            print(
                f"redis: list-compress-depth {depth}: {waiting_task_bytes(redis, depth):,.0f} bytes for a waiting task"
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
