"""Setting and reading weights, and how a node follows them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from celeriac import Celeriac, Limit
from celeriac._core.limits.lanes import FAIR, keyed_lane, lane_within
from celeriac._core.limits.weights import StoredWeight, WeightReader, store_weight
from celeriac.exceptions import NoEffectWarning
from celeriac.operations import InvalidArgument, NotFound

ACME = keyed_lane(FAIR, {"tenant": "acme"}, b"")


def make_app(folder, **settings):
    app = Celeriac("weights", broker=f"sqlite:///{folder}/tasks.db", set_as_current=False, **settings)

    @app.task(fair_by="tenant", then_by="upload", limits=[Limit("each", rate="1/s", by="account")], shared=False)
    def export(tenant, upload, account):
        pass

    @app.task(fair_by=("shop", "region"), shared=False)
    def ship(shop, region):
        pass

    return app


@pytest.fixture
def app(tmp_path):
    with make_app(tmp_path) as made:
        yield made


@pytest.fixture
def queues(app):
    return app.operations.queues


@pytest.fixture
def kv(app):
    return app._celeriac.state_store.open("a test")


class ReadKeys:
    """Notes the keys that are read from a store."""

    def __init__(self, kv):
        self.keys = []
        self._kv = kv

    def get_many(self, keys):
        self.keys += keys
        return self._kv.get_many(keys)


def test_a_weight_is_stored_until_it_is_set_to_one(queues, tmp_path):
    assert (queues.weights(), queues.weight("tenant=acme")) == ({}, 1)
    queues.set_weight("tenant=acme", 3)
    queues.set_weight('region=eu shop="big corp"', 1000)

    with make_app(tmp_path) as restarted:
        again = restarted.operations.queues
        assert again.weights() == {'region=eu shop="big corp"': 1000, "tenant=acme": 3}
        assert again.weight('shop="big corp" region=eu') == 1000
        again.set_weight(ACME, 1)
    assert list(queues.weights().values()) == [1000]


@pytest.mark.parametrize("weight", [0, -1, True, 2.5, 3.0, "3", None, 1001, pytest.param(10**5000, id="huge")])
def test_a_weight_that_is_no_whole_number_in_range_is_refused(queues, weight):
    with pytest.raises(InvalidArgument, match="whole number from 1 to 1000"):
        queues.set_weight("tenant=acme", weight)
    assert queues.weights() == {}


@pytest.mark.parametrize("key", ["", "acme", "tenant=a tenant=b", "fair:", f"order:account:{'0' * 32}", {"tenant": 1}])
def test_what_is_no_fair_key_is_refused(queues, key):
    with pytest.raises(InvalidArgument, match="key"):
        queues.set_weight(key, 3)


def test_a_misspelled_parameter_is_refused(queues):
    with pytest.raises(NotFound, match="tenant"):
        queues.set_weight("tennant=acme", 3)


@pytest.mark.parametrize("key", ["upload=7", "account=7", "shop=7"])
def test_a_key_that_no_task_is_fair_by_gets_a_warning(queues, key):
    with pytest.warns(NoEffectWarning, match="give the whole key of fair_by"):
        queues.set_weight(key, 3)


def test_a_broker_without_lanes_only_warns(tmp_path):
    options = {"data_folder_in": str(tmp_path), "data_folder_out": str(tmp_path)}
    with Celeriac(broker="filesystem://", broker_transport_options=options, set_as_current=False) as app:
        with pytest.warns(NoEffectWarning, match="weights have no effect"):
            app.operations.queues.set_weight("tenant=acme", 3)
        assert app.operations.queues.weights() == {}


def test_a_hidden_key_is_stored_only_as_its_digest(tmp_path):
    with make_app(tmp_path, task_hidden_arguments=["tenant"]) as app:
        app.operations.queues.set_weight("tenant=acme", 3)
        assert app.operations.queues.weights() == {ACME: 3}


def test_concurrent_calls_lose_no_weight_and_a_node_ends_with_what_is_stored(queues, kv):
    reader = WeightReader()

    def change(number):
        queues.set_weight(f"tenant={number}", 2)
        queues.set_weight("tenant=acme", 2 + number)

    with ThreadPoolExecutor(4) as pool:
        for _ in pool.map(change, range(40)):
            reader.read_with_pauses(kv)

    reader.read_with_pauses(kv)
    assert len(reader.weights.by_lane) == len(queues.weights()) == 41
    assert reader.weights.of(ACME) == reader.weights.of(lane_within("limit:a", ACME)) == queues.weight("tenant=acme")


def test_a_node_reads_only_what_has_changed(queues, kv):
    for number in range(50):
        queues.set_weight(f"tenant={number}", 2)
    reader = WeightReader()
    reader.read_with_pauses(kv)
    known = reader.weights

    noting = ReadKeys(kv)
    reader.read_with_pauses(noting)
    assert (len(noting.keys), reader.weights is known) == (2, True)

    queues.set_weight("tenant=acme", 3)
    reader.read_with_pauses(noting)
    assert (len(noting.keys), len(reader.weights.by_lane)) == (5, 51)


def test_a_version_grows_although_the_writers_clock_is_behind(kv):
    reader = WeightReader()
    versions = []
    for weight, now in ((2, 1000.0), (3, 10.0)):
        store_weight(kv, ACME, StoredWeight(weight, "tenant=acme"), now)
        reader.read_with_pauses(kv)
        versions.append(reader.weights.version)
    assert (reader.weights.of(ACME), versions[0] < versions[1]) == (3, True)


def test_a_node_forgets_the_weights_that_the_store_has_lost(queues, kv):
    reader = WeightReader()
    queues.set_weight("tenant=acme", 3)
    reader.read_with_pauses(kv)

    kv.delete_many(list(kv.scan("limit:weights")))
    reader.read_with_pauses(kv)
    assert reader.weights.of(ACME) == 1
