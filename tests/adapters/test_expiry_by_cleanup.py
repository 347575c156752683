"""Stores without expiry of their own hide an expired result, and delete it in the cleanup."""

import importlib
from contextlib import closing

import pytest

from celeriac._core.model.message import Record
from support.waiting import eventually


@pytest.mark.parametrize(
    "name", ["arangodb", "azure_blob", "consul_store", "couchdb_store", "elasticsearch", "gcs", "riak", "s3", "tyrant"]
)
def test_an_expired_result_is_hidden_and_then_deleted(name, tmp_path):
    system = importlib.import_module(f"adapters.test_{name}").SYSTEM
    with closing(system.adapter(system.fresh(tmp_path))) as store:
        store.open()
        store.write([Record("old/~ one", "SUCCESS", b"1", 0.1), Record("new", "SUCCESS", b"2", 3600)])
        eventually(lambda: store.read(["old/~ one"]) == [None])
        store.cleanup()
        assert store.read(["new"])[0].payload == b"2"
        if name != "tyrant":  # it cannot list its keys
            assert list(store._keys(store.prefix)) == [store._record_key("new")]
