"""Tokens at 100 a second through `emit`, beside storing the whole text so far with `update_state`.

Usage: python -m bench.streams [TOKENS]. Prints all bytes that Redis receives during a run without a reader, and the
delays that a reader sees in a further run. Redis has the results and the state, and SQLite is the broker.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

import redis

from bench import ROOT
from bench.batches import running
from bench.stores import empty_store
from celeriac import Celeriac

WORKER = [sys.executable, "-m", "celeriac", "-A", "bench.stream_tasks", "worker", "-c", "1"]
TIMEOUT_S = 600


def received_bytes(app, server, task, count):
    before = server.info()["total_net_input_bytes"]
    app.send_task(task, [count]).get(TIMEOUT_S)
    return server.info()["total_net_input_bytes"] - before


def delays_s(app, count, times_file):
    arrivals = [time.time() for _ in app.send_task("as_stream", [count]).stream(timeout=TIMEOUT_S)]
    departures = map(float, times_file.read_text().split())
    return [arrival - departure for arrival, departure in zip(arrivals, departures, strict=True)]


def main(count=2000):
    with tempfile.TemporaryDirectory() as folder, empty_store("redis", Path(folder)) as (url, _):
        broker = f"sqlite:///{folder}/broker.db"
        times_file = Path(folder) / "times"
        names = {"BENCH_BROKER": broker, "BENCH_STORE": url, "BENCH_TIMES": str(times_file), "PYTHONPATH": str(ROOT)}
        app = Celeriac("bench", broker=broker, backend=url)
        app.conf.state_backend = url
        server = redis.Redis.from_url(url)
        with running(WORKER, os.environ | names):
            delays_s(app, 1, times_file)  # waits for the worker, and loads the scripts
            state_bytes = received_bytes(app, server, "as_states", count)
            stream_bytes = received_bytes(app, server, "as_stream", count)
            delays = delays_s(app, count, times_file)
    print(
        f"{state_bytes:,} bytes as states, {stream_bytes:,} as a stream: {state_bytes / stream_bytes:.0f} times fewer"
    )
    print(f"delay: median {statistics.median(delays):.3f} s, longest {max(delays):.3f} s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
