"""Batches of 500 that insert one row per call into PostgreSQL, beside one task and one synchronous commit per row.

Usage: python -m bench.batches [CALLS]. Prints medians of three rounds: rows per second of one worker with one process for
tasks on a full queue, with Redis and with PostgreSQL as the broker, without and with stored results.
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

import psycopg

from bench import ROOT
from support.servers.redis import RedisServer
from support.servers.sql import PostgresServer

ROUNDS = 3
FOLDER = Path(tempfile.mkdtemp(prefix="celeriac-bench-"))
FILL = "from bench.batch_tasks import *\nwith app.batch():\n for n in range({1}): {0}.delay(n)"
WORKER = [sys.executable, "-m", "celeriac", "-A", "bench.batch_tasks", "worker", "-c", "1"]
TABLE = "CREATE TABLE bench_rows (id serial PRIMARY KEY, number int, at timestamptz DEFAULT now())"
RATE = """SELECT count(*) / extract(epoch FROM max(at) - first) FROM bench_rows, (SELECT min(at) AS first FROM bench_rows) f
WHERE at > first GROUP BY first"""


@contextlib.contextmanager
def running(command, env):
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=env, stdout=quiet, stderr=quiet, start_new_session=True) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def rate(task, count, broker_url, rows_url, results):
    names = {"BENCH_STORE": broker_url, "BENCH_ROWS": rows_url, "BENCH_RESULTS": results}
    env = {**os.environ, **names, "PYTHONPATH": str(ROOT)}
    with psycopg.connect(rows_url, autocommit=True) as rows:
        rows.execute(TABLE)
        subprocess.run([sys.executable, "-c", FILL.format(task, count)], env=env, check=True)
        deadline = time.monotonic() + 120
        with running(WORKER, env):
            while (done := rows.execute("SELECT coalesce(max(id), 0) FROM bench_rows").fetchone()[0]) < count:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{task} inserted {done} of {count} rows")
                time.sleep(0.1)
        return float(rows.execute(RATE).fetchone()[0])


def main(count=30_000):
    redis = RedisServer(FOLDER / "redis")
    redis.start()

    def empty_redis():
        with redis.client() as client:
            client.flushall()
        return redis.url()

    try:
        with PostgresServer(durable=True) as server:
            for name, broker in (("Redis", empty_redis), ("PostgreSQL", server.new_database)):
                for results in ("", "stored"):
                    single, batched = (
                        statistics.median(
                            rate(task, calls, broker(), server.new_database(), results) for _ in range(ROUNDS)
                        )
                        for task, calls in (("single", count // 6), ("batched", count))
                    )
                    print(
                        f"{name}, results {results or 'ignored'}: {single:,.0f} rows/s singly, {batched:,.0f} in batches, "
                        f"{batched / single:.1f} times as fast"
                    )
    finally:
        redis.stop()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
