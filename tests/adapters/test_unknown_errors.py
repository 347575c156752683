"""An answer that an adapter does not recognize is an unknown error, and one that it knows as an outage is not."""

import importlib

import pytest

from adapters.harness import Place
from adapters.relays import Answer, serving
from celeriac._core.model.stores.unknown_errors import is_unknown
from celeriac.exceptions import OperationalError


@pytest.mark.parametrize(("status", "is_guess"), [(500, True), (418, True), (429, False)])
@pytest.mark.parametrize("name", ["consul_store", "couchdb_store", "elasticsearch", "ironcache", "ironmq", "riak"])
def test_only_an_unrecognized_status_is_an_unknown_error(tmp_path, name, status, is_guess):
    system = importlib.import_module(f"adapters.test_{name}").SYSTEM
    pytest.importorskip(system.driver)
    with serving(lambda _: Answer(status, b"{}", {"Content-Type": "application/json"})) as port:
        adapter = system.adapter(system.settings(Place(tmp_path, port)))
        with pytest.raises(OperationalError) as caught:
            adapter.open()
            adapter.take(["q"], 1, 0.0) if system.role == "broker" else adapter.read(["a"])
        adapter.close()
    assert is_unknown(caught.value) is is_guess
