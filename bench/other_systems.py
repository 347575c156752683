"""Celeriac and Celery on the further systems, in the same run: the worker's rate, and its requests to SQS.

Usage: .venvs/adapters/bin/python -m bench.other_systems memcached|mongodb_broker|mongodb_store|sqs [TASKS] [ROUNDS]

A backlog is sent first. The time runs from the first result to the last, so that startup is not counted.
"""

import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path

from adapters import harness
from support.servers import catalog


def requests_so_far(system):
    """Return the number of requests to moto, by operation."""
    if system.server != "moto":
        return Counter()
    logs = Path(tempfile.gettempdir()).glob("celeriac-moto-*/server.log")
    address = f"127.0.0.1:{catalog.port_of('moto')}"
    return Counter(
        re.findall(r"operation (\w+)", "".join(text for text in map(Path.read_text, logs) if address in text))
    )


def measure(system, library, tasks, more):
    """Return the tasks per second, and the worker's requests to moto per task."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        settings = {"result_backend": Path(folder).as_uri(), "worker_enable_remote_control": False, **more}
        settings |= system.fresh(Path(folder))
        if (system.server, system.role) == ("mongodb", "broker"):
            settings["result_backend"] = settings["broker_url"]
        stage = harness.AdapterSite(Path(folder), settings, stack)
        at_first = requests_so_far(system)
        with stage.app.batch():
            results = [stage.task("add", number, 1).delay() for number in range(tasks)]
        before = requests_so_far(system)
        stage.begin(library, "-c", "2", log_level=None, new_interpreter=True)
        results[0].get(60, interval=0.005)
        began = time.monotonic()
        results[-1].get(200, interval=0.02)
        rate, working = tasks / (time.monotonic() - began), requests_so_far(system) - before
        if working:
            print(f"{library} worker: {dict(working)}; Celeriac's client, in one batch: {dict(before - at_first)}")
        return rate, working.total() / tasks


def main():
    name, given = sys.argv[1], [int(word) for word in sys.argv[2:]]
    tasks, rounds = (*given, *(1000, 3)[len(given) :])
    system, more = import_module(f"adapters.test_{name}").SYSTEM, {}
    with ExitStack() as stack:
        if system.role == "store":
            port = catalog.free_port()
            redis = subprocess.Popen(["redis-server", "--port", str(port), "--save", ""], stdout=subprocess.DEVNULL)
            stack.callback(lambda: (redis.kill(), redis.wait()))
            while not catalog.accepts(catalog.Run(Path(), Path(), port)):
                time.sleep(0.05)
            more = {"broker_url": f"redis://127.0.0.1:{port}/0"}
        runs = {"celeriac": [], "celery": []}
        for number in range(rounds):
            for library, found in runs.items():
                found.append(measure(system, library, tasks, {**more, "task_default_queue": f"{library}{number}"}))
    medians = {
        library: [statistics.median(each) for each in zip(*found, strict=True)] for library, found in runs.items()
    }
    print("tasks per second, requests per task:", json.dumps(medians))
    print("ratios:", [round(ours / theirs, 2) for ours, theirs in zip(*medians.values(), strict=True) if theirs])


if __name__ == "__main__":
    main()
