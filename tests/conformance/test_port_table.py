"""The table of ports in "Write a broker" agrees with the code."""

from __future__ import annotations

import re

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.rpc.backend import RpcBackend
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, KeyValueBackend
from celeriac.adapters.base.simple_broker import SimpleBroker
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.remote.client import RemoteBackend, RemoteBroker
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.model import ports
from support.paths import ROOT

PAGE = ROOT / "docs" / "guides" / "write-a-broker.md"
PORTS = {name: port for name in ports.__all__ if getattr(port := getattr(ports, name), "_is_protocol", False)}
ADAPTERS = {
    "memory": (MemoryBroker, MemoryBackend),
    "SQLite": (SqliteBroker, SqliteBackend),
    "SQL": (SqlBroker, SqlBackend),
    "Redis": (RedisBroker, RedisBackend),
    "RabbitMQ": (AmqpBroker, RpcBackend),
    "served": (RemoteBroker, RemoteBackend),
    "`SimpleBroker`": (SimpleBroker,),
    "`KeyValueBackend`": (KeyValueBackend,),
    "`AtomicKeyValueBackend`": (AtomicKeyValueBackend,),
}
"""The name in the table -> the classes that it stands for."""


def table() -> dict[str, list[str]]:
    """Return the cells of each row after the first, by the name of the port."""
    section = PAGE.read_text().partition("\n## Ports\n")[2].partition("\n## ")[0]
    return {name: cells.split(" | ") for name, cells in re.findall(r"^\| `(\w+)` \| (.*) \|$", section, re.MULTILINE)}


def own_members(port: type) -> list[str]:
    return [name for name in (*vars(port).get("__annotations__", ()), *vars(port)) if not name.startswith("_")]


def implements(adapter: type, port: type) -> bool:
    # `facts` is set by the constructor.
    return all(hasattr(adapter, name) for base in port.__mro__ for name in own_members(base) if name != "facts")


def test_the_table_has_a_row_for_each_port():
    assert sorted(table()) == sorted(PORTS)


@pytest.mark.parametrize("name", PORTS)
def test_a_row_lists_the_members_and_bases_of_its_port(name):
    bases = [base.__name__ for base in PORTS[name].__bases__ if base.__name__ in PORTS]
    assert re.findall(r"`(\w+)`", table()[name][0]) == [*bases, *own_members(PORTS[name])]


@pytest.mark.parametrize("name", [name for name, port in PORTS.items() if getattr(port, "_is_runtime_protocol", False)])
def test_a_row_names_the_adapters_that_implement_its_port(name):
    found = [label for label, classes in ADAPTERS.items() if any(implements(each, PORTS[name]) for each in classes)]
    assert table()[name][-1] == ", ".join(found)
