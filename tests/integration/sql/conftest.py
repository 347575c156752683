"""Databases, clients and workers for the tests on SQL databases."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.adapters.sql.broker import SqlBroker
from integration.worker.conftest import Worker
from waiting import SCALE

WAIT_S = 30 * SCALE


def variants(*in_proof: str, first: str = "postgres") -> list[Any]:
    """Return the parameters of a test that `make test` runs on the first database only."""
    return [first, *(pytest.param(name, marks=pytest.mark.proof) for name in in_proof)]


def new_url(request: pytest.FixtureRequest, name: str, folder: Path) -> str:
    """Return the URL of an empty database."""
    if name == "sqlite":
        return f"sqlite:///{folder}/results.db"
    if name == "psycopg2":
        pytest.importorskip("psycopg2", reason="test_sql_older_releases.py runs this test with psycopg2")
        return new_url(request, "postgres", folder).replace("postgresql:", "postgresql+psycopg2:")
    return request.getfixturevalue(f"{name}_server").new_database()


@contextmanager
def working(folder: Path, broker: str, backend: str = "") -> Iterator[Worker]:
    """Run a worker for `sql_jobs`."""
    shutil.copy(Path(__file__).with_name("sql_jobs.py"), folder)
    environment = {"CELERY_BROKER_URL": broker} | ({"CELERY_RESULT_BACKEND": backend} if backend else {})
    worker = Worker(folder, "-c", "2", app="sql_jobs", environment=environment)
    try:
        yield worker.ready()
    finally:
        if worker.process.poll() is None:
            worker.kill_all()


@pytest.fixture
def make_app() -> Iterator[Callable[..., Celeriac]]:
    """Create apps from a broker, a backend and settings. They are closed after the test."""
    apps: list[Celeriac] = []

    def make(broker: str = "memory://", backend: str | None = None, **settings: Any) -> Celeriac:
        apps.append(Celeriac("client", broker=broker, backend=backend, set_as_current=False))
        apps[-1].conf.update(settings)
        return apps[-1]

    yield make
    for app in apps:
        app.close()


@pytest.fixture
def opened():
    """Open brokers or backends from a URL and options. They are closed after the test."""
    adapters = []

    def open_adapter(url, kind=SqlBroker, **options):
        adapters.append(adapter := kind(url, {"lease_s": 600, **options}))
        adapter.open()
        return adapter

    yield open_adapter
    for adapter in adapters:
        adapter.close()
