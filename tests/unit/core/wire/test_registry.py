"""Serializers that users register: found by name and content type, refused where no accept list has them."""

from __future__ import annotations

import importlib.metadata
import threading
from typing import Any

import pytest

from celeriac import serialization
from celeriac._core.model.errors import (
    CeleriacWarning,
    ContentDisallowed,
    DecodeError,
    EncodeError,
    ImproperlyConfigured,
)
from celeriac._core.wire.serialization import registry
from celeriac._core.wire.serialization.serializers import load_body, serializer_named

COMMAS = "application/x-commas"


@pytest.fixture
def commas():
    serialization.register("commas", ",".join, lambda data: data.decode().split(","), COMMAS)
    yield "commas"
    serialization.unregister("commas")


def test_a_registered_serializer_writes_and_reads_by_name_and_content_type(commas):
    assert serializer_named("commas") is serializer_named(COMMAS)
    assert serializer_named("commas").dumps(["a", "b"]) == b"a,b"
    assert load_body(b"a,b", COMMAS, accept={"commas"}) == load_body(b"a,b", COMMAS, accept={COMMAS}) == ["a", "b"]


def test_a_registered_serializer_is_read_only_where_it_is_accepted(commas):
    with pytest.raises(ContentDisallowed, match=r"'commas'; accepted are: json"):
        load_body(b"a,b", COMMAS)


def test_an_error_of_a_registered_serializer_names_it_and_the_value(commas):
    with pytest.raises(EncodeError, match=r"\[1\].*int is not commas serializable"):
        serializer_named("commas").dumps(["a", 2])
    with pytest.raises(DecodeError, match=r"not valid commas: UnicodeDecodeError"):
        load_body(b"\xff", COMMAS, accept={"commas"})


def test_a_serializer_may_have_one_direction():
    serialization.register("reads", None, bytes.decode, "application/x-reads")
    serialization.register("writes", str, None, "application/x-writes")
    with pytest.raises(EncodeError, match=r"cannot encode"):
        serializer_named("reads").dumps("a")
    with pytest.raises(DecodeError, match=r"cannot decode"):
        load_body(b"a", "application/x-writes", accept={"writes"})
    serialization.unregister("reads")
    serialization.unregister("application/x-writes")
    with pytest.raises(EncodeError, match=r"unknown serializer 'reads'"):
        serializer_named("reads")


@pytest.mark.parametrize(("name", "content_type"), [("json", "application/x-mine"), ("mine", "application/json")])
def test_json_cannot_be_replaced(name, content_type):
    with pytest.raises(ImproperlyConfigured, match=r"JSON is built in.*register_type"):
        serialization.register(name, str, str, content_type)
    with pytest.raises(ImproperlyConfigured):
        serialization.unregister("json")


def test_disabled_serializers_are_neither_written_nor_read():
    data = serializer_named("pickle").dumps([1])
    serialization.disable_insecure_serializers(allowed=["msgpack"])
    try:
        with pytest.raises(EncodeError, match=r"'pickle' is disabled"):
            serializer_named("pickle")
        with pytest.raises(ContentDisallowed, match=r"pickle: it is disabled"):
            load_body(data, "application/x-python-serialize", "binary", accept={"pickle"})
        assert serializer_named("msgpack").dumps(1) == b"\x01"
        assert serializer_named("json").dumps(1) == b"1"
    finally:
        serialization.enable_insecure_serializers()
    assert load_body(data, "application/x-python-serialize", "binary", accept={"pickle"}) == [1]


class _Entry:
    def __init__(self, name, value):
        self.name = name
        self.value = value

    def load(self):
        if isinstance(self.value, Exception):
            raise self.value
        return self.value


def test_installed_distributions_declare_serializers_as_for_kombu(monkeypatch):
    entries = {
        "kombu.serializers": [
            _Entry("declared", (str, bytes.decode, "application/x-declared", "utf-8")),
            _Entry("damaged", ImportError("no such module")),
        ]
    }
    monkeypatch.setattr(importlib.metadata, "entry_points", lambda group: entries.get(group, []))
    monkeypatch.setattr(registry, "_looked_up", [])
    with pytest.warns(CeleriacWarning, match=r"'damaged'.*could not be loaded.*no such module"):
        assert load_body(b"a", "application/x-declared", accept={"declared"}) == "a"
    serialization.unregister("declared")


def test_a_thread_that_comes_while_distributions_are_looked_through_finds_their_serializers_too(monkeypatch):
    found: list[Any] = []

    class Slow(_Entry):
        def load(self):
            if threading.current_thread() is threading.main_thread():
                other = threading.Thread(target=lambda: found.append(registry.known("application/x-slow")))
                other.start()
                other.join()
            return super().load()

    entries = {"kombu.serializers": [Slow("slow", (str, bytes.decode, "application/x-slow", "utf-8"))]}
    monkeypatch.setattr(importlib.metadata, "entry_points", lambda group: entries.get(group, []))
    monkeypatch.setattr(registry, "_looked_up", [])
    assert registry.known("application/x-slow") is not None
    serialization.unregister("slow")
    assert [one.name for one in found] == ["slow"]
