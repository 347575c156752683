"""Connections find the server that serves: on a cluster, through sentinels, and in a failover list."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.message import Ack, Message, Record, Settlement
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.redis import bus, listener
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.client import connection, replicas
from celeriac.adapters.redis.client.cluster import key_slot
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from support.servers.ports import free_port
from support.servers.redis import HOST, RedisServer, Sentinel
from support.waiting import SCALE, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

KEY = "{celeriac}:key"
CHANNEL = "{celeriac}:celery-task-meta-t"
PAYLOAD = json.dumps({"status": "SUCCESS", "result": 5, "traceback": None, "children": [], "task_id": "t"}).encode()


def ask(node, *words):
    with node.client() as client:
        return client.execute_command(*words)


def shared_at(url):
    return closing(SharedRedisConnection(RedisAddress.parse(url, {"connect_timeout_s": 1.0 * SCALE})))


def is_written(shared):
    with suppress(StoreUnavailable):
        return shared.call("SET", KEY, 1) == b"OK"
    return False


def is_ended(subscription):
    try:
        subscription.receive(0.05)
    except (StoreUnavailable, BrokerUnavailable):
        return True
    return False


def start_cluster(make_redis):
    """Start a master with all slots, and another without any."""
    bus_ports = [free_port(), free_port()]
    first, second = (make_redis({"cluster-enabled": "yes", "cluster-port": str(port)}) for port in bus_ports)
    ask(first, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    ask(first, "CLUSTER", "MEET", HOST, second.port, bus_ports[1])
    for node in (first, second):
        eventually(lambda node=node: ask(node, "CLUSTER INFO")["cluster_state"] == "ok")
    return first, second


@pytest.fixture
def shard(make_redis):
    """A master with all slots, and its replica."""
    master, replica = start_cluster(make_redis)
    ask(master, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    ask(replica, "CLUSTER", "REPLICATE", ask(master, "CLUSTER", "MYID"))

    def is_replica_listed():
        ask(master, "SET", KEY, 0)  # a replica is listed once it has received a write
        ask(replica, "CLUSTER", "MEET", HOST, master.port, bus_port(master))
        return str(replica.port) in str(ask(master, "CLUSTER", "SLOTS"))

    eventually(is_replica_listed)
    return master, replica


def bus_port(node):
    with node.client() as client:
        return client.config_get("cluster-port")["cluster-port"]


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr(connection, "_CHECK_EACH_S", 0.05)
    monkeypatch.setattr(bus, "_MASTER_CHECK_S", 0.05)


@pytest.mark.never_rerun
@pytest.mark.parametrize("fault", [RedisServer.kill, pytest.param(RedisServer.freeze, marks=pytest.mark.proof)])
def test_a_cluster_is_still_found_when_the_only_server_in_its_url_is_lost(shard, fault):
    master, replica = shard
    with shared_at(master.url(cluster="true")) as shared:
        assert is_written(shared)

        fault(master)
        ask(replica, "CLUSTER", "FAILOVER", "TAKEOVER")

        eventually(lambda: is_written(shared))
        assert shared.conn.where.endswith(f":{replica.port}")


_JOBS = """
from celeriac import Celeriac

app = Celeriac("jobs")

@app.task(name="send")
def send():
    return app.send_task("other", queue="other").state
