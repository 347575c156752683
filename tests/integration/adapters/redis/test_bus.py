"""Broadcast and replies on a Redis server, as an outsider sees them there."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import redis

from celeriac._core.control.client import ControlChannel, request_replies, send_request
from celeriac._core.control.messages import CONTROL_TOPIC, Reply, Request, decode_request, encode_reply, reply_topic
from celeriac._core.model.times.clock import SystemClock
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac._core.wire.broadcast import encode_broadcast_envelope
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.redis.bus import RedisBus
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.worker.node.threads import ControlListener, EventQueue
from celeriac_conformance.proxy import FaultyProxy
from support.servers.redis import RedisServer
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

Open = Callable[..., RedisBus]
SEP = "\x06\x16"
BINDINGS = "_kombu.binding.reply.celery.pidbox"
TO = reply_topic("key-of-mine")
LIST = "key-of-mine.reply.celery.pidbox"


@pytest.fixture
def open_bus(redis_url: str) -> Iterator[Open]:
    made: list[tuple[RedisBus, SharedRedisConnection]] = []

    def make(url: str = redis_url, **options: Any) -> RedisBus:
        address = RedisAddress.parse(url, options)
        line = SharedRedisConnection(address)
        made.append((RedisBus(address, line, RedisKeys(address.prefix), options), line))
        return made[-1][0]

    yield make
    for bus, line in made:
        bus.close()
        line.close()


def heard(outside: redis.Redis, pattern: str, say: Callable[[], object]) -> list[tuple[str, bytes]]:
    """What an outsider hears of what `say` says."""
    listeners = outside.pubsub(ignore_subscribe_messages=True)
    listeners.psubscribe(pattern)
    listeners.get_message(timeout=5)
    say()
    got: list[tuple[str, bytes]] = []
    while message := listeners.get_message(timeout=1 if not got else 0.05):
        got.append((message["channel"].decode(), message["data"]))
    listeners.close()
    return got


def test_broadcasts_are_published_on_celerys_channels(open_bus: Open, outside: redis.Redis):
    bus = open_bus()
    said = heard(
        outside,
        "/0.*",
        lambda: [bus.publish_topic("celery.pidbox", b"a"), bus.publish_topic("celeryev/worker.heartbeat", b"b")],
    )
    assert said == [("/0.celery.pidbox", b"a"), ("/0.celeryev/worker.heartbeat", b"b")]


def test_the_number_of_the_database_is_in_the_channel(open_bus: Open, outside: redis.Redis, redis_server: RedisServer):
    bus = open_bus(redis_server.url(3))
    assert heard(outside, "*", lambda: bus.publish_topic("t", b"1")) == [("/3.t", b"1")]
    listener = open_bus().subscribe(["t"])
    assert bus.publish_topic("t", b"1") == 0
    assert not listener.receive(0.05)


@pytest.mark.parametrize(
    ("options", "channel"),
    [
        ({"global_keyprefix": "shop:"}, "shop:/0.celeryev/a"),
        ({"fanout_prefix": False}, "celeryev/a"),
        ({"fanout_prefix": "/x{db}x."}, "/x0x.celeryev/a"),
        ({"fanout_patterns": False}, "/0.celeryev"),
    ],
)
def test_channels_follow_celerys_options(open_bus: Open, outside: redis.Redis, options: dict[str, Any], channel: str):
    bus = open_bus(**options)
    letter = encode_broadcast_envelope({}, {}, exchange="celeryev", routing_key="a")
    assert heard(outside, "*", lambda: bus.publish_topic("celeryev/a", letter)) == [(channel, letter)]
    listener = bus.subscribe(["celeryev/*"])
    other = bus.subscribe(["celeryev/b*"])
    bus.publish_topic("celeryev/a", letter)
    assert list(listener.receive(5)) == [("celeryev/a", letter)]
    assert not other.receive(0.05)


def test_a_prefix_that_cannot_be_is_refused(open_bus: Open):
    with pytest.raises(StoreMisconfigured, match="fanout_prefix"):
        open_bus(fanout_prefix="/{dbb}.")


def test_a_reply_topic_cannot_be_subscribed_with_other_topics(open_bus: Open):
    with pytest.raises(StoreRejected, match="alone"):
        open_bus().subscribe([TO, "celery.pidbox"])


def test_a_reply_subscription_registers_a_binding_and_leaves_no_keys_after_close(open_bus: Open, outside: redis.Redis):
    listener = open_bus().subscribe([TO])
    assert outside.smembers(BINDINGS) == {f"key-of-mine{SEP}{SEP}{LIST}".encode()}
    ((entry, ends),) = outside.zrange("celeriac:1:replies", 0, -1, withscores=True)
    assert json.loads(entry) == [LIST, BINDINGS, f"key-of-mine{SEP}{SEP}{LIST}"]
    assert 0 < ends - outside.time()[0] <= 20
    outside.lpush(LIST, b"1")
    outside.lpush(LIST, b"2")
    assert list(listener.receive(5)) == [(TO, b"1"), (TO, b"2")]
    outside.lpush(LIST, b"3")
    listener.close()
    assert outside.keys("*") == []


def test_a_sweep_deletes_the_reply_list_and_binding_of_a_dead_requester(
    open_bus: Open, outside: redis.Redis, redis_url: str
):
    open_bus().subscribe([TO])
    living = reply_topic("another")
    open_bus().subscribe([living])
    outside.lpush(LIST, b"too late")
    for entry in outside.zrange("celeriac:1:replies", 0, -1):
        if LIST in entry.decode():
            outside.zadd("celeriac:1:replies", {entry: outside.time()[0] - 1})
    broker = RedisBroker(redis_url, {})
    broker.open()

    def is_swept() -> bool:
        broker.sweep()
        return not outside.exists(LIST)

    eventually(is_swept, what="the list is deleted")
    broker.close()
    assert [member.decode().partition(SEP)[0] for member in outside.smembers(BINDINGS)] == ["another"]
    assert outside.zcard("celeriac:1:replies") == 1


def test_a_reply_goes_to_the_bound_list_which_expires(open_bus: Open, outside: redis.Redis):
    bus = open_bus()
    assert bus.publish_topic(TO, b"nobody") == 0
    outside.sadd(BINDINGS, f"other{SEP}{SEP}other.reply.celery.pidbox", "nonsense", f"key-of-mine{SEP}")
    assert bus.publish_topic(TO, b"nobody") == 0
    outside.sadd(BINDINGS, f"key-of-mine{SEP}{SEP}another.reply.celery.pidbox")
    assert bus.publish_topic(TO, b"found") == 1
    assert outside.lrange("another.reply.celery.pidbox", 0, -1) == [b"found"]
    assert 0 < outside.ttl("another.reply.celery.pidbox") <= 300
    assert outside.exists("other.reply.celery.pidbox") == 0


def test_a_reply_goes_only_to_reply_lists_despite_forged_bindings(open_bus: Open, outside: redis.Redis):
    outside.lpush("a queue", b"a message")
    outside.set("1.reply.celery.pidbox", "x")
    names = ["a queue", "unacked", *(f"{number}.reply.celery.pidbox" for number in range(1, 99))]
    outside.sadd(BINDINGS, *[f"key-of-mine{SEP}{SEP}{name}" for name in names])
    outside.sadd(BINDINGS, "key-of-mine", SEP, f"key-of-mine{SEP}", f"key-of-mine{SEP}{SEP}")
    assert 0 < open_bus().publish_topic(TO, b"reply") <= 16
    assert (outside.llen("a queue"), outside.ttl("a queue"), outside.exists("unacked")) == (1, -1, 0)


def test_replies_under_a_prefix_stay_under_it(open_bus: Open, outside: redis.Redis):
    bus = open_bus(global_keyprefix="shop:")
    listener = bus.subscribe([TO])
    bus.publish_topic(TO, b"1")
    assert all(key.startswith(b"shop:") for key in outside.keys("*"))
    assert list(listener.receive(5)) == [(TO, b"1")]


def test_subscribing_extends_celerys_binding_deadline_if_it_exists(open_bus: Open, outside: redis.Redis):
    deadlines = "_kombu.binding_deadlines"
    open_bus().subscribe([TO])
    assert outside.exists(deadlines) == 0
    outside.zadd(deadlines, {"reply.celery.pidbox": 1.0, "other": 1.0})
    open_bus().subscribe([TO])
    assert outside.zscore(deadlines, "reply.celery.pidbox") > (time.time() + 3000) * 1000
    assert outside.zscore(deadlines, "other") == 1.0


def test_a_control_request_over_redis_gets_its_reply(open_bus: Open, outside: redis.Redis):
    node, client = open_bus(), open_bus()
    listener = node.subscribe([CONTROL_TOPIC])

    def answer() -> None:
        ((_, data),) = listener.receive(10)
        request = decode_request(data)
        node.publish_topic(
            request.reply_to, encode_reply(Reply(request.ticket, "w1@h", request.command), request.reply_to)
        )

    thread = threading.Thread(target=answer)
    thread.start()
    answers = request_replies(ControlChannel(client, LogicalClock()), Request("ping"), 10.0)
    thread.join()
    assert [(reply.node, reply.answer) for reply in answers.replies] == [("w1@h", "ping")]
    assert answers.listeners == 1
    listener.close()
    assert outside.keys("*") == []


@pytest.mark.never_rerun
def test_a_lost_connection_raises_in_the_subscriber_and_a_new_subscription_works(open_bus: Open, outside: redis.Redis):
    bus = open_bus()
    listener = bus.subscribe(["t"])
    outside.client_kill_filter(_type="pubsub")
    with pytest.raises(StoreUnavailable):
        listener.receive(5)
    listener.close()
    again = bus.subscribe(["t"])
    bus.publish_topic("t", b"1")
    assert list(again.receive(5)) == [("t", b"1")]


@pytest.mark.never_rerun
def test_a_reply_subscription_works_again_after_a_lost_connection(open_bus: Open, outside: redis.Redis):
    bus = open_bus()
    listener = bus.subscribe([TO])
    assert not listener.receive(0.01)
    outside.client_kill_filter(_type="normal", skipme=True)
    with pytest.raises(StoreUnavailable):
        listener.receive(5)
    open_bus().publish_topic(TO, b"1")
    assert list(listener.receive(5)) == [(TO, b"1")]


def test_a_forked_child_that_closes_its_bus_leaves_the_parents_subscriptions_alone(
    open_bus: Open, outside: redis.Redis
):
    bus = open_bus()
    listeners = [bus.subscribe([TO]), bus.subscribe(["t"])]
    pid = os.fork()
    if pid == 0:
        bus.close()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    assert outside.exists(BINDINGS)
    bus.publish_topic(TO, b"1")
    bus.publish_topic("t", b"2")
    assert [list(listener.receive(5)) for listener in listeners] == [[(TO, b"1")], [("t", b"2")]]


@pytest.mark.never_rerun
def test_an_idle_subscription_survives_keepalive_pings(open_bus: Open, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("celeriac.adapters.redis.bus._SILENCE_S", 0.02)
    bus = open_bus()
    listener = bus.subscribe(["t"])
    for _ in range(5):
        assert not listener.receive(0.05)
    bus.publish_topic("t", b"1")
    assert list(listener.receive(5)) == [("t", b"1")]


def test_a_subscription_to_a_frozen_server_raises(
    make_redis: Callable[..., RedisServer], open_bus: Open, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("celeriac.adapters.redis.bus._SILENCE_S", 0.05)
    monkeypatch.setattr("celeriac.adapters.redis.bus._PONG_S", 0.2)
    server = make_redis()
    listener = open_bus(server.url()).subscribe(["t"])
    server.freeze()
    try:
        with pytest.raises(StoreUnavailable, match="has not answered"):
            for _ in range(100):
                listener.receive(0.05)
    finally:
        server.thaw()


@pytest.mark.never_rerun
@pytest.mark.parametrize("harm", ["reset", "stall", "black_hole", "refuse"])
def test_the_control_listener_receives_requests_again_after_a_network_fault(
    redis_server: RedisServer,
    redis_url: str,
    harm: str,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("celeriac.adapters.redis.bus._SILENCE_S", 0.05)
    monkeypatch.setattr("celeriac.adapters.redis.bus._PONG_S", 0.2)
    heard, troubles = EventQueue(), []
    asker = RedisBroker(redis_url, {})
    asker.open()
    with FaultyProxy(("127.0.0.1", redis_server.port)) as proxy:
        broker = RedisBroker(f"redis://{proxy.host}:{proxy.port}/0", {"connect_timeout_s": 1.0 * SCALE})
        broker.open()
        voice = ControlChannel(broker.bus, LogicalClock())
        listener = ControlListener(
            voice, "w1@h", heard, SystemClock(), lambda action, text: troubles.append((action, text))
        )
        listener.start()

        def is_heard() -> bool:
            send_request(ControlChannel(asker.bus, LogicalClock()), Request("ping"))
            return bool(heard.collect())

        eventually(is_heard)
        getattr(proxy, harm)()
        eventually(lambda: troubles, what="the node notices")
        proxy.heal()
        eventually(is_heard, what="it hears again")
        listener.stop()
        listener.join(10)
        broker.close()
    asker.close()
    heard.close()
