"""How fast is a warm worker on PyPy, beside CPython and beside Celery on PyPy?

Usage: python -m bench.pypy. Each worker has one child and drains a backlog on Redis. Only the
second half of the backlog is timed, because the first warms the JIT. The CPU time is that of all the worker's processes.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench import ROOT
from bench.processes import kill_tree, tree_cpu_s
from bench.redis_server import BenchError, redis_server
from bench.stamp import Stamp

PYPY = ROOT / ".venvs" / "pypy" / "bin" / "python"
PYPY_WITH_CELERY = ROOT / ".venvs" / "pypy-celery" / "bin" / "python"
BACKLOGS = {"arithmetic": 200, "empty": 20_000}
RUN_S_MAX = 300
POLL_S = 0.01


def install_environments() -> None:
    subprocess.run([sys.executable, "-m", "nox", "--install-only", "-s", "pypy", "pypy-celery"], cwd=ROOT, check=True)


def progress_at(stamp: Stamp, count: int) -> tuple[int, float]:
    """Wait until this many tasks have run, and return their exact number and the time of the last."""
    deadline = time.monotonic() + RUN_S_MAX
    while stamp.count() < count:
        if time.monotonic() > deadline:
            raise BenchError(f"only {stamp.count()} of {count} tasks ran")
        time.sleep(POLL_S)
    done, _, last_at, _ = stamp.read()
    return done, last_at


def rates(python: Path | str, library: str, task: str) -> tuple[float, float]:
    """Return the tasks per second, by the clock and by CPU time."""
    count = BACKLOGS[task]
    with tempfile.TemporaryDirectory() as folder, redis_server(Path(folder)) as server:
        stamp = Stamp(f"{folder}/stamp")
        variables = {"BENCH_LIBRARY": library, "BENCH_BROKER": server.url, "BENCH_STAMP": f"{folder}/stamp"}
        options = {"cwd": ROOT, "env": os.environ | variables, "stdout": subprocess.DEVNULL}
        subprocess.run([python, "-m", "bench.pypy_tasks", task, str(count)], check=True, timeout=RUN_S_MAX, **options)
        command = [python, "-m", library, "-A", "bench.pypy_tasks", "worker", "-c", "1", "-l", "error"]
        worker = subprocess.Popen(command, **options)
        try:
            warm, warm_at = progress_at(stamp, count // 2)
            warm_cpu_s = tree_cpu_s(worker.pid)
            done, done_at = progress_at(stamp, count)
            cpu_s = tree_cpu_s(worker.pid) - warm_cpu_s
        finally:
            kill_tree(worker)
    return (done - warm) / (done_at - warm_at), (done - warm) / cpu_s


def main() -> None:
    install_environments()

    workers = {
        "Celeriac on CPython": (sys.executable, "celeriac"),
        "Celeriac on PyPy": (PYPY, "celeriac"),
        "Celery on PyPy": (PYPY_WITH_CELERY, "celery"),
    }
    for task in BACKLOGS:
        for name, (python, library) in workers.items():
            by_clock, by_cpu = rates(python, library, task)
            print(f"{task:<12}{name:<22}{by_clock:>8,.0f} tasks/s{by_cpu:>8,.0f} tasks/CPU s", flush=True)


if __name__ == "__main__":
    main()
