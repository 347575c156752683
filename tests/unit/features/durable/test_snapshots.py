"""A snapshot notices a change of plain data in public fields, and no other."""

from collections import deque
from dataclasses import dataclass
from datetime import date
from functools import cached_property
from typing import Any, NamedTuple

import msgspec
import pytest

from celeriac._features.durable.snapshots import Snapshot


@dataclass
class Deps:
    data: Any = None
    _cache: Any = None

    @cached_property
    def prices(self):
        return {"tea": 3}


class Record(msgspec.Struct):
    data: Any


class Pair(NamedTuple):
    data: Any


class Client:
    def __init__(self):
        self.requests = []

    @cached_property
    def session(self):
        return 7


def model(data):
    return pytest.importorskip("pydantic").create_model("Model", data=(Any, ...))(data=data)


def model_with_extras(data):
    pydantic = pytest.importorskip("pydantic")
    return pydantic.create_model("Model", __config__=pydantic.ConfigDict(extra="allow"))(data=data)


def validated_dataclass(data):
    @pytest.importorskip("pydantic").dataclasses.dataclass
    class Validated:
        data: Any

    return Validated(data)


HOLDERS = [Deps, Record, Pair, model, model_with_extras, validated_dataclass]


@pytest.mark.parametrize("inner", [*HOLDERS, lambda data: {1: data}, lambda data: [data], lambda data: deque([data])])
@pytest.mark.parametrize("outer", HOLDERS)
def test_a_change_at_any_depth_names_its_field(outer, inner):
    items = ["tea"]
    snapshot = Snapshot(outer(inner(items)))
    assert snapshot.find_change() is None

    items[0] = "cup"
    assert snapshot.find_change() == ".data"


@pytest.mark.parametrize(
    ("data", "change"),
    [
        ({"tea"}, lambda deps: deps.data.add("cup")),
        (bytearray(), lambda deps: deps.data.append(1)),
        ({"tea": 1}, lambda deps: deps.data.clear()),
        (date(2027, 1, 4), lambda deps: setattr(deps, "data", date(2027, 1, 5))),
        (None, lambda deps: setattr(deps, "data", Client())),
    ],
)
def test_each_kind_of_plain_data_is_read(data, change):
    deps = Deps(data)
    snapshot = Snapshot(deps)
    change(deps)
    assert snapshot.find_change() == ".data"


def test_a_dictionary_is_read_without_naming_its_keys():
    deps = {}
    snapshot = Snapshot(deps)
    deps["secret"] = 1
    assert snapshot.find_change() == ""


def test_private_names_cached_properties_and_plain_classes_are_left_out():
    inner, client, mapping = Deps(), Client(), {}
    deps = Deps([inner, client, mapping])
    snapshot = Snapshot(deps)

    deps._cache = deps.prices
    inner._cache = inner.prices
    mapping["_cache"] = 1
    client.requests.append("GET")
    assert snapshot.find_change() is None


def test_a_plain_class_is_read_on_request():
    client = Client()
    snapshot = Snapshot(client, reads_any_class=True)
    assert client.session
    assert snapshot.find_change() is None

    client.requests.append("GET")
    assert snapshot.find_change() == ".requests"


def test_a_row_that_its_session_expires_has_not_changed():
    orm = pytest.importorskip("sqlalchemy.orm")

    class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class User(Base):
        __tablename__ = "user"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    user = User(7)
    snapshot = Snapshot(Deps(user))
    del vars(user)["id"]
    assert snapshot.find_change() is None


def test_cycles_and_values_that_are_unequal_to_themselves_are_no_change():
    ring = [float("nan")]
    ring += [ring, ring, ring]
    assert Snapshot(Deps(ring)).find_change() is None
    assert Snapshot(Deps(float("nan"))).find_change() is None
