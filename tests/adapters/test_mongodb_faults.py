"""MongoDB 8.3 under faults: the fault suite on a single server, and workers on a replica set."""

import signal
import time
import uuid
from contextlib import ExitStack, closing, contextmanager

import pytest

from adapters import harness
from adapters.test_mongodb_broker import SYSTEM
from celeriac import Celeriac, exceptions
from celeriac._core.model.message import Ack, Message, Record, Settlement
from celeriac.adapters.extra.mongodb.backend import MongoBackend
from celeriac.adapters.extra.mongodb.broker import MongoBroker
from celeriac.exceptions import OperationalError
from celeriac_conformance import fault_suite
from celeriac_conformance.proxy import FaultyProxy
from support.servers import catalog
from support.waiting import SCALE, eventually, limit_s

pymongo = pytest.importorskip("pymongo")
TEST_COMMANDS = "--setParameter=enableTestCommands=1"


def connected(port):
    return closing(pymongo.MongoClient("127.0.0.1", port, directConnection=True))


@contextmanager
def fail_point(client, name, **data):
    client.admin.command("configureFailPoint", name, mode="alwaysOn", data=data)
    try:
        yield
    finally:
        client.admin.command("configureFailPoint", name, mode="off")


class OnMongo:
    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls):
        SYSTEM.require()
        with catalog.private("mongodb", TEST_COMMANDS) as (_, cls.port), connected(cls.port) as cls.root:
            cls.root.admin.command("createUser", "guarded", pwd="secret", roles=["root"])
            yield

    def new_url(self, folder):
        return f"mongodb://guarded:secret@127.0.0.1:{self.port}/t{uuid.uuid4().hex}?authSource=admin"

    def _writes_fail(self, code):
        return fail_point(self.root, "failCommand", failCommands=["insert", "update", "delete"], errorCode=code)

    def read_only(self):
        return self._writes_fail(10107)  # NotWritablePrimary

    def full(self):
        return self._writes_fail(14031)  # OutOfDiskSpace

    @contextmanager
    def password_changed(self):
        self.root.admin.command("updateUser", "guarded", pwd="other")
        yield
        self.root.admin.command("updateUser", "guarded", pwd="secret")


class TestBrokerOnMongo(OnMongo, fault_suite.BrokerFaultSuite):
    adapter = MongoBroker


class TestBackendOnMongo(OnMongo, fault_suite.BackendFaultSuite):
    adapter = MongoBackend


@pytest.fixture
def replicas():
    """Yield a new replica set's URL, and clients of its primary and its secondary."""
    SYSTEM.require()
    with ExitStack() as stack:
        servers = [stack.enter_context(catalog.private("mongodb", "--replSet=rs", TEST_COMMANDS)) for _ in range(2)]
        clients = [stack.enter_context(connected(port)) for _, port in servers]
        hosts = [f"127.0.0.1:{port}" for _, port in servers]
        members = [{"_id": number, "host": host} for number, host in enumerate(hosts)]
        settings = {"heartbeatIntervalMillis": 200, "electionTimeoutMillis": 2000 * SCALE}
        clients[0].admin.command("replSetInitiate", {"_id": "rs", "members": members, "settings": settings})

        def roles():
            return [each.admin.command("replSetGetStatus")["myState"] for each in clients]

        eventually(lambda: all("setName" in each.admin.command("hello") for each in clients), 60)
        eventually(lambda: sorted(roles()) == [1, 2], 60)
        yield (
            f"mongodb://{','.join(hosts)}/tasks?replicaSet=rs",
            [each for _, each in sorted(zip(roles(), clients, strict=True))],
        )


@pytest.mark.parametrize("reads", ["readPreference=secondary&maxStalenessSeconds=120", "readConcernLevel=majority"])
def test_claims_results_and_state_are_read_on_the_primary_while_a_secondary_lags(replicas, reads):
    url, (_, secondary) = replicas
    url = f"{url}&w=1&{reads}"
    with closing(MongoBroker(url, {})) as broker, closing(MongoBackend(url, {})) as backend:
        broker.open()
        backend.open()
        with fail_point(secondary, "stopReplProducer"):
            for name in "abc":  # the secondary may still apply one batch
                broker.publish([Message(name, "t", "q", b"{}", b"[]")])
                broker.admin.cancel([name])
                (got,) = broker.take(["q"], 1, 0.0)
                assert (got.message.id, got.cancelled, got.redelivered) == (name, True, False)
                assert not broker.settle([Settlement(got.receipt, Ack())]).stale
                backend.write([Record(name, "SUCCESS", b'{"status": "SUCCESS", "result": 1}')])
                assert backend.read([name])[0].state == "SUCCESS"
                assert backend.kv.incr("count", 1, None) == "abc".index(name) + 1


@pytest.mark.never_rerun
def test_a_send_is_confirmed_only_when_it_would_survive_a_failover(replicas):
    """Observed on MongoDB 8.3: a write concern with only `j` keeps the server's default of ``w: majority``."""
    url, (_, secondary) = replicas
    with closing(MongoBroker(url, {"connect_timeout_s": SCALE})) as broker:
        broker.open()
        with fail_point(secondary, "stopReplProducer"), pytest.raises(OperationalError) as caught:
            for name in "abc":
                broker.publish([Message(name, "t", "q", b"{}", b"[]")])
        assert caught.value.maybe_sent


