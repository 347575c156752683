"""The CPU time of a durable task of three steps, beside a chain of three and DBOS's queued workflow of three steps.

Usage: python -m bench.durable sqlite|redis|postgres [PYTHON_WITH_DBOS]

The time is that of the sender, the worker and the database server together, without their start. It is the median of
three rounds. On Redis, the memory of a worker is compared before and after it has put 100,000 tasks to sleep.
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
from bench.processes import cpu_s, pss_mb, tree
from bench.stores import empty_store
from celeriac import Celeriac, durable

ROUNDS = 3
WARM_UP, SLEEPERS = 20, 100_000
DBOS_PROGRAM = """
import sys
from dbos import DBOS

DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "log_level": "ERROR"})
increment = DBOS.step(name="increment")(lambda number: number + 1)

@DBOS.workflow()
def steps(number):
    return increment(increment(increment(number)))

DBOS.launch()
queue = DBOS.register_queue("bench")
for line in sys.stdin:
    handles = [queue.enqueue(steps, number) for number in range(int(line))]
    assert [handle.get_result() for handle in handles] == [number + 3 for number in range(int(line))]
    print("done", flush=True)
DBOS.destroy()
"""


def increment(number):
    return number + 1


def steps(number):
    for name in ("first", "second", "third"):
        number = durable.step(name, increment, number)
    return number


def sleeps(seconds):
    durable.sleep("pause", seconds)


def make_app(url):
    made = Celeriac(broker=url)
    made.task(name="increment", shared=False)(increment)
    made.task(name="steps", durable=True, shared=False)(steps)
    made.task(name="sleeps", durable=True, shared=False)(sleeps)
    return made


if "BENCH_STORE" in os.environ:
    app = make_app(os.environ["BENCH_STORE"])


@contextlib.contextmanager
def running_worker(url):
    command = [sys.executable, "-m", "celeriac", "-A", "bench.durable", "worker", "-c", "2", "-l", "warning"]
    env = {**os.environ, "BENCH_STORE": url, "PYTHONPATH": str(ROOT)}
    with (
        subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as worker,
        make_app(url) as made,
    ):
        try:
            yield made, worker.pid
        finally:
            worker.terminate()


def cpu_ms_each(run, count):
    """Return the CPU time of this process and all below it, which include the server, for one of `count` runs."""
    run(WARM_UP)
    before = {pid: cpu_s(pid) for pid in tree(os.getpid())}
    run(count)
    return sum(cpu_s(pid) - before.get(pid, 0.0) for pid in tree(os.getpid())) / count * 1000


def ours(url, is_durable):
    with running_worker(url) as (made, _):
        step = made.tasks["increment"]

        def run(count):
            send = made.tasks["steps"].delay if is_durable else lambda n: (step.s(n) | step.s() | step.s()).delay()
            results = [send(number) for number in range(count)]
            assert [result.get(timeout=120) for result in results] == [number + 3 for number in range(count)]

        return cpu_ms_each(run, 1000)


def dbos(url, python):
    command = [python, "-c", DBOS_PROGRAM, url.replace("+psycopg", "")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(count):
            print(count, file=process.stdin, flush=True)
            assert "done\n" in process.stdout

        return cpu_ms_each(run, 300)


def memory(url):
    with running_worker(url) as (made, pid):
        sizes_mb = []
        for seconds in (0, 86400):  # first without a wait, so that both sizes are those of a worker that was busy
            for _ in range(SLEEPERS // 1000):
                with made.batch():
                    for _ in range(1000):
                        made.tasks["sleeps"].delay(seconds)
            while (depth := made.operations.queues.list("celery", exact=True)[0]).ready or depth.claimed:
                time.sleep(1)
            sizes_mb.append(sum(map(pss_mb, tree(pid))))
        assert depth.delayed == SLEEPERS, f"{depth.delayed} tasks sleep"
        return sizes_mb


def main(kind, python=None):
    def measure(function, *arguments):
        with tempfile.TemporaryDirectory() as folder, empty_store(kind, Path(folder)) as (url, _):
            return function(url, *arguments)

    subjects = {"durable task": (ours, True), "chain": (ours, False), **({"DBOS": (dbos, python)} if python else {})}
    rounds = [[measure(*subject) for subject in subjects.values()] for _ in range(ROUNDS)]
    medians = [statistics.median(each) for each in zip(*rounds, strict=True)]
    for name, median in zip(subjects, medians, strict=True):
        print(
            f"{kind}: {name}: {median:.2f} ms of CPU; a durable task costs {medians[0] / median:.2f} of that",
            flush=True,
        )
    if kind == "redis":
        before, after = measure(memory)
        print(f"a worker has {before:.1f} MB, and {after:.1f} MB with {SLEEPERS:,} sleeping tasks")


if __name__ == "__main__":
    main(*sys.argv[1:])
