"""Lanes on Redis: what they cost, and what they survive. The conformance suite has the contract."""

from __future__ import annotations

import select
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from celeriac import Exchange, Queue
from celeriac._core.model.errors import BrokerRejected, BrokerUnavailable
from celeriac._core.model.message import Ack, Bury, ClaimRequest, Delivery, Message, Requeue, Settlement, Verdict
from celeriac._core.model.ports.backlog import Change
from celeriac._core.model.stores.entities import Entities
from celeriac._core.wire.envelope import decode_envelope, encode_envelope
from celeriac.adapters.redis import consumer
from celeriac.adapters.redis.broker import RedisBroker
from support.waiting import eventually

pytestmark = pytest.mark.slow

OWN = "celeriac:1:"
Q = ("q",)


def message(name: str, lane: str | None = None, *, ordered: bool = False, **fields: Any) -> Message:
    """Build a message. Its lane is the first letter of its id, unless one is given."""
    fields = {"queue": "q", "body": b"[]", **fields}
    return Message(name, "t", headers=b"{}", lane=name[0] if lane is None else lane, ordered=ordered, **fields)


def ordered(*names: str, **fields: Any) -> list[Message]:
    return [message(name, ordered=True, **fields) for name in names]


def ids(deliveries: Any) -> list[str]:
    return [each.message.id for each in deliveries]


def settle(broker: RedisBroker, delivery: Delivery, verdict: Verdict | None = None, **fields: Any) -> None:
    assert not broker.settle([Settlement(delivery.receipt, verdict or Ack(), **fields)]).stale


def drain(broker: RedisBroker, queue: str = "q") -> list[str]:
    """Acknowledge one message after the other, and return their ids."""
    found: list[str] = []
    while got := broker.take([queue], 1, 0.0):
        found += ids(got)
        settle(broker, got[0])
    return found


def commands(client: Any, act: Callable[[], object]) -> Counter[str]:
    """Count the commands that the server runs during `act`, including those of scripts."""
    client.config_resetstat()
    act()
    calls = {name.removeprefix("cmdstat_"): row["calls"] for name, row in client.info("commandstats").items()}
    return Counter({name: count for name, count in calls.items() if not name.startswith("config")})


# -------------------------------------------------------------------------------------------------------------- cost


def test_the_lanes_of_another_queue_cost_a_claim_no_command(open_broker, outside):
    broker = open_broker(lease_s=600.0)
    broker.publish([message(f"p{number}", "") for number in range(9)])
    broker.take(Q, 2, 0.0)
    alone = commands(outside, lambda: broker.take(Q, 2, 0.0))
    broker.publish([message("a0", queue="other"), *ordered("b0", queue="other")])
    assert commands(outside, lambda: broker.take(Q, 2, 0.0)) == alone
    assert alone["exists"] == 2  # one for everything that is rare, and one for the lists


@pytest.mark.parametrize("kind", ["backlog", "lanes", "blocked", "skipped"])
def test_a_claim_takes_the_same_commands_beside_few_and_many_other_messages(open_broker, outside, kind):
    counts = []
    for size in (20, 3000):
        outside.flushall()
        broker = open_broker(lease_s=600.0)
        lanes = ["l"] * size if kind == "backlog" else [f"l{number}" for number in range(size)]
        broker.publish([message(f"m{n}", lane, ordered=kind == "blocked") for n, lane in enumerate(lanes * 2)])
        if kind == "skipped":
            broker.lanes.skip_lanes(frozenset(lanes))
        while kind == "blocked" and broker.take(Q, 1000, 0.0):
            pass
        broker.publish([message(f"a{number}") for number in range(20)])
        assert len(broker.take(Q, 4, 0.0)) == 4
        before = outside.info("stats")["total_net_input_bytes"]
        broker.take(Q, 4, 0.0)
        assert outside.info("stats")["total_net_input_bytes"] - before < 1000
        counts.append(commands(outside, lambda broker=broker: broker.take(Q, 4, 0.0)))
    assert counts[0] == counts[1]


