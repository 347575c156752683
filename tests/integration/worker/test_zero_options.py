"""0 and empty values for concurrency, limits and file names mean the default or none, as in Celery."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.system.cores import usable_cores
from celeriac._settings.defaults import SETTINGS
from celeriac.cli.commands.worker import WorkerOptions, _make_worker, worker
from celeriac.cli.invocation import Invocation
from celeriac.worker.config import WorkerConfig
from support.deploy import deployed, url_of
from support.waiting import WAIT_S
from support.workers import Worker

pytestmark = pytest.mark.slow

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
        options = WorkerOptions(**worker.make_context("worker", [*words]).params)
        return _make_worker(Invocation(), app, options, {}).config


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


@pytest.mark.one_store
@pytest.mark.parametrize("store", ["sqlite", "redis", "postgres", pytest.param("rabbit", marks=pytest.mark.proof)])
def test_a_worker_runs_with_none_in_every_setting_that_allows_it(store, request, tmp_path):
    url = url_of(request, store, tmp_path)
    used = [each for each in SETTINGS.values() if each.status == "used" and each.default is not None]
    settings = {each.name: None for each in used if str(each.kind).endswith("?")}
    settings |= {"broker_url": url, "result_backend": f"sqlite:///{tmp_path}/results.db" if store == "rabbit" else url}
    (tmp_path / "fixed").touch()
    with deployed(tmp_path, "-E", "-B", **settings) as app:
        assert app.tasks["shop.charge"].delay(7).get(WAIT_S)
        assert app.control.ping(timeout=WAIT_S, limit=1)


def test_dead_letters_without_a_limit_are_kept_for_longer_than_by_default():
    with Celeriac(broker="amqp://box//", dead_letter_expires_s=None, set_as_current=False) as app:
        assert app._celeriac.make_broker().dead_keep_s > 10 * 365 * 86400
