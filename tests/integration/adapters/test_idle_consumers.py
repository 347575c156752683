"""Idle consumers claim where a wakeup points, and no message waits for a wakeup that went elsewhere."""

from __future__ import annotations

import selectors
import time
from contextlib import ExitStack, closing

import pytest

from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.model.clock import SystemClock
from celeriac.model.ids import random_id
from celeriac.model.message import Ack, Message, Settlement
from celeriac.worker.node.committer import Committer
from celeriac.worker.node.consumer import BrokerConsumer
from support.waiting import eventually

MANY = tuple(f"q{number}" for number in range(40))


def message(queue, **fields):
    return Message(id=random_id(), task="job", queue=queue, headers=b"{}", body=b"[[], {}, {}]", **fields)


class Node:
    """A broker with a worker's consumer, which the test runs step by step."""

    def __init__(self, broker, queues, selector):
        self.broker, self.selector, self.got = broker, selector, []
        self.consumer = BrokerConsumer(broker, Committer(broker, None, print), queues, selector, SystemClock(), print)
        self.consumer.want(4)
        self.run()
        self.run()

    def run(self):
        if self.selector.select(0):
            self.consumer.on_wakeup()
        for event in self.consumer.step():
            self.got += event.deliveries
            self.consumer.want(4)
        if self.consumer.rearming is not None:
            self.consumer.rearming.rearm()

    def has(self, sent):
        self.run()
        return any(each.message.id == sent.id for each in self.got)


class Store:
    def __init__(self, kind, url, stack):
        self.kind, self.url, self._stack = kind, url, stack
        self.sender = self.open()

    def open(self):
        adapter = RedisBroker if self.kind == "redis" else SqlBroker
        broker = self._stack.enter_context(closing(adapter(self.url, {"lease_s": 600})))
        broker.open()
        return broker

    def node(self, queues):
        return Node(self.open(), queues, self._stack.enter_context(selectors.DefaultSelector()))

    def send(self, queue, **fields):
        self.sender.publish([sent := message(queue, **fields)])
        return sent


@pytest.fixture(params=["redis", "postgres"])
def store(request):
    kind = request.param
    url = request.getfixturevalue("redis_url" if kind == "redis" else f"{kind}_server")
    with ExitStack() as stack:
        yield Store(kind, url if kind == "redis" else url.new_database(), stack)


def test_a_wakeup_names_its_queue_until_a_claim_does(store):
    broker = store.node(MANY).broker
    eventually(lambda: (broker.drain_wakeups(), broker.take(MANY, 4, 0), not broker.woken_queues())[-1])
    for fields in ({}, {"lane": "fair:a"}):
        store.send("q30", **fields)
        eventually(lambda: (broker.drain_wakeups(), "q30" in broker.woken_queues())[-1])
        assert not broker.take(["q31"], 4, 0)
        assert "q30" in broker.woken_queues()
        assert len(broker.take(["q30"], 4, 0)) == 1
        assert "q30" not in broker.woken_queues()


@pytest.mark.parametrize("store", ["redis", "postgres", "mariadb"], indirect=True)
def test_a_consumer_of_many_queues_gets_every_kind_of_message(store):
    node = store.node(MANY)
    store.sender.pause("q7", True)
    paused = store.send("q7")
    kinds = ({}, {"priority": 9}, {"lane": "fair:a"}, {"lane": "order:a", "ordered": True}, {"eta_at": 0})
    for queue in ("q0", "q39"):
        for fields in kinds:
            sent = store.send(queue, **({"eta_at": time.time() + 0.2} if "eta_at" in fields else fields))
            eventually(lambda sent=sent: node.has(sent))
    behind, follow_up = store.send("q39", lane="order:a", ordered=True), message("q20")
    first, *others = node.got
    node.consumer.settle([Settlement(first.receipt, Ack(), follow_ups=(follow_up,))], ())
    node.consumer.settle([Settlement(each.receipt, Ack()) for each in others], ())
    eventually(lambda: node.has(behind) and node.has(follow_up))
    assert not node.has(paused)
    store.sender.pause("q7", False)
    eventually(lambda: node.has(paused))


def test_a_stream_of_wakeups_does_not_hide_a_message_that_came_without_one(store):
    node = store.node(MANY)
    if store.kind == "redis":
        import redis

        store.send("elsewhere")
        with redis.Redis.from_url(store.url) as client:
            client.rpoplpush("elsewhere", "q20")
    else:
        with store.sender.database.pool.engine.begin() as conn:
            store.sender.publish_in(conn, [message("q20")])
    for _ in range(100_000):
        sent = store.send("q39")
        while not node.has(sent):
            node.selector.select(0.001)
        if any(each.message.queue == "q20" for each in node.got):
            return
    pytest.fail("the other queues were never polled")


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.parametrize("others", [0, 50])
def test_the_filled_queues_of_other_consumers_hide_nothing(store, others):
    store.sender.publish([message(f"other{number}") for number in range(others)])
    sent = [store.send("q5"), store.send("q39", lane="fair:a")]
    assert {each.message.id for each in store.open().take(MANY, 4, 0)} == {each.id for each in sent}
