"""The first four levels of the suites on SQL databases. The fifth counts round trips, and a transaction takes several."""

from pathlib import Path
from typing import ClassVar

import pytest

from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.testing import backend_suite, broker_suite, bus_suite, joins_suite, kv_suite
from servers.sql import sql

_EMPTY = """
DO $$ DECLARE name text; BEGIN
    FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = '{0}' AND tablename <> 'celeriac_schema' LOOP
        EXECUTE 'DELETE FROM {0}.' || name;
    END LOOP;
END $$
"""


class _Sql:
    bad_urls = ("db+postgresql://localhost:port/x", "db+firebird://localhost/x", "db+sqlite:///{folder}/no/such.db")
    fixture = ""

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, request):
        cls.server = request.getfixturevalue(cls.fixture) if cls.fixture else None


class OnPostgres(_Sql):
    fixture = "postgres_server"

    free: ClassVar[dict[str, list[str]]] = {}
    """By server, the URLs of schemas that no test uses. Emptying tables costs much less than creating them."""

    def new_url(self, folder: Path) -> str:
        free = self.free.setdefault(self.server.root, [])
        url = free.pop() if free else self.server.new_schema()
        self._stack.callback(free.append, url)
        sql(self.server.root, _EMPTY.format(url.rpartition("=")[2]))
        return url


@pytest.mark.proof
class OnPgBouncer(OnPostgres):
    fixture = "pgbouncer_server"


@pytest.mark.proof
class OnMariaDb(_Sql):
    fixture = "mariadb_server"

    def new_url(self, folder: Path) -> str:
        return self.server.new_database()


@pytest.mark.proof
class OnSqlite(_Sql):
    def new_url(self, folder: Path) -> str:
        return f"db+sqlite:///{folder}/store.db"


class Results(
    backend_suite.BackendStorageTests,
    backend_suite.BackendWaitTests,
    backend_suite.BackendWatchTests,
    backend_suite.BackendConcurrencyTests,
    backend_suite.BackendModelTests,
):
    adapter = SqlBackend


class Keys(kv_suite.KvStorageTests, kv_suite.KvAtomicTests, kv_suite.KvConcurrencyTests, kv_suite.KvModelTests):
    adapter = SqlBackend


class Chords(joins_suite.JoinsCountingTests, joins_suite.JoinsConcurrencyTests, joins_suite.JoinsModelTests):
    adapter = SqlBackend


class Queues(
    broker_suite.BrokerContractTests,
    broker_suite.BrokerModelTests,
    broker_suite.BrokerConcurrencyTests,
    broker_suite.BrokerCrashTests,
):
    adapter = SqlBroker
    backend_adapter = SqlBackend


class Topics(bus_suite.BusDeliveryTests):
    adapter = SqlBroker
    shared = True


# Every suite on every database, as TestQueuesOnPostgres and so on.
for _suite in (Results, Keys, Chords, Queues, Topics):
    for _database in (OnPostgres, OnPgBouncer, OnMariaDb, OnSqlite):
        _name = f"Test{_suite.__name__}{_database.__name__}"
        globals()[_name] = type(_name, (_database, _suite), {})