def test_a_claim_from_lanes_is_limited_in_bytes_and_announces_the_rest(open_broker):
    broker = open_broker()
    broker.publish([message(f"m{number}", f"l{number % 4}", body=b"x" * 300_000) for number in range(12)])
    assert 1 <= len(broker.take(Q, 12, 0.0)) <= 5
    assert broker.wakeups.next_due_at(Q) <= time.time()


def test_freeing_a_lane_and_claiming_its_next_message_publishes_no_wakeup(open_broker, outside):
    broker = open_broker()
    broker.publish(ordered("a0", "a1", "a2"))
    acks = [Settlement(broker.take(Q, 1, 0.0)[0].receipt, Ack())]
    assert commands(outside, lambda: broker.settle(acks, ClaimRequest(Q, 5)))["publish"] == 0
    assert commands(outside, lambda: broker.publish(ordered("a3")))["publish"] == 0
    assert commands(outside, lambda: broker.publish(ordered("b0", "c0")))["publish"] == 1


# ---------------------------------------------------------------------------------------------------------- skipping


@pytest.mark.parametrize("fault", ["none", "the set has expired", "a reply is lost"])
def test_the_server_follows_a_set_of_skipped_lanes(open_broker, outside, proxy, fault):
    broker = open_broker(f"redis://127.0.0.1:{proxy.port}/0", lease_s=600.0)
    broker.publish([message(f"{lane}{number}") for lane in "abc" for number in range(3)])
    broker.lanes.skip_lanes(frozenset(["a", "b", "c", "not a name"]))
    assert not broker.take(Q, 9, 0.0)
    if fault == "the set has expired":
        (key,) = outside.keys(OWN + "skip:*")
        assert outside.ttl(key) > 0
        outside.delete(key)
    elif fault == "a reply is lost":
        broker.lanes.reopen_lanes(frozenset("a"))
        proxy.cut_after(0)
        with pytest.raises(BrokerUnavailable):
            broker.take(Q, 2, 0.0)
    for skipped, free in (("ac", "b"), ("c", "a"), ("", "c")):
        broker.lanes.skip_lanes(frozenset(skipped))
        broker.lanes.reopen_lanes(frozenset(free))
        assert ids(broker.take(Q, 9, 0.0)) == [f"{free}{number}" for number in range(3)]


@pytest.mark.parametrize("other_count", [8, 24, 100])
def test_reopened_lanes_keep_their_order_and_go_back_only_if_far_more_stay_skipped(open_broker, other_count):
    """The turns are shared. A lane that one consumer moves back loses its turn to those that only another one skips."""
    first, second = open_broker(lease_s=600.0), open_broker(lease_s=600.0)
    reopened = list("abcdefgh")
    others = [f"other{number}" for number in range(other_count)]
    first.publish([message(lane, lane) for lane in reopened + others])
    first.lanes.skip_lanes(frozenset(reopened + others))
    assert not first.take(Q, 1, 0.0)

    second.publish([message("late")])
    first.lanes.reopen_lanes(frozenset(reopened))
    expected = ["late", *reopened] if other_count == 100 else [*reopened, "late"]
    assert drain(first) == expected


# ----------------------------------------------------------------------------------------------------------- wakeups


def received(broker: RedisBroker, *, polls: bool = False) -> list[str]:
    """Return the next claim of a consumer that takes only when it is woken, or told to poll."""

    def look() -> list[str]:
        is_woken = select.select([broker.wakeups.listen(Q)], [], [], 0.01)[0] and broker.wakeups.drain_wakeups()
        due_at = broker.wakeups.next_due_at(Q)
        is_due = (due_at is not None and due_at <= time.time()) or (polls and broker.wakeups.has_changed())
        return ids(broker.take(Q, 5, 0.0)) if is_woken or is_due else []

    return eventually(look, 10)


