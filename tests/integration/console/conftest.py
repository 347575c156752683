"""A worker that records the task history, and a client of it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac.history import TaskRun
from celeriac.result import diagnosis
from integration.console.shop_jobs import make_app
from integration.worker.conftest import Worker
from waiting import SCALE, eventually

WAIT_S = 30 * SCALE
NODE = "shop@test"


@contextmanager
def shop_on(folder: Path, broker: str, backend: str = "") -> Iterator[tuple[Celeriac, Worker]]:
    """Run a worker for `shop_jobs`, and yield an app with the same tasks."""
    shutil.copy(Path(__file__).with_name("shop_jobs.py"), folder)
    urls = {"CELERY_BROKER_URL": broker, "CELERY_RESULT_BACKEND": backend or broker}
    worker = Worker(folder, "-c", "2", "-n", NODE, "--task-history", app="shop_jobs", environment=urls)
    try:
        with make_app(broker=broker, backend=backend or broker) as app:
            yield app, worker.ready()
    finally:
        if worker.process.poll() is None:
            worker.kill_all()


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celeriac]:
    """An app on SQLite whose worker runs for the whole module."""
    folder = tmp_path_factory.mktemp("shop")
    with shop_on(folder, f"sqlite:///{folder}/celeriac.db") as (app, _):
        yield app


@pytest.fixture(autouse=True)
def generous_wait(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """What workers answer must not depend on the speed of the machine. On RabbitMQ the whole time is waited out."""
    monkeypatch.setattr(diagnosis, "REPLY_TIMEOUT_S", SCALE if "rabbit" in request.node.name else WAIT_S)


def runs_of(app: Celeriac, task_id: str, count: int = 1) -> list[TaskRun]:
    """Wait until the history has `count` runs of a task, and return them."""
    eventually(lambda: len(app.history.runs(task_id)) >= count, WAIT_S)
    return app.history.runs(task_id)