def assert_runs_once_across(fault, tmp_path, url):
    """One of two workers runs a task during the fault. It must finish, and so must a task that is sent afterwards."""
    with harness.staged(tmp_path, broker_url=url, result_backend=url, state_backend=None) as stage:
        stage.begin(), stage.begin()
        eventually(lambda: len(stage.app.control.ping(timeout=5 * SCALE, limit=2)) == 2, 60)
        running, starts = stage.task("wait_for", "gate").delay(), tmp_path / "gate.starts"
        eventually(starts.exists)
        fault()
        time.sleep(stage.app.conf.worker_lease_s)  # a worker that would take the task does so meanwhile
        assert stage.task("add", 1, 2).delay().get(harness.WAIT_S) == 3
        (tmp_path / "gate").touch()
        assert running.get(harness.WAIT_S) == "gate"
        assert starts.read_text().split() == ["started"]


def test_clients_and_workers_follow_an_election(replicas, tmp_path):
    url, (primary, secondary) = replicas

    def elect():
        primary.admin.command("replSetStepDown", 120, secondaryCatchUpPeriodSecs=60)
        eventually(lambda: secondary.admin.command("hello")["isWritablePrimary"], 60)

    assert_runs_once_across(elect, tmp_path, url)


@pytest.mark.never_rerun
def test_a_server_that_is_frozen_beyond_the_lease_kills_and_repeats_no_task(tmp_path):
    SYSTEM.require()
    with catalog.private("mongodb") as (server, port):

        def freeze():
            server.send_signal(signal.SIGSTOP)
            time.sleep(10)
            server.send_signal(signal.SIGCONT)

        assert_runs_once_across(freeze, tmp_path, f"mongodb://127.0.0.1:{port}/tasks")


def test_delay_and_get_keep_their_timeouts_on_a_silent_server():
    SYSTEM.require()
    with FaultyProxy(("127.0.0.1", catalog.port_of("mongodb"))) as proxy:
        url = f"mongodb://127.0.0.1:{proxy.port}/t{uuid.uuid4().hex}"
        with closing(Celeriac(broker=url, backend=url, broker_connection_timeout=4, set_as_current=False)) as app:
            sent = app.send_task("t")
            assert sent.state == "PENDING"
            proxy.stall()
            for call, error, seconds in (
                (lambda: sent.get(timeout=1), exceptions.TimeoutError, 3),
                (lambda: app.send_task("t"), OperationalError, 5),
                (lambda: Celeriac(broker=url, set_as_current=False).send_task("t"), OperationalError, 5),
            ):
                began = time.monotonic()
                with pytest.raises(error) as caught:
                    call()
                assert time.monotonic() - began < limit_s(seconds)
            assert not caught.value.maybe_sent  # the last one never had a connection


@pytest.mark.parametrize("kind", [MongoBroker, MongoBackend])
def test_an_index_that_waits_for_a_member_holds_up_no_process_and_is_finished_later(replicas, kind):
    url, (primary, secondary) = replicas
    collection = primary.tasks["messages" if kind is MongoBroker else "celery_taskmeta"]
    eventually(lambda: primary.admin.command("hello")["isWritablePrimary"], 60)
    collection.insert_one({"_id": "from Celery"})

    with fail_point(secondary, "stopReplProducer"):
        for _ in range(2):  # the first begins the build, and disconnects
            with closing(kind(f"{url}&w=1", {"connect_timeout_s": 60})) as store:
                began = time.monotonic()
                store.open()
                assert time.monotonic() - began < limit_s(3)
                eventually(lambda: len(list(collection.list_indexes())) > 1)
                (notice,) = store.notices()
                assert f"{collection.name}(" in notice
                assert "still being built" in notice

    def has_finished():
        listed = primary.tasks.command("listIndexes", collection.name, includeBuildUUIDs=True)["cursor"]["firstBatch"]
        return ["key" in each for each in listed] == [True] * (3 if kind is MongoBroker else 2)

    eventually(has_finished, 60)


def test_a_refused_index_is_one_warning_and_leaves_expired_results_to_the_cleanup():
    SYSTEM.require()
    with catalog.private("mongodb", TEST_COMMANDS) as (_, port), connected(port) as root:
        with (
            fail_point(root, "failCommand", failCommands=["createIndexes"], errorCode=2),
            closing(MongoBackend(f"mongodb://127.0.0.1:{port}/tasks", {})) as store,
        ):
            store.open()
            store.write([Record("short", "SUCCESS", b"{}", 0.01), Record("kept", "SUCCESS", b"{}", 3600)])
            store.kv.set("short", b"1", 0.01)
            eventually(lambda: store.read(["short"]) == store.kv.get_many(["short"]) == [None])
            (notice,) = store.notices()
            assert "celery.backend_cleanup" in notice

            store.cleanup()
        assert root.tasks.celery_taskmeta.distinct("_id") == ["kept"]
        assert not root.tasks.celeriac_kv.count_documents({})