@pytest.mark.parametrize(
    "case",
    ["before listening", "during a break", "beside the list", "delayed", "paused", "no blocking", "no channels"],
)
def test_a_listener_learns_of_a_message_in_a_lane(make_redis, redis_url, open_broker, case):
    is_refused = case == "no channels"
    url = make_redis(users={"app": "on >secret ~* resetchannels +@all"}).url() if is_refused else redis_url
    sender, taker = open_broker(url), open_broker(url, blocking_connections=0 if case == "no blocking" else 4)
    if case != "before listening":
        taker.wakeups.listen(Q)
    if case == "during a break":
        taker.wakeups.listen(())
    sender.admin.pause("q", case == "paused")
    eta_at = time.time() + 0.2 if case == "delayed" else None
    sender.publish([message("a0", eta_at=eta_at), *[message("p0", "")] * (case == "beside the list")])
    if case == "paused":
        eventually(taker.wakeups.drain_wakeups, 10)
        assert not taker.take(Q, 5, 0.0)
        sender.admin.pause("q", False)
    eventually(lambda: "a0" in received(taker, polls=is_refused), 10)


def test_after_a_useless_wakeup_a_listener_relies_on_its_regular_poll(open_broker, outside, monkeypatch):
    monkeypatch.setattr(consumer, "_LANE_BACKOFF_S", 3600.0)
    winner, loser = open_broker(), open_broker()
    wakeup_fd = loser.wakeups.listen(Q)

    def is_woken_by(name: str) -> bool:
        outside.delete(f"{OWN}all-woken:{Q[0]}")  # so that the wakeup is for all consumers
        winner.publish([message(name)])
        assert select.select([wakeup_fd], [], [], 20)[0]
        return loser.wakeups.drain_wakeups()

    assert is_woken_by("a0")
    assert (drain(winner), drain(loser), loser.wakeups.has_changed()) == (["a0"], [], False)
    assert not is_woken_by("a1")
    assert (loser.wakeups.has_changed(), drain(loser), loser.wakeups.has_changed()) == (True, ["a1"], False)
    assert is_woken_by("a2")


# ------------------------------------------------------------------------------------------------------------ faults


@pytest.mark.never_rerun
@pytest.mark.parametrize("lost", ["request", "reply"])
def test_a_batch_with_lanes_is_stored_once_if_the_connection_breaks(open_broker, proxy, lost):
    broker = open_broker(f"redis://127.0.0.1:{proxy.port}/0")
    broker.publish(ordered("a0"))
    proxy.cut_after(*((40, "to_server") if lost == "request" else (0, "to_client")))
    broker.publish([*ordered("a1", "a2"), message("p0", "")])
    assert sorted(drain(broker)) == ["a0", "a1", "a2", "p0"]


@pytest.mark.never_rerun
def test_a_claim_whose_reply_is_lost_returns_to_the_front_of_its_lane(open_broker, proxy):
    broker = open_broker(f"redis://127.0.0.1:{proxy.port}/0")
    broker.publish(ordered("a0", "a1", "a2"))
    acks = [Settlement(broker.take(Q, 1, 0.0)[0].receipt, Ack())]
    proxy.cut_after(0)
    with pytest.raises(BrokerUnavailable):
        broker.settle(acks, ClaimRequest(Q, 5))
    assert not broker.settle(acks).stale
    assert drain(broker) == ["a1", "a2"]


@pytest.mark.parametrize("bad", [message("b0", "a b"), message("b0", "x" * 101), message("p0", "", queue="taken")])
def test_a_batch_with_a_bad_lane_or_list_stores_nothing(open_broker, outside, bad):
    outside.set("taken", "by another program")
    broker = open_broker()
    with pytest.raises(BrokerRejected):
        broker.publish([message("a0"), bad])
    assert not drain(broker)


def test_a_full_server_refuses_messages_for_lanes_and_lets_them_be_drained(make_redis, open_broker):
    server = make_redis({"maxmemory-policy": "noeviction"})
    broker = open_broker(server.url())
    broker.publish([*ordered("a0", "a1"), message("b0"), message("c0"), message("d0")])
    with server.client() as client:
        client.config_set("maxmemory", "1")
    with pytest.raises(BrokerUnavailable, match="maxmemory"):
        broker.publish(ordered("a2"))
    broker.lanes.skip_lanes(frozenset("bcd"))
    (first,) = broker.take(Q, 5, 0.0)
    settle(broker, first, follow_ups=(first.message,))
    broker.sweep()
    broker.backlog.change("q", None, "lanes,", 10, Change(lambda each: "delete" if each.message.id == "c0" else "keep"))
    assert drain(broker) == ["a0", "a1"]
    broker.lanes.reopen_lanes(frozenset("bc"))
    assert (drain(broker), broker.admin.purge("q")) == (["b0"], 1)


