"""A send whose transaction stays open, on PostgreSQL and MySQL."""

from __future__ import annotations

import time
from contextlib import closing

import sqlalchemy as sa
from msgspec.structs import replace

from celeriac._core.model.message import Message
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.broker import SqlBroker

UNCOMMITTED_ID = "uncommitted"
"""The task id of the messages of `OpenSend`."""


class OpenSend:
    """A connection that sends in a transaction, and never commits. It creates the tables that are missing."""

    def __init__(self, url: str) -> None:
        self.url = url
        with closing(SqlBroker(url, {})) as broker:
            broker.open()
            self._transactions = broker.transactions
            self._transactions.name_of(schema.message)  # after this lookup, it needs no connection of its own
        self.connection = sa.create_engine(broker.database.url, poolclass=sa.NullPool).connect()
        if self.connection.dialect.driver == "psycopg":
            self.connection.connection.dbapi_connection.prepare_threshold = None  # for PgBouncer

    def begin(self, queue: str = "celery") -> None:
        """Begin a new transaction, and send a message of each kind in it."""
        self.connection.rollback()
        message = Message(UNCOMMITTED_ID, "uncommitted", queue, b"{}", b"[]")
        kinds = ({}, {"eta_at": time.time() + 1}, {"lane": "fair"}, {"lane": "ordered", "ordered": True})
        self._transactions.publish_in(self.connection, [replace(message, **kind) for kind in kinds])
        self._transactions.announcer.stop()  # tests count threads

    def close(self) -> None:
        """Roll back and disconnect. Idempotent."""
        self.connection.close()