"""


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "option",
    [
        "--pool=prefork",
        pytest.param("--pool=threads", marks=pytest.mark.proof),
        pytest.param("-- worker_start=exec", marks=pytest.mark.proof),
    ],
)
def test_a_task_first_connects_to_a_cluster_after_the_only_server_in_the_url_is_lost(shard, tmp_path, request, option):
    master, replica = shard
    (tmp_path / "jobs.py").write_text(_JOBS)
    worker = Worker(tmp_path, "-c", "1", *option.split(), environment={"CELERY_BROKER_URL": master.url(cluster="true")})
    request.addfinalizer(worker.kill_all)
    worker.ready()

    master.kill()
    ask(replica, "CLUSTER", "FAILOVER", "TAKEOVER")

    with closing(Celeriac("client", broker=replica.url(cluster="true"), set_as_current=False)) as app:
        eventually(lambda: ask(replica, "CLUSTER INFO")["cluster_state"] == "ok")
        assert app.send_task("send").get(timeout=30 * SCALE) == "PENDING"


@pytest.mark.parametrize(("prefix", "slot"), [("{mail}:", 4247), ("{images}:", 9450), ("{billing}:", 12682)])
def test_a_prefix_in_the_url_selects_the_slot_that_the_guide_names(prefix, slot):
    url = f"redis://a:6379;redis://b:6379;redis://c:6379/0?cluster=true&publish_replicas=1&global_keyprefix={prefix}"
    assert key_slot(RedisAddress.parse(url, {}).prefix) == slot


def test_with_publish_replicas_a_master_that_is_cut_off_neither_delivers_nor_commits(shard, open_broker):
    master, replica = shard
    eventually(lambda: ask(master, "INFO", "replication")["slave0"]["state"] == "online")
    url = master.url(cluster="true", publish_replicas=1)
    open_broker(url).publish(
        [Message(id=name, task="t", queue="q", headers=b"{}", body=b"[]") for name in ("held", "waiting")]
    )
    busy = open_broker(url, lease_s=60.0)
    idle = open_broker(url, lease_s=60.0)
    (held,) = busy.take(["q"], 1, 0.0)
    done = [Settlement(held.receipt, Ack())]
    ask(master, "WAIT", 1, 0)

    # Its successor will know nothing of what the master does from now on.
    ask(replica, "CONFIG", "SET", "masterauth", "wrong")
    ask(master, "CLIENT", "KILL", "TYPE", "replica")
    with pytest.raises(BrokerUnavailable, match="0 of 1 Redis replicas"):
        idle.take(["q"], 1, 0.0)
    for _ in range(2):
        with pytest.raises(BrokerUnavailable, match="0 of 1 Redis replicas"):
            busy.settle(done)

    ask(replica, "CONFIG", "SET", "masterauth", "")
    eventually(lambda: ask(master, "INFO", "replication").get("slave0", {}).get("state") == "online")
    time.sleep(replicas._PAUSE_S)  # in which writes are refused without asking the server
    settled = busy.settle(done)
    assert not settled.stale
    assert [one.message.id for one in idle.take(["q"], 2, 0.0)] == ["waiting"]


def test_with_publish_replicas_a_waiting_consumer_gets_no_claim_that_a_replica_lacks(make_redis, open_broker):
    server = make_redis()
    consumer = open_broker(server.url(publish_replicas=1))
    with ThreadPoolExecutor(1) as thread:
        taking = thread.submit(consumer.take, ["q"], 1, 30 * SCALE)
        eventually(lambda: ask(server, "INFO", "clients")["blocked_clients"] == 4)
        open_broker(server.url()).publish([Message(id="m", task="t", queue="q", headers=b"{}", body=b"[]")])
        with pytest.raises(BrokerUnavailable, match="0 of 1 Redis replicas"):
            taking.result()


@pytest.mark.usefixtures("frequent_checks")
def test_requests_and_subscriptions_leave_a_cluster_server_that_is_cut_off(shard, open_broker):
    master, replica = shard
    url = master.url(cluster="true")
    broker = open_broker(url)
    subscription = broker.bus.subscribe(["t"])
    with shared_at(url) as shared:
        assert is_written(shared)

        # The former master goes on claiming the app's slot, and answers CLUSTERDOWN.
        ask(master, "CLUSTER", "FORGET", ask(replica, "CLUSTER", "MYID"))
        ask(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        ask(replica, "CLUSTER", "FORGET", ask(master, "CLUSTER", "MYID"))
        ask(master, "CLUSTER", "DELSLOTS", 0)

        eventually(lambda: is_ended(subscription))
        eventually(lambda: is_written(shared))
        assert shared.conn.where.endswith(f":{replica.port}")
    subscription = broker.bus.subscribe(["t"])
    broker.bus.publish_topic("t", b"1")
    assert list(subscription.receive(5 * SCALE)) == [("t", b"1")]


@pytest.mark.proof
def test_another_server_at_the_address_of_a_remembered_server_is_not_used(shard, make_redis):
    master, replica = shard
    with shared_at(master.url(cluster="true")) as shared:
        assert is_written(shared)
        master.kill()
        replica.kill()
        stranger = make_redis({"cluster-enabled": "yes", "cluster-port": str(free_port())}, port=replica.port)
        ask(stranger, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)

        with pytest.raises(StoreUnavailable, match="no longer the server"):
            shared.conn.connect()


def test_a_result_reaches_other_shards_only_if_a_waiter_of_celery_needs_it(make_redis, monkeypatch):
    monkeypatch.setattr(listener, "_RECHECK_FIRST_S", 1000.0)  # only a notification can end a wait
    owner, _ = start_cluster(make_redis)
    with closing(RedisBackend(owner.url(cluster="true"), {})) as backend, owner.client() as client:
        backend.open()
        mailbox = backend._connection.mailbox
        watch = backend.waits.watch()
        watch.add(["t"])
        assert mailbox.catch_up(10 * SCALE)

        backend.write([Record("t", "STARTED", PAYLOAD.replace(b"SUCCESS", b"STARTED"), 60.0)])
        assert [record.state for record in watch.wait(10 * SCALE)] == ["STARTED"]
        assert "cmdstat_publish" not in client.info("commandstats")

        # What Celery's worker and Celery's client do.
        client.publish(CHANNEL, PAYLOAD.replace(b"SUCCESS", b"RETRY"))
        assert [record.state for record in watch.wait(10 * SCALE)] == ["RETRY"]
        with client.pubsub() as waiter:
            waiter.subscribe(CHANNEL)
            assert waiter.get_message(timeout=10 * SCALE)["type"] == "subscribe"
            backend.write([Record("t", "SUCCESS", PAYLOAD, 60.0)])
            assert waiter.get_message(timeout=10 * SCALE)["data"] == PAYLOAD


def test_a_server_without_spublish_publishes_results_in_the_plain_way(make_redis):
    server = make_redis({"rename-command": 'SPUBLISH ""'})
    with closing(RedisBackend(server.url(cluster="true"), {})) as backend, server.client() as client:
        backend.open()
        backend.write([Record("t", "SUCCESS", PAYLOAD, 60.0)])
        assert client.info("commandstats")["cmdstat_publish"]["calls"] == 1


@pytest.mark.proof
def test_a_wait_for_a_result_follows_its_slot_to_another_server(make_redis, monkeypatch):
    monkeypatch.setattr(listener, "_RECHECK_FIRST_S", 1000.0)
    old, new = start_cluster(make_redis)
    with closing(RedisBackend(old.url(cluster="true"), {})) as backend:
        backend.open()
        watch = backend.waits.watch()
        watch.add(["t"])
        assert backend._connection.mailbox.catch_up(10 * SCALE)

        slot = ask(old, "CLUSTER", "KEYSLOT", KEY)
        ask(new, "CLUSTER", "SETSLOT", slot, "IMPORTING", ask(old, "CLUSTER", "MYID"))
        for node in (new, old):
            ask(node, "CLUSTER", "SETSLOT", slot, "NODE", ask(new, "CLUSTER", "MYID"))
        backend.write([Record("t", "SUCCESS", PAYLOAD, 60.0)])

        assert [record.state for record in watch.wait(10 * SCALE)] == ["SUCCESS"]


@pytest.mark.usefixtures("frequent_checks")
def test_a_listed_server_that_refuses_writes_is_left_only_for_one_that_accepts_them(make_redis, open_broker):
    first, second = make_redis(), make_redis({"min-replicas-to-write": "1"})
    url = f"{first.url()};{second.url()}"
    subscription = open_broker(url).bus.subscribe(["t"])
    with shared_at(url) as shared:
        assert is_written(shared)
        ask(first, "CONFIG", "SET", "min-replicas-to-write", 1)
        assert not is_written(shared)
        assert shared.call("GET", KEY) == b"1"

        ask(second, "CONFIG", "SET", "min-replicas-to-write", 0)

        eventually(lambda: is_ended(subscription))
        assert is_written(shared)
    assert ask(second, "GET", KEY) == b"1"


def test_a_wait_for_replies_on_a_silent_server_raises(make_redis, open_broker, monkeypatch):
    monkeypatch.setattr(bus, "_PONG_S", 0.2 * SCALE)
    server = make_redis()
    subscription = open_broker(server.url()).bus.subscribe(["reply.celery.pidbox/me"])
    assert not subscription.receive(0.0)
    server.freeze()
    try:
        eventually(lambda: is_ended(subscription))
    finally:
        server.thaw()


def test_the_latest_election_counts_although_the_first_sentinel_missed_it(make_redis, tmp_path):
    old, new = make_redis(), make_redis()
    behind = Sentinel(tmp_path / "behind", [f"monitor tasks {HOST} {old.port} 2"])
    ahead = Sentinel(tmp_path / "ahead", [f"monitor tasks {HOST} {new.port} 2", "config-epoch tasks 1"])
    try:
        behind.start()
        ahead.start()
        with shared_at(f"sentinel://{HOST}:{behind.port};{HOST}:{ahead.port}/0?master_name=tasks") as shared:
            assert is_written(shared)
    finally:
        behind.kill()
        ahead.kill()
    assert ask(new, "GET", KEY) == b"1"


@pytest.mark.never_rerun
@pytest.mark.proof
def test_the_master_is_still_found_when_the_only_sentinel_in_the_url_is_lost(sentinels):
    only = sentinels.sentinels[0]
    with shared_at(f"sentinel://{HOST}:{only.port}/0?master_name={sentinels.master_name}") as shared:
        assert is_written(shared)
        only.kill()
        shared.close()

        assert is_written(shared)
