"""The CPU time that a worker on Kafka takes for an empty task, alone and beside waiting countdowns.

Usage: PYTHONPATH=tests:conformance/src .venvs/adapters/bin/python -m bench.kafka_countdowns [COUNTDOWNS] [TASKS]

Tasks are sent one by one, 50 in a second, so that each pays for its own commits and the worker's periodic work counts.
The exit code is 1 if a task costs over 1.5 times as much beside the countdowns, or if the worker does not stop in order.
"""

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

_PAUSE_S = 0.02
_WAIT_S = 120
_RATIO_MAX = 1.5


def measure(countdowns, tasks, delay_topics):
    """Return the CPU seconds of a task alone and beside the countdowns, and the seconds that the stop takes."""
    settings = {
        "broker_url": f"confluentkafka://127.0.0.1:{catalog.port_of('kafka')}",
        "broker_transport_options": {"delay_topics": delay_topics},
        "task_default_queue": f"bench-{uuid.uuid4().hex}",
        "worker_enable_remote_control": False,
        "worker_lease_s": 30,
    }
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stage = harness.AdapterSite(Path(folder), settings, stack)
        tally = Path(folder, "tally")
        tally.touch()
        worker = stage.begin("celeriac", "-c", "2", log_level="error", new_interpreter=True).process

        def cpu_s_of_each(count, countdown=None):
            total = tally.stat().st_size + count
            before_s = tree_cpu_s(worker.pid)
            for _ in range(count):
                stage.task("tally").apply_async(ignore_result=True, countdown=countdown)
                time.sleep(_PAUSE_S)
            eventually(lambda: tally.stat().st_size == total, _WAIT_S)
            return (tree_cpu_s(worker.pid) - before_s) / count

        cpu_s_of_each(50)
        alone_s = cpu_s_of_each(tasks)
        with stage.app.batch():
            for _ in range(countdowns):
                stage.task("tally").apply_async(ignore_result=True, countdown=86400)
        cpu_s_of_each(50, countdown=15)  # when these have run, the worker has read past the others
        beside_s = cpu_s_of_each(tasks)
        began = time.monotonic()
        worker.terminate()
        assert worker.wait(_WAIT_S) == 0
        return alone_s, beside_s, time.monotonic() - began


def main():
    given = [int(word) for word in sys.argv[1:]]
    countdowns, tasks = (*given, *(10_000, 600)[len(given) :])
    ratios = []
    for place, delay_topics in (("the delay topic", True), ("the queue's topic", False)):
        alone_s, beside_s, stop_s = measure(countdowns, tasks, delay_topics)
        ratios.append(beside_s / alone_s)
        print(
            f"{alone_s * 1000:.2f} ms alone, {beside_s * 1000:.2f} ms beside {countdowns:,} countdowns in {place}: "
            f"{ratios[-1]:.2f} times; the stop took {stop_s:.1f} s"
        )
    return max(ratios) > _RATIO_MAX


if __name__ == "__main__":
    sys.exit(main())
