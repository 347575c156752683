"""The backlog of a limit without a key stays visible in the queue's list, where KEDA and Flower count it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from celeriac._core.limits.lanes import keyed_lane, lane_within, limit_lane
from celeriac._core.model.message import Ack, Message, Requeue, Settlement
from celeriac._core.wire.envelope import decode_envelope
from celeriac.adapters.redis import consumer
from support.waiting import eventually

pytestmark = pytest.mark.slow

LANE = limit_lane("t", "")
Q = ("q",)


def message(name: str, lane: str = LANE) -> Message:
    return Message(name, "t", "q", b"{}", b"[]", lane=lane)


def listed(outside) -> list[str]:
    """Return the ids in the list, in the order in which a Celery worker would take them."""
    return [decode_envelope(raw, "q").message.id for raw in reversed(outside.lrange("q", 0, -1))]


def take(broker, limit: int = 1) -> list[str]:
    return [each.message.id for each in broker.take(Q, limit, 0.0)]


@pytest.fixture
def held_back(open_broker):
    """A consumer that skips a lane of five messages."""
    broker = open_broker()
    broker.publish([message(f"m{number}") for number in range(5)])
    broker.lanes.skip_lanes(frozenset([LANE]))
    assert take(broker) == []
    return broker


def test_the_oldest_message_is_in_the_list_and_keeps_its_position_in_the_lane(held_back, outside):
    broker = held_back
    assert listed(outside) == ["m0"]
    total, (lane,) = broker.lanes.count_lanes("q", 10)
    assert (total, lane.due, lane.first.message.id, broker.admin.depth(Q)[0].ready) == (5, 5, "m0", 5)
    assert (broker.lanes.lane("q", LANE).waiting, broker.lanes.lane("q", LANE).first.message.id) == (5, "m0")
    assert [each.message.id for each in broker.admin.peek("q", 9)] == ["m0", "m1", "m2", "m3", "m4"]
    broker.publish([message("plain", "")])
    assert (take(broker, 5), listed(outside)) == (["plain"], ["m0"])

    broker.lanes.reopen_lanes(frozenset([LANE]))
    first, second = broker.take(Q, 2, 0.0)
    assert (first.message.id, second.message.id, listed(outside)) == ("m0", "m1", ["m2"])
    broker.settle([Settlement(first.receipt, Ack()), Settlement(second.receipt, Requeue())])
    assert listed(outside) == ["m1"]
    outside.rpop("q")  # as a Celery worker does
    assert [take(broker) for _ in range(4)] == [["m2"], ["m3"], ["m4"], []]
    assert listed(outside) == []


def test_a_consumer_that_leaves_puts_the_backlog_back_and_the_next_one_keeps_its_order(held_back, open_broker, outside):
    held_back.publish([message(f"m{number}") for number in range(5, 1010)] + [message("plain", "")])
    held_back.close()
    assert listed(outside) == [*(f"m{number}" for number in range(1000)), "plain"]
    successor = open_broker()
    taken = [name for _ in range(20) for name in take(successor, 100)]
    assert [name for name in taken if name != "plain"] == [f"m{number}" for number in range(1010)]


def test_a_listed_message_that_is_alone_in_its_lane_gets_its_turn(open_broker):
    broker = open_broker()
    broker.publish([*(message(f"a{number}", "a") for number in range(9)), message("m0")])
    assert "m0" in take(broker) + take(broker)


@pytest.mark.parametrize(
    "lane", [limit_lane("t", "key"), lane_within(LANE, keyed_lane("fair:", {"tenant": 1}, b"")), "paused"]
)
def test_tasks_that_celery_workers_must_not_take_are_not_listed(open_broker, outside, lane):
    broker = open_broker()
    if lane == "paused":
        lane = LANE
        broker.lanes.pause_lanes("q", [LANE], "t")
    broker.publish([message("m0", lane)])
    broker.lanes.skip_lanes(frozenset([lane]))
    assert take(broker) == []
    broker.close()
    assert listed(outside) == []


def test_an_idle_consumer_does_not_spin_on_the_listed_message_and_is_woken_for_a_new_one(
    held_back, open_broker, outside, monkeypatch
):
    monkeypatch.setattr(consumer, "_POLL_S", 3600.0)
    outside.config_resetstat()
    assert list(held_back.take(Q, 1, 0.3)) == []
    assert outside.info("commandstats")["cmdstat_blmove"]["calls"] <= 8  # one or two for each priority
    assert listed(outside) == ["m0"]

    idle = open_broker()
    idle.lanes.skip_lanes(frozenset([LANE]))
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(idle.take, Q, 1, 20.0)
        eventually(lambda: outside.pubsub_numsub("celeriac:1:wakeup")[0][1] >= 1)
        open_broker().publish([message("plain", "")])
        assert [each.message.id for each in waiting.result()] == ["plain"]