@pytest.mark.parametrize(
    "key", ["lanes:q", "lanes-ready:q", "lanes-locked:q", "turns:0:q", "queues-with-lanes", "lanes-sequence"]
)
def test_a_key_of_the_lanes_that_has_another_type_is_put_aside(open_broker, outside, key):
    outside.rpush(OWN + key, "by another program")
    broker = open_broker()
    broker.publish([*ordered("a0", "a1"), message("p0", "")])
    broker.sweep()
    assert sorted(drain(broker)) == ["a0", "a1", "p0"]
    assert outside.lrange(f"{OWN}{key}:wrong-type", 0, -1) == [b"by another program"]


@pytest.mark.never_rerun
def test_order_survives_the_loss_of_the_counter(open_broker, outside):
    broker = open_broker()
    broker.publish(ordered("a0"))
    outside.delete(OWN + "lanes-sequence")
    time.sleep(0.01)  # the counter restarts from the time
    broker.publish(ordered("a1"))
    assert drain(broker) == ["a0", "a1"]


# ------------------------------------------------------------------------------------ workers that do not know lanes


def take_away(broker: RedisBroker, client: Any, state: str) -> bytes:
    """Bring a0 into a state, and remove it from there as a Celery worker or an eviction does. Return its envelope."""
    (first,) = broker.take(Q, 1, 0.0)
    (value,) = client.hvals("unacked")
    if state != "claimed":
        settle(broker, first, Requeue(after_s=3600) if state == "delayed" else Bury("unknown", parked=True))
    client.delete("unacked", "unacked_index", OWN + "due:q", OWN + "dead-letters")
    return value[1 : -len(b',"","q"]')]


@pytest.mark.parametrize("state", ["claimed", "delayed", "parked"])
@pytest.mark.parametrize(
    ("events", "expected"),
    [("sweep", ["a1", "a2"]), ("return", ["a0", "a1", "a2"]), ("sweep return", ["a1", "a2", "a0"])],
)
def test_a_lane_goes_on_after_its_first_message_was_taken_away(open_broker, outside, state, events, expected):
    broker = open_broker()
    broker.publish(ordered("a0", "a1", "a2"))
    raw = take_away(open_broker(), outside, state)
    assert not broker.take(Q, 5, 0.0)
    for event in events.split():
        broker.sweep() if event == "sweep" else outside.rpush("q", raw)
    found: list[str] = []
    eventually(lambda: found.extend(drain(broker)) or len(found) == len(expected), 5)
    assert found == expected
    broker.sweep()
    assert outside.keys(OWN + "*lanes*") + outside.keys(OWN + "turns:*") == [f"{OWN}lanes-sequence".encode()]


def test_sweeps_reach_every_lane_and_free_none_that_is_locked(open_broker, outside):
    broker = open_broker(lease_s=600.0)
    broker.publish([message(f"{lane}-{n}", f"l{lane:03}", ordered=True) for lane in range(250) for n in range(2)])
    held, eta_at = broker.take(Q, 250, 0.0), time.time() + 3600
    for retried, parked in zip(held[0:240:3], held[1:240:3], strict=True):
        settle(broker, retried, follow_ups=(replace(retried.message, eta_at=eta_at),))
        settle(broker, parked, Bury("unknown", parked=True))
    (tag,) = [tag for tag, value in outside.hgetall("unacked").items() if b'"249-0"' in value]
    outside.hdel("unacked", tag)
    assert eventually(lambda: broker.sweep() or ids(broker.take(Q, 250, 0.0)), 10) == ["249-1"]


# ------------------------------------------------------------------------------------------------- other combinations


