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

pytestmark = pytest.mark.filterwarnings("ignore:queue .* has no priorities")


class OnRpc(faults.OnRabbit):
    def new_url(self, folder):
        return "rpc" + super().new_url(folder).removeprefix("amqp")


# TestBrokerOnRedis, TestBackendOnRedis and so on.
for _server, _broker, _backend in (
    (faults.OnRedis, RedisBroker, RedisBackend),
    (faults.OnPostgres, SqlBroker, SqlBackend),
    (faults.OnMariaDb, SqlBroker, SqlBackend),
    (faults.OnMySql, SqlBroker, SqlBackend),
    (faults.OnSqlite, SqliteBroker, SqliteBackend),
    (faults.OnRabbit, AmqpBroker, None),
    (OnRpc, None, RpcBackend),
):
    for _suite, _adapter in ((fault_suite.BrokerFaultSuite, _broker), (fault_suite.BackendFaultSuite, _backend)):
        if _adapter is not None:
            _name = f"Test{_suite.__name__.removesuffix('FaultSuite')}{_server.__name__}"
            globals()[_name] = type(_name, (_server, _suite), {"adapter": _adapter})
