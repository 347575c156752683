import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac_conformance.backend_suite import BackendSuite
from celeriac_conformance.broker_suite import BrokerSuite
from celeriac_conformance.bus_suite import BusSuite
from celeriac_conformance.chord_suite import ChordSuite
from celeriac_conformance.kv_suite import KvSuite
from conformance.probes import SqliteProbe
from support.untidy.suites import Untidy

pytestmark = pytest.mark.slow


@pytest.mark.proof_methods("random_histories")  # the memory store runs them on the same code
class _Sqlite(Untidy):
    bad_urls = ("sqlite:///{folder}/missing/q.db", "sqlite://", "sqlite:///{folder}")

    def new_url(self, folder: Path) -> str:
        return f"sqlite:///{folder}/q.db"

    def cost_probe(self, adapter):
        return SqliteProbe(adapter)


class TestSqliteBroker(_Sqlite, BrokerSuite):
    adapter = SqliteBroker
    backend_adapter = SqliteBackend

    def store_contents(self):
        with closing(sqlite3.connect(self.url.removeprefix("sqlite:///"))) as conn:
            rows = conn.execute("select data from message union all select 'lane-' || key from ordered")
            return repr(rows.fetchall())


class TestSqliteBackend(_Sqlite, BackendSuite):
    adapter = SqliteBackend


class TestSqliteBus(_Sqlite, BusSuite):
    adapter = SqliteBroker
    shared = True


class TestSqliteKv(_Sqlite, KvSuite):
    adapter = SqliteBackend


class TestSqliteChords(_Sqlite, ChordSuite):
    adapter = SqliteBackend
