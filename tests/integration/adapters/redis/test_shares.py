"""Weights and sublanes on Redis: the server's copy of the weights, and costs. The conformance suite has the contract."""

from __future__ import annotations

from collections import Counter

import pytest
from msgspec.structs import replace

from celeriac._core.limits.lanes import SUBLANE_HEADER, lane_weights
from celeriac._core.model.ids import new_id
from celeriac._core.model.message import Message
from celeriac.adapters.redis.broker import RedisBroker

pytestmark = pytest.mark.slow

COPY = "celeriac:1:weights:series"


def message(lane: str, number: int, sublane: int = 0) -> Message:
    return Message(f"{lane}-{number}", "t", "q", b'{"%b": %d}' % (SUBLANE_HEADER.encode(), sublane), b"[]", lane=lane)


def fill(broker: RedisBroker) -> None:
    broker.publish([message(lane, number) for lane in "ab" for number in range(60)])


def shares(*brokers: RedisBroker, count: int = 12) -> dict[str, int]:
    """Let the brokers claim one message each in turn, and count the messages by lane."""
    claims = [brokers[number % len(brokers)].take(["q"], 1, 0.0) for number in range(count)]
    return Counter(each.message.lane for (each,) in claims)


def command_count(outside, broker: RedisBroker, limit: int) -> int:
    """Return how many commands the server runs for a claim, including those of scripts."""
    outside.config_resetstat()
    assert len(broker.take(["q"], limit, 0.0)) == limit
    return sum(stats["calls"] for stats in outside.info("commandstats").values())


def test_workers_share_each_turn(open_broker):
    brokers = [open_broker() for _ in range(4)]
    for broker in brokers:
        broker.lanes.weigh_lanes(lane_weights({"a": 3}, "series", 1))
    fill(brokers[0])
    assert shares(*brokers) == {"a": 9, "b": 3}


@pytest.mark.parametrize("fault", ["deleted", "overwritten"])
def test_the_copy_of_the_weights_returns_after_a_loss(open_broker, outside, fault):
    broker = open_broker()
    broker.lanes.weigh_lanes(lane_weights({"a": 3}, "series", 1))
    fill(broker)
    assert shares(broker) == {"a": 9, "b": 3}
    assert outside.ttl(COPY) > 0

    outside.delete(COPY)
    if fault == "overwritten":
        outside.set(COPY, "text")
    assert shares(broker) == {"a": 9, "b": 3}


@pytest.mark.parametrize("is_newer_first", [False, True])
def test_older_weights_never_replace_newer_ones(open_broker, is_newer_first):
    older, newer = open_broker(), open_broker()
    older.lanes.weigh_lanes(lane_weights({"a": 3}, "series", 1))
    newer.lanes.weigh_lanes(lane_weights({"b": 3}, "series", 2))
    for broker in (newer, older) if is_newer_first else (older, newer):
        assert not broker.take(["q"], 1, 0.0)

    fill(older)
    assert shares(older) == {"a": 3, "b": 9}


def test_the_weights_of_another_state_store_have_their_own_copy(open_broker):
    first, second = open_broker(), open_broker()
    first.lanes.weigh_lanes(lane_weights({"a": 3}, "series", 9))
    second.lanes.weigh_lanes(lane_weights({"b": 3}, "other", 1))
    fill(first)
    assert (shares(first), shares(second)) == ({"a": 9, "b": 3}, {"a": 3, "b": 9})


def test_a_full_server_takes_the_copy_so_that_it_can_be_drained(open_broker, outside):
    broker = open_broker()
    fill(broker)
    broker.lanes.weigh_lanes(lane_weights({"a": 3}, "series", 1))
    outside.config_set("maxmemory", 1)
    try:
        assert shares(broker) == {"a": 9, "b": 3}
    finally:
        outside.config_set("maxmemory", 0)


@pytest.mark.parametrize("kind", ["weights", "sublanes"])
def test_a_claim_runs_no_more_commands_with_many_than_with_ten(open_broker, outside, kind):
    counts = []
    for keys in (10, 2000):
        outside.flushall()
        broker = open_broker()
        if kind == "weights":
            broker.lanes.weigh_lanes(lane_weights({f"lane{number}": 3 for number in range(keys)}, "series", 1))
            broker.publish([message(f"lane{number % keys}", number) for number in range(8000)])
        else:
            broker.publish([message("a", number, 1 + number % keys) for number in range(4000)])

        broker.take(["q"], 30, 0.0)
        counts.append(command_count(outside, broker, 30))
    assert counts[1] <= 1.2 * counts[0]


def test_the_age_of_a_lane_is_that_of_its_oldest_sublane(open_broker):
    broker = open_broker()
    broker.publish([message("a", number, sublane) for number, sublane in enumerate([7, 4000, 2, 7])])
    (lane,) = broker.lanes.count_lanes("q", 10).lanes
    assert lane.first is not None
    assert (lane.due, lane.first.message.id) == (4, "a-0")


def test_a_task_is_found_by_its_id_in_any_long_sublane(open_broker):
    broker = open_broker()
    sent = [replace(message("a", 0, sublane), id=new_id()) for sublane in (900, 5, 70) for _ in range(1500)]
    broker.publish(sent)

    for wanted in sent[700::1500]:
        cursor = broker.backlog.seek("q", "ready", wanted.id)
        assert cursor is not None
        assert wanted.id in [each.message.id for each in broker.backlog.scan("q", "ready", cursor, 20).messages]


@pytest.mark.parametrize("visit", ["005", "005~0050000000000001"], ids=["older worker", "this one"])
def test_a_claim_goes_on_behind_the_sublane_that_any_worker_has_served(open_broker, outside, visit):
    broker = open_broker()
    broker.publish([message("a", number, sublane) for number, sublane in enumerate([4, 5, 5, 6])])
    (field,) = outside.hkeys("celeriac:1:lanes-visits:q")
    outside.hset("celeriac:1:lanes-visits:q", field, visit)
    assert [broker.take(["q"], 1, 0.0)[0].message.id for _ in range(4)] == ["a-3", "a-0", "a-1", "a-2"]
