"""Where versions and imitations of Redis differ. `make test-versions` runs this file on each of them."""

from __future__ import annotations

import socket
import threading
import uuid
from contextlib import suppress

import pytest

from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from support.brokers import opened
from support.servers.ports import free_port
from support.servers.redis import KVROCKS
from support.waiting import eventually

pytestmark = pytest.mark.slow

needs_cluster = pytest.mark.skipif(bool(KVROCKS), reason="a Kvrocks cluster is not supported")


def message(name: str, queue: str = "q", priority: str | None = None) -> Message:
    return Message(name, "t", queue, b"{}", b"[]", priority=priority)


def test_one_claim_finds_every_message_among_empty_lists(redis_url):
    """Before Redis 7 the lists are read with RPOP, which gives nil for an empty one (its documentation; seen on 6.2.6)."""
    with opened(RedisBroker(redis_url, {})) as broker:
        broker.publish([message("b", "b"), message("f", "f"), message("c", "c", "low")])
        assert sorted(each.message.id for each in broker.take(list("abcdef"), 10, 0)) == ["b", "c", "f"]


def test_incr_returns_the_sum_although_the_key_expires_inside_the_script(redis_url):
    """PEXPIRE deletes a key whose deadline has passed (its documentation), which 1 ms can do during the command."""
    shared = SharedRedisConnection(RedisAddress.parse(redis_url, {}))
    assert shared.eval(script("incr"), ["counter"], [5, -1]) == [1, b"5"]
    assert shared.call("GET", "counter") is None
    shared.close()


def test_a_worker_is_warned_if_the_server_ignores_database_numbers(redis_url, redis_server):
    """Kvrocks 2.14.0 answers SELECT with OK and stays where it is."""
    with (
        redis_server.client(0) as first,
        redis_server.client(1) as second,
        opened(RedisBroker(redis_server.url(1), {})) as broker,
    ):
        first.set("key", 1)
        assert any("ignores the database number 1" in each for each in broker.notices()) == bool(second.exists("key"))


@pytest.mark.parametrize(
    ("reply", "error"),
    [(b"", StoreUnavailable), (b"*2\r\n$7\r\nversion\r\n$5\r\n6.0.0\r\n", StoreMisconfigured)],
    ids=["twemproxy", "envoy"],
)
def test_the_error_behind_a_proxy_says_that_it_cannot_be_used(reply, error):
    """At HELLO, twemproxy 0.5.0 closes the connection, and Envoy 1.40 calls itself Redis 6.0.0."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer():
            with listener.accept()[0] as client:
                client.recv(4096)
                client.sendall(reply)

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(error, match="twemproxy and Envoy"):
            RedisConnection(RedisAddress.parse(f"redis://127.0.0.1:{listener.getsockname()[1]}", {})).connect()
        thread.join()


@needs_cluster
def test_a_cluster_has_further_databases_only_if_the_server_allows_them(redis_server, make_redis):
    """Valkey 9 has the setting cluster-databases. Redis refuses SELECT on a cluster."""
    with redis_server.client() as client:
        has_databases = bool(client.config_get("cluster-databases"))
    options = {"cluster-enabled": "yes", **({"cluster-databases": "4"} if has_databases else {})}
    node = make_redis(options, port=free_port(and_above=10_000))
    with node.client() as client:
        client.execute_command("CLUSTER ADDSLOTS", *range(16384))
        eventually(lambda: client.execute_command("CLUSTER INFO")["cluster_state"] == "ok")
    broker = RedisBroker(node.url(2, cluster="true"), {})
    if not has_databases:
        with pytest.raises(StoreMisconfigured, match="database 0 only"):
            broker.open()
        return
    with opened(broker), opened(RedisBroker(node.url(0, cluster="true"), {})) as other:
        broker.publish([message("m")])
        assert not other.take(["q"], 1, 0)
        assert [each.message.id for each in broker.take(["q"], 1, 0)] == ["m"]


@pytest.mark.never_rerun
@needs_cluster
def test_moving_the_slot_of_a_busy_app_creates_no_key_twice_and_loses_nothing(cluster):
    """The steps of ``redis-cli --cluster reshard`` (Redis 7.0), whose MIGRATE fails if the new node has the key."""
    prefix = f"{{{uuid.uuid4().hex}}}:"
    url = cluster.url(global_keyprefix=prefix)
    confirmed: list[str] = []
    taken: list[str] = []
    # Nothing here renews the claims that stay open, so their lease has to outlast the test on a slow machine.
    with opened(RedisBroker(url, {"lease_s": 3600})) as broker, opened(RedisBackend(url, {})) as store:

        def send(count: int) -> None:
            with suppress(BrokerUnavailable):
                batch = [message(uuid.uuid4().hex) for _ in range(count)]
                broker.publish(batch)
                confirmed.extend(each.id for each in batch)

        def work(limit: int) -> bool:
            with suppress(BrokerUnavailable):
                deliveries = broker.take(["q"], limit, 0)
                taken.extend(each.message.id for each in deliveries)
                broker.settle([Settlement(each.receipt, Ack()) for each in deliveries[1:]])
            return len(taken) >= len(confirmed)

        store.chords.register_chords([ChordHeader("g", 2)])
        for _ in range(3):  # the last move returns to the first node, which has the scripts already
            send(10)
            work(3)
            store.chords.add_result(HeaderResult("g", "a", 0, b"a"))
            for _ in cluster.move_slot(prefix):
                before = len(confirmed)
                send(1)
                assert len(confirmed) == before + 1
                send(2)
                work(2)
                with suppress(BackendUnavailable):
                    store.chords.add_result(HeaderResult("g", "a", 0, b"a"))
        eventually(lambda: work(100))
        assert sorted(taken) == sorted(confirmed)
        assert store.chords.add_result(HeaderResult("g", "b", 1, b"b")).entries == (b"a", b"b")
