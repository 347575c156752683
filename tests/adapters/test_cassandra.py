import importlib
import time
import warnings
from contextlib import closing
from dataclasses import replace
from datetime import datetime, timezone
from itertools import islice

import pytest

from adapters import harness
from celeriac import chord
from celeriac._core.model.errors import BackendMisconfigured, BackendUnavailable
from celeriac._core.model.message import Record
from celeriac._features.durable.rules.lifetimes import DEBT_S
from support.servers import catalog
from support.waiting import eventually

_KEYSPACE = (
    "CREATE KEYSPACE IF NOT EXISTS tasks WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}"
)
_prepared = set()


def settings(place):
    return {
        "result_backend": "cassandra://",
        "cassandra_servers": ["127.0.0.1"],
        "cassandra_port": place.port,
        "cassandra_keyspace": "tasks",
        "cassandra_table": place.name,
    }


def create_keyspace(place):
    if place.port not in _prepared:
        with driver.Cluster(["127.0.0.1"], port=place.port) as cluster:
            cluster.connect().execute(_KEYSPACE)
        _prepared.add(place.port)


SYSTEM = harness.System("Cassandra", "store", settings, server="cassandra", driver="cassandra", prepare=create_keyspace)
globals().update(harness.tests_of(SYSTEM))

if SYSTEM.has_driver():
    with warnings.catch_warnings():  # the driver imports eventlet if it is installed, which warns
        warnings.simplefilter("ignore")
        driver = importlib.import_module("cassandra.cluster")


def test_a_missing_keyspace_is_a_configuration_error(tmp_path):
    with pytest.raises(BackendMisconfigured, match="missing"):
        SYSTEM.adapter({**SYSTEM.fresh(tmp_path), "cassandra_keyspace": "missing"}).open()


@pytest.mark.parametrize(("more", "expires_s"), [({}, 1), ({"cassandra_entry_ttl": 1}, None)])
def test_the_server_removes_an_expired_result_from_both_tables(tmp_path, more, expires_s):
    with closing(SYSTEM.adapter(SYSTEM.fresh(tmp_path) | more)) as store:
        store.open()
        store.write([Record("a", "STARTED", b"{}", None), Record("a", "SUCCESS", b"{}", expires_s)])
        eventually(lambda: not any(store._run(f"SELECT * FROM {{{table}}}").one() for table in ("tasks", "keys")))


@pytest.mark.filterwarnings("ignore:Legacy execution parameters")
@pytest.mark.parametrize("has_own_policy", [False, True])
def test_the_driver_reconnects_every_second_and_takes_a_load_balancing_policy(tmp_path, has_own_policy, caplog):
    given = SYSTEM.fresh(tmp_path)
    if has_own_policy:
        given["cassandra_options"] = {"load_balancing_policy": driver.default_lbp_factory()}
    with closing(SYSTEM.adapter(given)) as store:
        caplog.clear()
        store.open()
        assert list(islice(store._session.cluster.reconnection_policy.new_schedule(), 100)) == [1.0] * 100
    assert "load_balancing_policy" not in caplog.text


def log_of(stage):
    return next(stage.folder.glob("celeriac-*.log")).read_text()


def test_a_worker_warns_of_a_single_server_that_syncs_periodically(tmp_path):
    with globals()["TestEndToEnd"]().stage(tmp_path) as stage:
        stage.begin()
        eventually(lambda: "set commitlog_sync batch" in log_of(stage), 60)


def is_readable(task_id, app):
    try:
        return bool(app.AsyncResult(task_id).state)
    except BackendUnavailable:
        return False


@pytest.mark.never_rerun
def test_results_and_a_half_counted_chord_survive_a_killed_server(tmp_path):
    replace(SYSTEM, server="cassandra_batch").require()
    with closing(catalog.Restartable("cassandra_batch")) as server:
        place = harness.Place(tmp_path, server.port)
        create_keyspace(place)
        broker = {"broker_url": (tmp_path / "queues").as_uri().replace("file", "filesystem", 1)}
        with harness.staged(tmp_path, **settings(place), **broker) as stage:
            header = [
                stage.task("add", 1, 2),
                stage.task("sized", 0) | stage.task("wait_for", "gate").set(immutable=True),
            ]
            result = chord(header, stage.task("add", ["!"]), app=stage.app).delay()
            worker = stage.begin()
            early = result.parent.results[0]
            eventually(lambda: early.ready() and (tmp_path / "gate.starts").exists(), 60)
            server.kill()
            assert not is_readable(early.id, stage.app)
            (tmp_path / "gate").touch()  # the last header task ends during the outage
            server.start()
            eventually(lambda: is_readable(early.id, stage.app), 10)
            assert result.get(harness.WAIT_S) == [3, "gate", "!"]
            assert stage.app.AsyncResult(early.id).result == 3
            assert worker.process.poll() is None
            assert "commitlog_sync" not in log_of(stage)


def test_a_lifetime_that_ends_after_january_2038_is_stored_as_unlimited(tmp_path):
    until_february_s = datetime(2038, 2, 1, tzinfo=timezone.utc).timestamp() - time.time()
    with closing(SYSTEM.adapter(SYSTEM.fresh(tmp_path))) as store:
        store.open()
        store.kv.set("debt", b"1", until_february_s)
        store.write([Record("a", "SUCCESS", b"{}", until_february_s)])
        assert [row.ttl for row in store._run("SELECT TTL(version) AS ttl FROM {keys}")] == [None, None]


def test_the_lifetime_of_a_debt_is_compared_with_the_date(monkeypatch):
    SYSTEM.require()
    from celeriac.adapters.extra.cassandra import _ttl

    for year, ttl in ((2027, DEBT_S + 1), (2029, 0)):
        monkeypatch.setattr(time, "time", datetime(year, 1, 1, tzinfo=timezone.utc).timestamp)
        assert (_ttl(DEBT_S), _ttl(60)) == (ttl, 61)


@pytest.mark.parametrize(
    ("host", "is_keyspaces"),
    [
        ("cassandra.us-east-1.amazonaws.com", True),
        ("vpce-1a2b.cassandra.eu-west-1.vpce.amazonaws.com", True),
        ("ec2-192-0-2-1.compute-1.amazonaws.com", False),
        ("cassandra.example.com", False),
    ],
)
def test_new_tables_allow_lifetimes_on_amazon_keyspaces(host, is_keyspaces):
    SYSTEM.require()
    from celeriac.adapters.extra.cassandra import _tables

    for table in _tables([host]):
        statement = table.format(keys="k", tasks="t")
        assert statement.endswith(" CUSTOM_PROPERTIES = {'ttl': {'status': 'enabled'}}") is is_keyspaces
        assert statement.count(" WITH ") <= 1
