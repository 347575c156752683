"""Task statistics leave empty tasks 95% of their rate. CPU time is compared, because it depends less on other load."""

from __future__ import annotations

import shutil
from pathlib import Path
from statistics import median

import pytest

from celeriac import Celeriac
from support.databases import clean_url
from support.paths import APPS
from support.waiting import eventually
from support.workers import Worker

pytestmark = [pytest.mark.proof, pytest.mark.alone, pytest.mark.timeout(1800)]

TASKS = 8000
ROUNDS = 100
"""One round varies by about 4%, which is as much as the cost. The median of these varies by about 0.5%."""


def cpu_ns(worker: Worker) -> int:
    files = [file for pid in worker.tree() for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files)


@pytest.mark.parametrize("server", ["redis", "sqlite", "postgres"])
def test_empty_tasks_keep_their_rate(request, tmp_path, server):
    urls = {"redis": lambda: request.getfixturevalue("redis_url"), "sqlite": lambda: f"sqlite:///{tmp_path}/c.db"}
    url = urls[server]() if server in urls else clean_url(request, server, tmp_path)
    shutil.copy(APPS / "stats_jobs.py", tmp_path)
    workers = {}
    for queue, is_off in (("on", ""), ("off", "1")):
        options = ("-c", "1", "-Q", queue, "-n", queue, "-l", "warning")
        environment = {"CELERY_BROKER_URL": url, "NO_STATS": is_off, "PYTHONHASHSEED": "1"}
        workers[queue] = Worker(tmp_path, *options, app="stats_jobs", environment=environment).ready()
        request.addfinalizer(workers[queue].kill_all)
    with Celeriac(broker=url, set_as_current=False) as app:
        queues = app.operations.queues

        def run_round(order: list[str]) -> float:
            """Let both workers drain a backlog at the same time, so that they meet the same load."""
            for queue in workers:
                queues.pause(queue)
            with app.batch():
                for queue in order * TASKS:
                    app.send_task("empty", queue=queue, ignore_result=True)
            before = {queue: cpu_ns(worker) for queue, worker in workers.items()}
            for queue in order:
                queues.resume(queue)
            eventually(lambda: not any(each.ready + each.blocked + each.running for each in queues.list()), 120)
            used_ns = {queue: cpu_ns(worker) - before[queue] for queue, worker in workers.items()}
            print({queue: f"{each / TASKS / 1000:.1f} µs a task" for queue, each in used_ns.items()})
            return used_ns["off"] / used_ns["on"]

        share = median([run_round(sorted(workers, reverse=number % 2 == 0)) for number in range(ROUNDS)])
        print(f"{server}: {share:.1%} of the rate")
        eventually(lambda: [each.runs for each in app.operations.stats.list()] == [TASKS * ROUNDS], 30)
    assert share >= 0.95
