"""What weights and nested turns give and what they cost.

Usage: python -m bench.shares sqlite|redis|postgres|mariadb [shares|weights|uploads]... [--tasks N]

- shares: the starts of three tenants with the weights 1, 3 and 6, among 1,000 starts on a worker with two slots. Each
  share should be within 5% of its weight's.
- weights: the CPU time of a task with 10,000 weighted keys, beside that with ten. It should be at most 1.5 times as much.
- uploads: the same for 10,000 uploads of one tenant, under `then_by`.

CPU time is that of the worker and the server, while the worker runs the middle of a backlog of empty tasks.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from bench import ROOT
from bench.processes import tree_cpu_s
from celeriac import Celeriac
from support.servers.redis import RedisServer
from support.servers.sql import MariaDbServer, PostgresServer

FEW, MANY = 10, 10_000
WEIGHTS = (1, 3, 6)
STARTS = 1000
TIMEOUT_S = 600


def work(tenant, upload=0):
    with Path(os.environ["BENCH_STARTS"]).open("ab", buffering=0) as starts:
        starts.write(bytes([tenant % 256]))


def make_app(url):
    made = Celeriac(broker=url, task_ignore_result=True)
    made.task(name="fair", shared=False, fair_by="tenant", stats_by=())(work)
    made.task(name="nested", shared=False, fair_by="tenant", then_by="upload", stats_by=())(work)
    return made


if "BENCH_STORE" in os.environ:
    app = make_app(os.environ["BENCH_STORE"])


@contextlib.contextmanager
def empty_store(kind, folder):
    """Yield the URL of an empty store, and the pids of its server."""
    if kind == "sqlite":
        yield f"sqlite:///{folder}/tasks.db", []
    elif kind == "redis":
        server = RedisServer(folder / "redis")
        server.start()
        try:
            yield server.url(), [server.pid]
        finally:
            server.stop()
    else:
        with {"postgres": PostgresServer, "mariadb": MariaDbServer}[kind]() as server:
            yield server.new_database(), [server.pid]


class Site:
    """An app on an empty store. `starts` gets one byte for each start, which is the tenant."""

    def __init__(self, stack, kind):
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        url, self.pids = stack.enter_context(empty_store(kind, folder))
        self.app = stack.enter_context(make_app(url))
        self.starts = folder / "starts"
        self.starts.touch()
        self._stack = stack

    def send(self, task, calls):
        for first in range(0, len(calls), 1000):
            with self.app.batch():
                for call in calls[first : first + 1000]:
                    self.app.tasks[task].delay(*call)

    def start_worker(self):
        command = [sys.executable, "-m", "celeriac", "-A", "bench.shares", "worker", "-c", "2", "-l", "warning"]
        names = {"BENCH_STORE": self.app.conf.broker_url, "BENCH_STARTS": str(self.starts), "PYTHONPATH": str(ROOT)}
        worker = subprocess.Popen(command, env=os.environ | names, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self._stack.enter_context(worker)
        self._stack.callback(worker.terminate)
        self.pids.append(worker.pid)

    def wait_for_starts(self, count):
        """Return the number of starts, once there are `count`."""
        deadline = time.monotonic() + TIMEOUT_S
        while (started := self.starts.stat().st_size) < count:
            assert time.monotonic() < deadline, f"only {started} of {count} tasks have started"
            time.sleep(0.01)
        return started

    def cpu_s_per_task(self, backlog):
        """Run a backlog, and return the CPU seconds for each task between its first and its last tenth."""
        self.start_worker()
        first = self.wait_for_starts(backlog // 10)
        before_s = sum(map(tree_cpu_s, self.pids))
        last = self.wait_for_starts(backlog - backlog // 10)
        return (sum(map(tree_cpu_s, self.pids)) - before_s) / (last - first)


def shares(kind, _tasks):
    with contextlib.ExitStack() as stack:
        site = Site(stack, kind)
        for tenant, weight in enumerate(WEIGHTS):
            site.app.operations.queues.set_weight(f"tenant={tenant}", weight)
        site.send("fair", [(tenant,) for tenant in range(len(WEIGHTS))] * STARTS)
        site.start_worker()
        site.wait_for_starts(STARTS)
        counts = Counter(site.starts.read_bytes()[:STARTS])

    errors = [counts[tenant] * sum(WEIGHTS) / (STARTS * weight) - 1 for tenant, weight in enumerate(WEIGHTS)]
    print(f"{kind}: starts by weight: {dict(zip(WEIGHTS, map(counts.get, range(len(WEIGHTS))), strict=True))}")
    print(f"{kind}: the largest error of a share: {max(map(abs, errors)):.1%}", flush=True)


def weights_cost_s(kind, tasks, keys):
    with contextlib.ExitStack() as stack:
        site = Site(stack, kind)
        began_s = time.process_time()
        for tenant in range(keys):
            site.app.operations.queues.set_weight(f"tenant={tenant}", 2 + tenant % 3)
        print(f"{kind}: set_weight among {keys:,} keys: {(time.process_time() - began_s) / keys * 1e6:,.0f} us")

        site.send("fair", [(number % keys,) for number in range(tasks)])
        return site.cpu_s_per_task(tasks)


def uploads_cost_s(kind, tasks, keys):
    with contextlib.ExitStack() as stack:
        site = Site(stack, kind)
        site.send("nested", [(0, number % keys) for number in range(tasks)])
        return site.cpu_s_per_task(tasks)


def compare(kind, tasks, what, cost_s):
    few_s, many_s = (cost_s(kind, tasks, keys) for keys in (FEW, MANY))
    print(f"{kind}: a task with {FEW} {what}: {few_s * 1e6:,.0f} us; with {MANY:,}: {many_s * 1e6:,.0f} us")
    print(f"{kind}: {MANY:,} {what} / {FEW}: {many_s / few_s:.2f}", flush=True)


FIGURES = {
    "shares": shares,
    "weights": lambda kind, tasks: compare(kind, tasks, "weighted keys", weights_cost_s),
    "uploads": lambda kind, tasks: compare(kind, tasks, "uploads", uploads_cost_s),
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("store", choices=("sqlite", "redis", "postgres", "mariadb"))
    parser.add_argument("figures", nargs="*", default=list(FIGURES))
    parser.add_argument("--tasks", type=int, default=3 * MANY, help="the size of a backlog")
    arguments = parser.parse_args()
    for figure in arguments.figures:
        FIGURES[figure](arguments.store, arguments.tasks)
