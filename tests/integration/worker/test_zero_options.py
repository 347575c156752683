"""0 and empty values for concurrency, limits and file names mean the default or none, as in Celery."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.cli.commands.worker import _make_worker, worker
from celeriac.cli.invocation import Invocation
from celeriac.system.cores import usable_cores
from celeriac.worker.config import WorkerConfig
from support.workers import Worker

LIMITS = {
    "--time-limit": "task_time_limit",
    "--soft-time-limit": "task_soft_time_limit",
    "--max-tasks-per-child": "worker_max_tasks_per_child",
    "--max-memory-per-child": "worker_max_memory_per_child",
}
COUNTS = {
    "--concurrency": "worker_concurrency",
    "--async-slots": "worker_async_slots",
    "--prefetch-multiplier": "worker_prefetch_multiplier",
}

PROGRAM = """
from celeriac import Celeriac

app = Celeriac("zeros", worker_concurrency=1)


def limits(self):
    return [self.request.time_limit, self.request.soft_time_limit]


app.task(name="zero", bind=True, time_limit=0, soft_time_limit="")(limits)
app.task(name="limited", bind=True, time_limit=600, soft_time_limit=500)(limits)
"""


def config(*words: str, **settings: Any) -> WorkerConfig:
    with Celeriac(broker="memory://", set_as_current=False) as app:
        app.config_from_object(settings)
        return _make_worker(Invocation(), app, worker.make_context("worker", [*words]).params).config


@pytest.mark.parametrize(("option", "setting"), [*LIMITS.items(), *COUNTS.items()])
def test_an_empty_value_counts_as_not_given(option, setting):
    assert config(f"{option}=", **{setting: 7}) == config(**{setting: 7}) != config()
    assert config(**{setting: ""}) == config()


@pytest.mark.parametrize(("option", "setting"), LIMITS.items())
def test_a_limit_of_zero_disables_the_limit(option, setting):
    assert config(f"{option}=0", **{setting: 7}) == config(**{setting: 0}) == config()


@pytest.mark.parametrize(("option", "setting"), COUNTS.items())
def test_a_count_of_zero_on_the_command_line_leaves_it_to_the_setting(option, setting):
    assert config(f"{option}=0", **{setting: 7}) == config(**{setting: 7})


def test_zero_in_a_setting_is_the_default():
    assert config(worker_concurrency=0).policy.pools[0].children == usable_cores()
    assert config("--heartbeat-interval=0", worker_async_slots=0, task_body_bytes_max=0) == config()


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celeriac]:
    """A client of a worker that gets zeros and empty values from its command line and its environment."""
    folder: Path = tmp_path_factory.mktemp("zeros")
    (folder / "zeros.py").write_text(PROGRAM)
    options = ("--concurrency=0", "--logfile=", "--pidfile=", "--time-limit=0", "--max-tasks-per-child=")
    environment = {"CELERY_WORKER_SOFT_TIME_LIMIT": "0", "CELERY_WORKER_MAX_MEMORY_PER_CHILD": "0"}
    running = Worker(folder, *options, environment=environment, app="zeros")
    try:
        running.ready()
        with Celeriac(broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False) as app:
            yield app
    finally:
        running.kill_all()


@pytest.mark.parametrize("nothing", [0, ""])
def test_zero_or_empty_time_limits_of_tasks_and_calls_are_not_set(client, nothing):
    options = {"time_limit": nothing, "soft_time_limit": nothing}
    assert client.send_task("zero", **options).get(timeout=60) == [None, None]
    assert client.send_task("limited", **options).get(timeout=60) == [600, 500]
