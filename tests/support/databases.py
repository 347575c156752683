"""New SQL databases, and workers on them."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from support.paths import APPS
from support.untidy.open_send import OpenSend
from support.workers import Worker


def variants(*in_proof: str, first: str = "postgres") -> list[Any]:
    """Return the parameters of a test that `make test-all` runs on the first database only."""
    return [first, *(pytest.param(name, marks=pytest.mark.proof) for name in in_proof)]


def new_url(request: pytest.FixtureRequest, name: str, folder: Path) -> str:
    """Return the URL of a database without visible tasks. On a server, it has an `OpenSend` until `request` ends."""
    if name == "postgres":
        url = request.getfixturevalue("postgres_server").new_database_with_tables()
    else:
        url = clean_url(request, name, folder)

    if name != "sqlite":  # it has one writer at a time
        keep_send_open(request, url)
    return url


def keep_send_open(request: pytest.FixtureRequest, url: str, queue: str = "celery") -> sa.Connection:
    """Hold an `OpenSend` until `request` ends, and return its connection."""
    send = OpenSend(url)
    request.addfinalizer(send.close)
    send.begin(queue)
    return send.connection


def clean_url(request: pytest.FixtureRequest, name: str, folder: Path) -> str:
    """Return the URL of a database without tables and sessions."""
    if name == "sqlite":
        return f"sqlite:///{folder}/results.db"
    if name == "psycopg2":
        pytest.importorskip("psycopg2", reason="test_sql_older_releases.py runs this test with psycopg2")
        return clean_url(request, "postgres", folder).replace("postgresql:", "postgresql+psycopg2:")
    return request.getfixturevalue(f"{name}_server").new_database()


@contextmanager
def working(folder: Path, broker: str, backend: str = "") -> Iterator[Worker]:
    """Run a worker for `sql_jobs`."""
    shutil.copy(APPS / "sql_jobs.py", folder)
    environment = {"CELERY_BROKER_URL": broker} | ({"CELERY_RESULT_BACKEND": backend} if backend else {})
    worker = Worker(folder, "-c", "2", app="sql_jobs", environment=environment)
    try:
        yield worker.ready()
    finally:
        worker.kill_all()
