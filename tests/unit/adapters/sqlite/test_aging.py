"""Urgent tasks go first on the embedded broker, and nobody waits for ever because of them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.adapters.sqlite import leases
from celeriac.adapters.sqlite.broker import SqliteBroker


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[SqliteBroker]:
    made = SqliteBroker(f"sqlite:///{tmp_path}/queue.db", {})
    made.open()
    yield made
    made.close()


def publish(broker: SqliteBroker, count: int, priority: str, name: str = "") -> None:
    broker.publish(
        [Message(name or f"{priority}-{n}", "t", "q", b"{}", b"[]", priority=priority) for n in range(count)]
    )


def taken(broker: SqliteBroker, limit: int) -> list[str]:
    got = broker.take(["q"], limit, 0.0)
    broker.settle([Settlement(each.receipt, Ack()) for each in got])
    return [each.message.id for each in got]


@pytest.mark.parametrize("urgent_lane", ["", "urgent"])
def test_lanes_of_a_low_priority_are_not_starved_unless_they_are_skipped(
    broker: SqliteBroker, monkeypatch: pytest.MonkeyPatch, urgent_lane: str
) -> None:
    monkeypatch.setattr(leases, "STARVED_AFTER_S", 0.0)
    waiting = [f"{lane}{n}" for lane in "abc" for n in range(5)]
    broker.publish([Message(name, "t", "q", b"{}", b"[]", priority="low", lane=name[0]) for name in waiting])
    broker.lanes.skip_lanes(frozenset("c"))
    got: list[str] = []
    for _ in range(8):
        broker.publish(
            [Message("high", "t", "q", b"{}", b"[]", priority="high", lane=urgent_lane)] * leases.STARVATION_CHECK_EVERY
        )
        got += taken(broker, leases.STARVATION_CHECK_EVERY // 2) + taken(broker, leases.STARVATION_CHECK_EVERY // 2)
    assert sorted([name for name in got if name != "high"][:4]) == ["a0", "a1", "b0", "b1"]


@pytest.mark.parametrize("limit", [1, 7, 64])
def test_the_oldest_message_gets_a_turn_during_a_stream_of_urgent_tasks(
    broker: SqliteBroker, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(leases, "STARVED_AFTER_S", 0.0)
    publish(broker, 1, "low", "first of all")
    publish(broker, 2, "normal")
    publish(broker, 1, "low", "last of all")
    got: list[str] = []
    while len(got) < 6 * leases.STARVATION_CHECK_EVERY:
        publish(broker, limit, "high")
        got += taken(broker, limit)
    waited = [name for name in got if not name.startswith("high")]
    assert waited == ["first of all", "normal-0", "normal-1", "last of all"]
    assert got.index("first of all") <= leases.STARVATION_CHECK_EVERY + limit


def test_an_urgent_task_behind_many_others_is_the_next_one(
    broker: SqliteBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "STARVED_AFTER_S", 0.0)
    publish(broker, 2000, "low")
    for _ in range(5):
        assert len(taken(broker, 2 * leases.STARVATION_CHECK_EVERY)) == 2 * leases.STARVATION_CHECK_EVERY
        publish(broker, 1, "high")
        assert taken(broker, 1) == ["high-0"]


def test_a_burst_of_urgent_tasks_is_done_first(broker: SqliteBroker) -> None:
    publish(broker, 5, "low")
    publish(broker, 5 * leases.STARVATION_CHECK_EVERY, "high")
    began_at = time.monotonic()
    got = [name for _ in range(5 * leases.STARVATION_CHECK_EVERY) for name in taken(broker, 1)]
    assert time.monotonic() - began_at < leases.STARVED_AFTER_S
    assert {name.partition("-")[0] for name in got} == {"high"}
    assert taken(broker, 10) == [f"low-{n}" for n in range(5)]
