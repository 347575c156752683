"""The first four levels of the suites on SQL databases, and the fifth on PostgreSQL."""

import subprocess
import sys
from pathlib import Path
from typing import ClassVar

import pytest

from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac_conformance import backend_suite, broker_suite, bus_suite, chord_suite, kv_suite
from support.servers.sql import sql
from support.sql_probe import SqlProbe
from support.untidy.suites import Untidy

pytestmark = pytest.mark.slow

_EMPTY = """
DO $$ DECLARE name text; BEGIN
    FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = '{0}' AND tablename <> 'celeriac_schema' LOOP
        EXECUTE 'DELETE FROM {0}.' || name;
    END LOOP;
END $$
"""


# Each client process and each history costs about a second with SQLAlchemy.
@pytest.mark.proof_methods("(?<!killed_)process|death_of|random_histories|thousands|many_threads|many_keys_expire")
class _Sql(Untidy):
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


class OnMySql(OnMariaDb):
    fixture = "mysql_server"


@pytest.mark.proof
class OnPsycopg2(OnPostgres):
    def new_url(self, folder: Path) -> str:
        pytest.importorskip("psycopg2", reason="test_sql_older_releases.py runs this test with psycopg2")
        return super().new_url(folder).replace("postgresql:", "postgresql+psycopg2:")


@pytest.mark.proof
class OnSqlite(_Sql):
    def new_url(self, folder: Path) -> str:
        return f"db+sqlite:///{folder}/store.db"


class Results(
    backend_suite.BackendTransferTests,
    backend_suite.BackendStorageTests,
    backend_suite.BackendWaitTests,
    backend_suite.BackendWatchTests,
    backend_suite.BackendConcurrencyTests,
    backend_suite.BackendModelTests,
):
    adapter = SqlBackend


@pytest.mark.proof
class Keys(kv_suite.KvStorageTests, kv_suite.KvAtomicTests, kv_suite.KvConcurrencyTests, kv_suite.KvModelTests):
    adapter = SqlBackend


class Chords(
    chord_suite.ChordCountingTests,
    chord_suite.ChordResumingTests,
    chord_suite.ChordConcurrencyTests,
    chord_suite.ChordModelTests,
):
    adapter = SqlBackend


class Queues(
    broker_suite.BrokerContractTests,
    broker_suite.BrokerModelTests,
    broker_suite.BrokerConcurrencyTests,
    broker_suite.BrokerCrashTests,
):
    adapter = SqlBroker
    backend_adapter = SqlBackend


@pytest.mark.proof
class Topics(bus_suite.BusDeliveryTests):
    adapter = SqlBroker
    shared = True


SUITES = (Results, Keys, Chords, Queues, Topics)

# Every suite on every database, as TestQueuesOnPostgres and so on.
for _suite in SUITES:
    for _database in (OnPostgres, OnPgBouncer, OnPsycopg2, OnMariaDb, OnMySql, OnSqlite):
        _name = f"Test{_suite.__name__}{_database.__name__}"
        globals()[_name] = type(_name, (_database, _suite), {})


@pytest.mark.proof
class _Costs(OnPostgres):
    adapter = SqlBackend

    def cost_probe(self, adapter):
        return SqlProbe(adapter)


class TestCostsOfResults(_Costs, backend_suite.BackendCostTests):
    pass


class TestCostsOfKeys(_Costs, kv_suite.KvCostTests):
    pass


class TestCostsOfChords(_Costs, chord_suite.ChordCostTests):
    pass


class TestCostsOfQueues(_Costs, broker_suite.BrokerCostTests):
    adapter = SqlBroker
    backend_adapter = SqlBackend


class TestCostsOfTopics(_Costs, bus_suite.BusCostTests):
    adapter = SqlBroker
    shared = True


@pytest.mark.proof
@pytest.mark.timeout(3600)
def test_the_suites_pass_on_django():
    pytest.importorskip("django", reason="django:// needs Django")
    suites = Path(__file__).with_name("django_suites.py")
    subprocess.run([sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", "", suites], check=True)