def test_a_cancellation_stays_while_its_message_waits_in_a_lane(open_broker, outside):
    broker = open_broker()
    broker.publish(ordered("a0", "a1"))
    broker.admin.cancel(["a1", "absent"], 0.0)
    eventually(lambda: broker.sweep() or outside.zrange(OWN + "cancelled", 0, -1) == [b"a1"], 10)


def test_a_parked_message_that_expires_frees_its_lane(open_broker):
    broker = open_broker(dead_expires_s=0.001)
    broker.publish(ordered("a0", "a1"))
    settle(broker, broker.take(Q, 1, 0.0)[0], Bury("unknown", parked=True))
    time.sleep(0.01)
    broker.sweep()
    assert drain(broker) == ["a1"]


def test_each_queue_of_an_exchange_has_the_lane_and_a_retry_through_it_stays_first(open_broker):
    tasks = Exchange("tasks", "topic")
    entities = Entities([Queue("q", tasks, routing_key="#"), Queue("copy", tasks, routing_key="all")])
    broker = open_broker(entities=lambda: entities)
    broker.publish(ordered("a0", "a1", queue="", exchange="tasks", routing_key="all"))
    (first,) = broker.take(Q, 5, 0.0)
    settle(broker, first, follow_ups=tuple(ordered("a0", queue="", exchange="tasks", routing_key="one")))
    assert (drain(broker), drain(broker, "copy")) == (["a0", "a1"], ["a0", "a1"])


@pytest.mark.parametrize("tag", ["e0a2b7f4-8c1d-4f6e-9a3b-5d7c9e1f2a4b", "ab-fffffffffffff"], ids=["celery", "ahead"])
def test_messages_of_unknown_age_alternate_with_ordered_ones(open_broker, outside, tag):
    broker = open_broker()
    broker.publish(ordered("a0", "a1", "a2"))
    outside.lpush("q", *(encode_envelope(message(f"p{number}", ""), tag=tag) for number in range(3)))
    assert drain(broker) == ["p0", "a0", "p1", "a1", "p2", "a2"]


def test_only_messages_without_a_lane_are_in_the_list_and_urgent_ones_at_its_front(open_broker, outside):
    broker = open_broker()
    broker.publish([*ordered("a0"), message("p0", ""), message("h0", "", priority="high")])
    assert [decode_envelope(raw, "q").message.id for raw in outside.lrange("q", 0, -1)] == ["p0", "h0"]


def test_a_long_burst_of_urgent_messages_keeps_its_order_and_shows_as_no_lane(open_broker):
    broker = open_broker()
    broker.publish([message("p0", "")])
    names = [f"h{number}" for number in range(2100)]
    for some in (names[:50], names[50:]):
        broker.publish([message(name, "", priority="high") for name in some])
    (first,) = broker.take(Q, 1, 10.0)
    assert (first.message.id, first.message.lane, broker.lanes.largest_lanes("q", 5)) == ("h0", "", [])
    assert ids(broker.admin.peek("q", 3)) == names[1:4]
    settle(broker, first, follow_ups=(message("next", "", priority="high"),))
    assert ids(broker.take(Q, 3000, 0.0) + broker.take(Q, 3000, 0.0)) == [*names[1:], "next", "p0"]


def test_a_worker_of_several_queues_serves_the_lanes_and_lists_of_all(open_broker):
    broker = open_broker()
    broker.publish([message("a0"), message("p0", "", queue="plain"), *ordered("b0", "b1", queue="third")])
    assert sorted(ids(broker.take(["plain", "q", "empty", "third"], 9, 0.0))) == ["a0", "b0", "p0"]


def test_the_largest_lanes_are_found_among_thousands(open_broker):
    broker = open_broker()
    lanes = [f"l{number:04}" for number in range(2000)] + ["l1500"] * 99 + ["l0007"] * 49
    broker.publish([message(f"m{number}", lane) for number, lane in enumerate(lanes)])
    assert [(lane.name, lane.waiting) for lane in broker.lanes.largest_lanes("q", 2)] == [("l1500", 100), ("l0007", 50)]
