"""What lanes cost on the SQLite broker, counted in steps of SQLite's virtual machine."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac._core.model.message import Ack, ClaimRequest, Message, Requeue, Settlement
from celeriac.adapters.sqlite import lane_views, lanes
from celeriac.adapters.sqlite.broker import SqliteBroker


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[SqliteBroker]:
    with closing(SqliteBroker(f"sqlite:///{tmp_path}/queue.db", {})) as made:
        made.open()
        yield made


def in_lane(lane: str, ordered: bool = False, name: str = "m") -> Message:
    return Message(name, "t", "q", b"{}", b"[]", lane=lane, ordered=ordered)


def steps(broker: SqliteBroker, call: Callable[[], object]) -> int:
    counted: list[None] = []
    broker._store.main.read(lambda conn: conn.set_progress_handler(lambda: counted.append(None), 1))
    call()
    broker._store.main.read(lambda conn: conn.set_progress_handler(None, 1))
    return len(counted)


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("backlog", [30_000, pytest.param(1_000_000, marks=pytest.mark.proof)])
def test_a_long_lane_costs_no_more_than_a_short_one(broker: SqliteBroker, backlog: int, ordered: bool) -> None:
    def work() -> None:
        broker.publish([in_lane("small", ordered), in_lane("long", ordered)])
        got = broker.take(["q"], 8, 0.0)
        assert "small" in [each.message.lane for each in got]
        more = broker.settle([Settlement(each.receipt, Ack()) for each in got], ClaimRequest(("q",), 8)).deliveries
        broker.settle([Settlement(each.receipt, Ack()) for each in more])
        cursor = broker.backlog.seek("q", "ready", "none") or broker.backlog.scan("q", None, None, 5).cursor
        assert broker.backlog.scan("q", None, cursor, 5).messages
        assert broker.backlog.fronts("q")
        assert broker.admin.peek("q", 5)

    broker.publish([in_lane("long", ordered)] * 1000)
    work()
    short = steps(broker, work)
    for _ in range(backlog // 10_000):
        broker.publish([in_lane("long", ordered)] * 10_000)
    assert steps(broker, work) < 1.1 * short
    broker.publish([in_lane(f"other{number}") for number in range(50)])
    assert steps(broker, lambda: broker.lanes.largest_lanes("q", 3)) < 100 * lane_views.COUNT_MAX
    largest = broker.lanes.largest_lanes("q", 3)[0]
    assert (largest.name, largest.is_estimate) == ("long", True)


@pytest.mark.slow
def test_blocked_lanes_cost_a_claim_nothing(broker: SqliteBroker) -> None:
    def take() -> None:
        broker.publish([in_lane("free")])
        assert len(broker.take(["q"], 8, 0.0)) == 1

    take()
    alone = steps(broker, take)
    broker.publish([in_lane(f"l{number}", ordered=True) for number in range(10_000)] * 2)
    assert len(broker.take(["q"], 20_000, 0.0)) == 10_000
    take()
    assert steps(broker, take) < 1.1 * alone


@pytest.mark.slow
def test_a_waiting_consumer_does_not_pass_over_the_skipped_lanes_again_and_again(broker: SqliteBroker) -> None:
    names = [f"l{number}" for number in range(10_000)]
    broker.publish([in_lane(name) for name in names])
    broker.lanes.skip_lanes(frozenset(names))
    once = steps(broker, lambda: broker.take(["q"], 8, 0.0))
    assert steps(broker, lambda: broker.take(["q"], 8, 0.5)) < 2.5 * once
    broker.publish([in_lane("free")])
    assert len(broker.take(["q"], 8, 0.0)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_skipped_lanes_cost_a_claim_nothing_and_hide_no_lane_that_becomes_ready(
    broker: SqliteBroker, tmp_path: Path, ordered: bool
) -> None:
    def take(lane: str = "") -> None:
        broker.publish([in_lane(lane, ordered and bool(lane))])
        (got,) = broker.take(["q"], 8, 0.0)
        assert got.message.lane == lane
        broker.settle([Settlement(got.receipt, Ack())])

    names = frozenset(f"l{number}" for number in range(2000))
    alone = steps(broker, lambda: take("free"))
    broker.publish([in_lane(name, ordered) for name in names])
    broker.lanes.skip_lanes(names)
    take()
    assert max(steps(broker, take), steps(broker, lambda: take("free"))) < 2 * alone

    with closing(SqliteBroker(f"sqlite:///{tmp_path}/queue.db", {})) as other:
        other.open()
        (held,) = other.take(["q"], 1, 0.0)
        broker.lanes.reopen_lanes(frozenset({held.message.lane, "l7"}))
        assert {each.message.lane for each in broker.take(["q"], 8, 0.0)} == {"l7"} - {held.message.lane}
        other.settle([Settlement(held.receipt, Requeue())])
        assert [each.message.lane for each in broker.take(["q"], 8, 0.0)] == [held.message.lane]
        other.publish([in_lane("missed", ordered)])
        other.publish([Message("m", "t", "other", b"{}", b"[]", lane=f"o{n}") for n in range(lanes.ENTRIES_KEPT + 1)])
    assert [each.message.lane for each in broker.take(["q"], 8, 0.0)] == ["missed"]
