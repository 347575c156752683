"""New SQL databases, and workers on them."""

from __future__ import annotations

import math
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from celeriac.adapters.sql import schema
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.model.message import Message
from support.paths import APPS
from support.workers import Worker

UNCOMMITTED_ID = "uncommitted"
"""The task id of the messages of `OpenSend`."""


def variants(*in_proof: str, first: str = "postgres") -> list[Any]:
    """Return the parameters of a test that `make test-all` runs on the first database only."""
    return [first, *(pytest.param(name, marks=pytest.mark.proof) for name in in_proof)]


class OpenSend:
    """A connection that sends in a transaction, and never commits. It creates the tables that are missing."""

    def __init__(self, url: str) -> None:
        self.url = url
        with closing(SqlBroker(url, {})) as broker:
            broker.open()
            self._transactions = broker.transactions
            self._transactions.name_of(schema.message)  # after this lookup, it needs no connection of its own
        # Consumers are not asked to poll, because that would hide a lost notification from every test.
        self._transactions.notice.renew_at = math.inf
        self.connection = sa.create_engine(broker.database.url, poolclass=sa.NullPool).connect()
        if self.connection.dialect.driver == "psycopg":
            self.connection.connection.dbapi_connection.prepare_threshold = None  # for PgBouncer

    def begin(self, queue: str = "celery") -> None:
        """Begin a new transaction, and send a message of each kind in it."""
        self.connection.rollback()
        message = Message(UNCOMMITTED_ID, "uncommitted", queue, b"{}", b"[]")
        kinds = ({}, {"eta_at": time.time() + 1}, {"lane": "fair"}, {"lane": "ordered", "ordered": True})
        self._transactions.publish_in(self.connection, [replace(message, **kind) for kind in kinds])

    def close(self) -> None:
        """Roll back and disconnect. Idempotent."""
        self.connection.close()


def new_url(request: pytest.FixtureRequest, name: str, folder: Path) -> str:
    """Return the URL of a database without visible tasks. On a server, it has an `OpenSend` until `request` ends."""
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
