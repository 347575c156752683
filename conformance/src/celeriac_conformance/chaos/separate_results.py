"""Chaos tests of brokers that store no results. The results and the state are in a SQLite file of the test."""

from __future__ import annotations

from contextlib import closing

from celeriac.adapters.table import broker_row
from celeriac.app.base import Celeriac
from celeriac_conformance.chaos.audit.sqlite import SqliteAuditLog

BROKERS_WITHOUT_RESULTS = frozenset({"azurestoragequeues", "gcpubsub", "kafka"})
"""Names in `celeriac.adapters.table.BROKERS`."""


def results_url(url: str, folder: str) -> str:
    """Return the result backend of a chaos test on the broker `url`, whose files are in `folder`."""
    name = broker_row(url).name
    if name in BROKERS_WITHOUT_RESULTS:
        return f"sqlite:///{folder}/chaos.db"
    return "rpc://" if name == "amqp" else url


class SeparateResultsLog(SqliteAuditLog):
    """An audit log with the result writes in SQLite, the number of messages in the broker, and no claims."""

    def __init__(self, url: str, folder: str, mark: str, id_length: int) -> None:
        super().__init__(f"{folder}/chaos.db", mark, id_length)
        self._queue = mark.rstrip("-")
        self._app = Celeriac("audit", broker=url, backend=results_url(url, folder), set_as_current=False)

    def open(self) -> None:
        """Create the tables of the results, and start logging."""
        backend = self._app._celeriac.make_backend()
        assert backend is not None
        with closing(backend):
            backend.open()
        super().open()

    def completed(self) -> int:
        """Return the number of tasks with a result. A task that ran twice must not stand in for one that has not run."""
        query = "select count(distinct id) from audit_record"
        return self._connection.read(lambda conn: int(conn.execute(query).fetchone()[0]))

    def sees_claimed(self) -> bool:
        """Return whether `waiting` includes the messages that workers hold."""
        with closing(self._app._celeriac.make_broker()) as broker:
            return broker.facts.depth_counts_all

    def waiting(self) -> int:
        """Return the number of messages in the test's queue."""
        with closing(self._app._celeriac.make_broker()) as broker:
            broker.open()
            assert broker.admin is not None
            return sum(each.ready + each.delayed + each.claimed for each in broker.admin.depth([self._queue]))
