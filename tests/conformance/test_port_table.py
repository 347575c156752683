"""The parts and hooks in "Write a broker" agree with the code."""

from __future__ import annotations

import inspect
import re
from typing import NamedTuple, get_args, get_type_hints

import pytest

from celeriac._core.model.ports import Backend, Broker
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.rpc.backend import RpcBackend
from celeriac.adapters.extra.filesystem.backend import FileBackend
from celeriac.adapters.extra.filesystem.broker import FileBroker
from celeriac.adapters.extra.remote.client import RemoteBackend, RemoteBroker
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from support.paths import ROOT

PAGE = ROOT / "docs/extending/write-a-broker.md"


class Part(NamedTuple):
    base: type
    attribute: str
    port: type


def declared_parts() -> dict[str, Part]:
    """Return the attributes of `Broker` and `Backend` that may be None, by their name in the table."""
    parts = {}
    for base in (Broker, Backend):
        for attribute, annotation in get_type_hints(base).items():
            if type(None) in get_args(annotation):
                port, _ = get_args(annotation)
                parts[f"{base.__name__}.{attribute}"] = Part(base, attribute, port)
    return parts


PARTS = declared_parts()


class WithoutTransport:
    """What a transport adds to the served adapters, apart from the connection class, which needs its driver."""

    name = "served"
    default_port = 1


class ServedBroker(WithoutTransport, RemoteBroker):
    pass


class ServedBackend(WithoutTransport, RemoteBackend):
    pass


@pytest.fixture(scope="module")
def adapters(tmp_path_factory):
    """The unopened broker and backend that each name in the table stands for."""
    folder = tmp_path_factory.mktemp("parts")
    sqlite = f"sqlite:///{folder}/store.db"
    postgresql = "postgresql://localhost/store"
    return {
        "SQLite": (SqliteBroker(sqlite, {}), SqliteBackend(sqlite, {})),
        "SQL": (SqlBroker(postgresql, {}), SqlBackend(postgresql, {})),
        "Redis": (RedisBroker("redis://localhost", {}), RedisBackend("redis://localhost", {})),
        "RabbitMQ": (AmqpBroker("amqp://localhost", {}), RpcBackend("rpc://localhost", {})),
        "served": (ServedBroker("served://localhost", {}), ServedBackend("served://localhost", {})),
        "base classes": (FileBroker(f"filesystem://{folder}", {}), FileBackend(folder.as_uri(), {})),
    }


def section(heading: str) -> str:
    return PAGE.read_text().partition(f"\n### {heading}\n")[2].partition("\n#")[0]


def rows() -> list[list[str]]:
    """Return the cells of each row of the table of parts."""
    return [row.split(" | ") for row in re.findall(r"^\| (`.*) \|$", section("Parts"), re.MULTILINE)]


def test_the_table_of_parts_has_each_attribute_with_its_port():
    listed = [(attribute, port) for attribute, port, _, _ in rows()]
    assert listed == [(f"`{name}`", f"`{part.port.__name__}`") for name, part in PARTS.items()]
    assert len(listed) <= 12


@pytest.mark.parametrize("name", PARTS)
def test_a_row_names_the_adapters_that_have_its_part(name, adapters):
    part = PARTS[name]
    found = []
    for label, (broker, backend) in adapters.items():
        held = getattr(broker if part.base is Broker else backend, part.attribute)
        if held is not None:
            found.append(label)
    listed = {attribute: labels for attribute, _, _, labels in rows()}
    assert listed[f"`{name}`"] == ", ".join(found)


def test_the_list_of_hooks_has_each_method_of_an_adapter_that_has_a_default():
    hooks = {
        name
        for base in (Broker, Backend)
        for name, _ in inspect.getmembers(base, inspect.isfunction)
        if name not in base.__abstractmethods__ and not name.startswith("_")
    }
    assert set(re.findall(r"`(\w+)`", section("Hooks"))) == hooks
