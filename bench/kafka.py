"""How fast a backlog of empty tasks runs on Kafka, beside Celery, and how much CPU time the worker takes for each.

Usage: PYTHONPATH=tests:conformance/src .venvs/adapters/bin/python -m bench.kafka [TASKS] [ROUNDS]

A backlog is sent first. The time runs from the first task to the last, or for at most 10 s, so that startup is not
counted. Celery also runs with the options that suit it best. The exit code is 1 if the best of those is more than a
third as fast, by the clock or by CPU time.
"""

import statistics
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

from adapters import harness
from bench.processes import tree_cpu_s
from support.servers import catalog
from support.waiting import eventually

WORKERS = (
    "celeriac -c 2",
    "celery -c 2",
    "celery -c 2 --prefetch-multiplier 1000",
    "celery -P solo",
)
_RUN_S_MAX = 10.0
_RATIO_MIN = 3.0


def measure(command, tasks):
    """Return the tasks per second, and the tasks per second of the worker's CPU time."""
    library, *options = command.split()
    settings = {
        "broker_url": f"confluentkafka://127.0.0.1:{catalog.port_of('kafka')}",
        "broker_transport_options": {"num_partitions": 4},
        "task_default_queue": f"bench-{uuid.uuid4().hex}",
        "worker_enable_remote_control": False,
    }
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stage = harness.AdapterSite(Path(folder), settings, stack)
        with stage.app.batch():
            for _ in range(tasks):
                stage.task("tally").apply_async(ignore_result=True)
        tally = Path(folder, "tally")
        tally.touch()
        worker = stage.begin(library, *options, log_level="error", new_interpreter=True).process
        first = eventually(lambda: tally.stat().st_size, 60)
        began = time.monotonic()
        cpu_before_s = tree_cpu_s(worker.pid)
        while tally.stat().st_size < tasks and time.monotonic() < began + _RUN_S_MAX:
            time.sleep(0.01)
        done = tally.stat().st_size - first
        return done / (time.monotonic() - began), done / (tree_cpu_s(worker.pid) - cpu_before_s)


def main():
    given = [int(word) for word in sys.argv[1:]]
    tasks, rounds = (*given, *(30_000, 3)[len(given) :])
    runs = {command: [] for command in WORKERS}
    for _ in range(rounds):
        for command, found in runs.items():
            found.append(measure(command, tasks))
    medians = [[statistics.median(each) for each in zip(*found, strict=True)] for found in runs.values()]
    for command, (by_clock, by_cpu) in zip(WORKERS, medians, strict=True):
        print(f"{command:40} {by_clock:8,.0f} tasks per second {by_cpu:8,.0f} per second of CPU time")
    ratios = [ours / max(theirs) for ours, *theirs in zip(*medians, strict=True)]
    print(f"beside the best of Celery: {ratios[0]:.1f} times by the clock, {ratios[1]:.1f} times by CPU time")
    return min(ratios) < _RATIO_MIN


if __name__ == "__main__":
    sys.exit(main())
