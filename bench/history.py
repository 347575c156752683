"""The cost of the task history: for the worker, and for a search as the history grows.

Usage: python -m bench.history rate|pages [sqlite|redis|postgres] [COUNT]

- rate: one worker process drains COUNT (50,000) empty tasks with stored results, without and with the history, in turns.
  Prints the medians of tasks per second, and of tasks per CPU second of the worker and the Redis server.
- pages: the median time of a page of 50 runs for each filter, with 10,000 and with COUNT (1,000,000) runs.
"""

from __future__ import annotations

import contextlib
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench import ROOT
from bench.stamp import Stamp
from bench.stores import empty_store
from celeriac import Celeriac
from celeriac._core.model.ids import new_id
from celeriac._core.monitoring.history import TaskRun
from celeriac._core.monitoring.history.writer import HistoryWriter

ROUNDS = 3
WORKER = [sys.executable, "-m", "celeriac", "-A", "bench.history_tasks", "worker", "-c", "1"]
OFF, ON = ["--no-task-history"], ["--task-history"]
RUNS_PER_S = 1000
"""The rate at which the runs of `pages` ended. A worker writes them twice a second."""


def children_cpu_s():
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def drain(kind, folder, count, options):
    """Return the seconds from the first task to the last, and the CPU seconds of the worker's whole life."""
    stamp = Stamp(str(folder / "stamp"))
    stamp.reset()
    with empty_store(kind, folder) as (url, server_cpu_s), Celeriac(broker=url) as app:
        with app.batch():
            for _ in range(count):
                app.send_task("bench.history_tasks.stored")
        env = {**os.environ, "BENCH_STORE": url, "BENCH_STAMP": str(folder / "stamp"), "PYTHONPATH": str(ROOT)}
        began_s, deadline = children_cpu_s() + server_cpu_s(), time.monotonic() + 120
        with subprocess.Popen(
            [*WORKER, *options], env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as worker:
            while stamp.count() < count and time.monotonic() < deadline:
                time.sleep(0.05)
            worker.terminate()
        cpu_s = children_cpu_s() + server_cpu_s() - began_s
        recorded = sum(
            sum(states.values()) for part in app.history.activity(60, 0).values() for states in part.runs.values()
        )
    assert stamp.count() == count, f"the worker ran {stamp.count()} of {count} tasks"
    assert recorded == (count if options == ON else 0), f"the history has {recorded} of {count} runs"
    _, first, last, _ = stamp.read()
    return last - first, cpu_s


def rate(kind, folder, count=50_000):
    startup_s = min(drain(kind, folder, 2, OFF)[1] for _ in range(2))
    rounds = [[drain(kind, folder, count, options) for options in (OFF, ON)] for _ in range(ROUNDS)]
    for index, unit, fixed_s in ((0, "second", 0.0), (1, "CPU second", startup_s)):
        off, on = (count / (statistics.median(each[side][index] for each in rounds) - fixed_s) for side in (0, 1))
        print(f"{kind}: {off:,.0f} tasks per {unit} without the history, {on:,.0f} with it: {on / off:.0%}")


def fill(app, count, ends_at):
    """Record runs of 20 task names on 4 queues, of which 2% failed."""
    writer = HistoryWriter(app._celeriac.state_store.backend("the task history"))
    choose = random.Random(1)
    for start in range(0, count, RUNS_PER_S // 2):
        runs = []
        for number in range(start, min(count, start + RUNS_PER_S // 2)):
            at, task = ends_at - (count - number) / RUNS_PER_S, choose.randrange(20)
            state = "FAILURE" if choose.random() < 0.02 else "SUCCESS"
            task_id = f"{int(at * 1000):012x}"
            task_id = f"{task_id[:8]}-{task_id[8:]}{new_id()[13:]}"
            runs.append(
                TaskRun(at, task_id, f"task{task}", state, f"queue{task % 4}", "a@b", 0.1, f"({number},)", "{}")
            )
        writer.add_runs(runs)
        writer.flush()


def pages(kind, folder, count=1_000_000):
    # SQLite runs in this process, so its CPU time is the whole cost and is not distorted by other programs.
    clock = time.process_time if kind == "sqlite" else time.perf_counter
    now, sizes = time.time(), (10_000, count)
    with contextlib.ExitStack() as stack:
        urls = [stack.enter_context(empty_store(kind, folder))[0] for _ in sizes]
        apps = [stack.enter_context(Celeriac(broker=url)) for url in urls]
        for app, size in zip(apps, sizes, strict=True):
            fill(app, size, now)
        filters = {
            "none": lambda _: {},
            "name": lambda _: {"name": "task7"},
            "state": lambda _: {"state": "FAILURE"},
            "queue": lambda _: {"queue": "queue2"},
            "time": lambda size: {"before_at": now - size / RUNS_PER_S / 2},
            "name, queue, state": lambda _: {"name": "task6", "queue": "queue2", "state": "SUCCESS"},
        }
        for label, conditions in filters.items():
            took = [[], []]
            for _ in range(31):
                for app, size, times in zip(apps, sizes, took, strict=True):
                    began = clock()
                    page = app.history.search(**conditions(size))
                    times.append(clock() - began)
                    assert len(page.runs) == 50
            small, large = (statistics.median(times) * 1000 for times in took)
            print(
                f"{kind}, filter {label}: {small:.2f} ms with 10,000 runs, {large:.2f} ms with {count:,}: x{large / small:.2f}"
            )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="celeriac-bench-") as name:
        benchmark = {"rate": rate, "pages": pages}[sys.argv[1]]
        benchmark(sys.argv[2] if len(sys.argv) > 2 else "sqlite", Path(name), *map(int, sys.argv[3:]))
