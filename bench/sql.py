"""Celeriac on PostgreSQL with synchronous commits, beside Celery and Procrastinate on the same server.

Usage: python bench/sql.py PEERS_PYTHON [TASKS]. That interpreter needs celery, sqlalchemy, psycopg and procrastinate.
Prints medians of three rounds: tasks per second of one worker process on a full queue, and the idle round trip.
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

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.stamp import Stamp  # noqa: E402 - after the path
from celeriac import Celeriac  # noqa: E402
from support.servers.redis import RedisServer  # noqa: E402
from support.servers.sql import PostgresServer  # noqa: E402

ROUNDS = 3
FOLDER = Path(tempfile.mkdtemp(prefix="celeriac-bench-"))
FILL = "from bench.{0}_tasks import stored\nfor _ in range({1}): stored.delay()"
FILL_OURS = "from bench.celeriac_tasks import app, stored\nwith app.batch():\n for _ in range({}): stored.delay()"
OUR_WORKER = [sys.executable, "-m", "celeriac", "-A", "bench.celeriac_tasks", "worker", "-c", "1"]


def environment(store, results=""):
    names = {"BENCH_STORE": store, "BENCH_RESULTS": results or store, "BENCH_STAMP": str(FOLDER / "stamp")}
    return {**os.environ, **names, "PYTHONPATH": str(ROOT)}


@contextlib.contextmanager
def running(command, env):
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=env, stdout=quiet, stderr=quiet, start_new_session=True) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def rate(fill, worker, env, count):
    stamp = Stamp(env["BENCH_STAMP"])
    stamp.reset()
    subprocess.run(fill, env=env, check=True)
    deadline = time.monotonic() + 60
    with running(worker, env):
        while stamp.count() < count:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{worker} ran {stamp.count()} of {count} tasks")
            time.sleep(0.05)
    _, first, last, _ = stamp.read()
    return (count - 1) / (last - first)


def round_trip_ms(url):
    took = []
    with running(OUR_WORKER, environment(url)), Celeriac(broker=url) as app:
        for _ in range(300):
            began = time.perf_counter()
            app.send_task("bench.celeriac_tasks.stored").get(30)
            took.append(time.perf_counter() - began)
            time.sleep(0.003)
    return statistics.median(took[50:]) * 1000


def main(peers, count=10_000):
    few = count // 30
    rates = {"celeriac": [], "celery": [], "procrastinate": []}
    celery = [peers, "-m", "celery", "-A", "bench.celery_tasks", "worker", "-c", "1"]
    other = [peers, "-m", "bench.procrastinate_tasks"]
    with PostgresServer(durable=True) as server:
        for _ in range(ROUNDS):
            url = server.new_database()
            env, theirs = environment(url), environment(f"sqla+{url}", f"db+{url}")
            rates["celery"].append(rate([peers, "-c", FILL.format("celery", few)], celery, theirs, few))
            rates["procrastinate"].append(rate([*other, str(3 * few)], other, env, 3 * few))
            rates["celeriac"].append(rate([sys.executable, "-c", FILL_OURS.format(count)], OUR_WORKER, env, count))
        ours = statistics.median(rates["celeriac"])
        for name, values in rates.items():
            median = statistics.median(values)
            print(f"{name}: {median:,.0f} tasks/s; Celeriac is {ours / median:.1f} times as fast")
        redis = RedisServer(FOLDER / "redis")
        redis.start()
        on_sql, on_redis = round_trip_ms(server.new_database()), round_trip_ms(redis.url())
        print(f"idle round trip: {on_sql:.2f} ms, {on_sql / on_redis:.1f} times the {on_redis:.2f} ms on Redis")


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
