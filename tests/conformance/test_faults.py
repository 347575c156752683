"""The fault suite on Redis and PostgreSQL, and in `make proof` on RabbitMQ, MariaDB, MySQL and SQLite."""

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.rpc.backend import RpcBackend
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac_conformance import fault_suite
from support.servers import faults

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:queue .* has no priorities")]


class OnRpc(faults.OnRabbit):
    def new_url(self, folder):
        return "rpc" + super().new_url(folder).removeprefix("amqp")


@pytest.mark.proof_methods("causes_no_error|stay_silent")  # CI tests these through workers
class BrokerFaults(fault_suite.BrokerFaultSuite):
    pass


class TestBrokerOnRedis(faults.OnRedis, BrokerFaults):
    adapter = RedisBroker


class TestBackendOnRedis(faults.OnRedis, fault_suite.BackendFaultSuite):
    adapter = RedisBackend


class TestBrokerOnPostgres(faults.OnPostgres, BrokerFaults):
    adapter = SqlBroker


@pytest.mark.proof_methods("test_each_call")  # CI tests this on Redis
class TestBackendOnPostgres(faults.OnPostgres, fault_suite.BackendFaultSuite):
    adapter = SqlBackend


class TestBrokerOnMariaDb(faults.OnMariaDb, BrokerFaults):
    adapter = SqlBroker


class TestBackendOnMariaDb(faults.OnMariaDb, fault_suite.BackendFaultSuite):
    adapter = SqlBackend


class TestBrokerOnMySql(faults.OnMySql, BrokerFaults):
    adapter = SqlBroker


class TestBackendOnMySql(faults.OnMySql, fault_suite.BackendFaultSuite):
    adapter = SqlBackend


class TestBrokerOnSqlite(faults.OnSqlite, BrokerFaults):
    adapter = SqliteBroker


class TestBackendOnSqlite(faults.OnSqlite, fault_suite.BackendFaultSuite):
    adapter = SqliteBackend


class TestBrokerOnRabbit(faults.OnRabbit, BrokerFaults):
    adapter = AmqpBroker


class TestBackendOnRpc(OnRpc, fault_suite.BackendFaultSuite):
    adapter = RpcBackend
