"""Broker contract tests: lanes (`Broker.lanes`). They do not depend on the order in which lanes take turns."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import pytest
from msgspec.structs import replace

from celeriac._core.model.message import (
    Ack,
    Bury,
    ClaimRequest,
    Delivery,
    Message,
    Priority,
    Requeue,
    Settlement,
    Verdict,
)
from celeriac._core.model.ports import Broker, Lanes
from celeriac._core.model.ports.backlog import Change
from celeriac._core.system.sockets import wait_readable
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import LONG_WAIT_S, NEVER_S, SHORT_LEASE_S, BrokerTestBase, ids_of
from celeriac_conformance.broker.taking import take_as_worker
from celeriac_conformance.clients import BackgroundCall, scale, wait_until

_PARK = Bury("unknown task", parked=True)


def _numbered(lane: str, count: int) -> list[str]:
    return [f"{lane}{number}" for number in range(count)]


def _lanes_of(deliveries: Sequence[Delivery]) -> list[str]:
    return [each.message.lane for each in deliveries]


def _alternates(ids: Sequence[str]) -> bool:
    """Return whether exactly every second id is that of a plain (``p``) or ordered (``o``) message."""
    return all((one[0] in "po") != (other[0] in "po") for one, other in pairwise(ids))


class LaneTestBase(BrokerTestBase):
    """What the tests of lanes share."""

    def store_contents(self) -> str | None:
        """Return all keys and values of the store as text, or None to skip the search for remains of a lane."""
        return None

    @property
    def lanes(self) -> Lanes:
        """The broker's `lanes`. Skips the test if it keeps no lanes."""
        self.needs(self.facts.lanes == "ordered", "keeps no lanes")
        assert self.broker.lanes is not None
        return self.broker.lanes

    def in_lane(self, name: str, ordered: bool = True, **fields: Any) -> Message:
        """Build a message whose lane is the first letter of its id. The letter ``p`` stands for no lane."""
        lane = "" if name[0] == "p" else name[0]
        return self.message(name, lane=lane, ordered=ordered and bool(lane), **fields)

    def fair(self, *ids: str, **fields: Any) -> None:
        """Publish to lanes that are not ordered."""
        self.ordered(*ids, ordered=False, **fields)

    def ordered(self, *ids: str, **fields: Any) -> None:
        """Publish to ordered lanes."""
        assert self.lanes is not None
        self.broker.publish([self.in_lane(name, **fields) for name in ids])

    def only(self, *ids: str, queue: str = "q") -> list[Delivery]:
        """Assert that these messages and no others can be claimed, and return them sorted by id."""
        got = sorted(self.take_all(len(ids), queue) if ids else [], key=lambda each: each.message.id)
        assert ids_of(got) == sorted(ids)
        self.assert_none(queue, f"only {ids} may be claimed")
        return got

    def drain(self, *ids: str, queue: str = "q") -> None:
        """Assert that the queue delivers exactly these messages, each after the previous one is acknowledged."""
        for name in ids:
            self.settle(self.only(name, queue=queue)[0].receipt)
        self.assert_none(queue)

    def retry(self, delivery: Delivery, eta_at: float | None = None) -> None:
        """Acknowledge a delivery with a follow-up that has its id and lane."""
        self.settle(delivery.receipt, follow_ups=(replace(delivery.message, eta_at=eta_at, body=b"[1]"),))

    def change(self, ids: Sequence[str], act: Callable[[Message], Any], makes_ready: bool = False) -> None:
        """Change some of the waiting messages of the queue, in small pages."""
        if self.broker.backlog is None:
            pytest.skip(f"{self.facts.name} has no backlog")
        change = Change(lambda each: act(each.message) if each.message.id in ids else "keep", makes_ready)
        cursor = None
        backlog = self.broker.backlog
        while (cursor := backlog.change("q", "delayed" if makes_ready else None, cursor, 3, change).cursor) is not None:
            pass


class BrokerLaneTests(LaneTestBase):
    """Tests that lanes take turns, and that an ordered lane delivers one message at a time, in order."""

    # ---------------------------------------------------------------- every broker

    def test_count_lanes_counts_ready_messages_and_shows_the_first_unless_the_lane_is_held_up(self) -> None:
        assert self.lanes.count_lanes("q", 10).total == 0
        self.ordered("a0", "a1", "a2")
        self.only("a0")
        self.ordered("b0", "b1", "b2")
        self.fair("c0", "c1", "c2", "c3", "p0")
        self.fair("c4", eta_at=time.time() + NEVER_S)
        total, lanes = self.lanes.count_lanes("q", 10)
        seen = [(each.name, each.due, each.first and each.first.message.id) for each in lanes]
        assert (total, seen) == (9, [("c", 4, "c0"), ("b", 3, "b0"), ("a", 2, None)])
        total, lanes = self.lanes.count_lanes("q", 1)
        assert (total, [each.name for each in lanes]) == (9, ["c"])

    # ---------------------------------------------------------------- turns

    def test_a_new_lane_is_served_within_a_round_whatever_the_backlogs(self) -> None:
        self.fair(*_numbered("a", self.sized(1000)), *_numbered("p", self.sized(1000)))
        self.order(3)
        self.fair("b0")
        assert "b0" in self.order(4)

    @pytest.mark.parametrize(("longer", "shorter"), ["ab", "ba"])
    def test_what_a_short_lane_leaves_of_a_take_goes_to_another_lane_before_a_lower_priority(
        self, longer: str, shorter: str
    ) -> None:
        urgent = [*_numbered(longer, 3), *_numbered(shorter, 2)]
        self.fair(*urgent, priority="high")
        self.fair("p0")
        got = ids_of(take_as_worker(self.broker, ["q"], 5, 0.0))
        assert got
        assert set(got) <= set(urgent)

    @pytest.mark.parametrize("priority", [None, "high"])
    def test_plain_and_keyed_messages_alternate_in_claims_of_any_size_and_the_lanes_share_their_half(
        self, priority: Priority
    ) -> None:
        self.fair(*_numbered("p", 40), *(name for lane in "abc" for name in _numbered(lane, 15)), priority=priority)
        got = [name for size in (1, 1, 1, 2, 2, 3, 3, 3, 7, 8, 29) for name in ids_of(self.take(limit=size))]
        assert _alternates(got), got
        for lane, count in {"p": 30, "a": 10, "b": 10, "c": 10}.items():
            assert [name for name in got if name[0] == lane] == _numbered(lane, count), got

    def test_each_owner_alternates_between_plain_or_ordered_messages_and_a_flood_of_keys(self) -> None:
        self.fair(*_numbered("p", 10))
        self.broker.publish([self.message(name, lane=name, ordered=True) for name in _numbered("o", 20)])
        self.broker.publish([self.message(name, lane=name) for name in _numbered("k", 100)])
        got: dict[Broker, list[str]] = {self.broker: [], self.open_broker(): []}
        for size in (1, 1, 1, 3, 4, 5, 5):
            for owner, ids in got.items():
                ids.extend(ids_of(take_as_worker(owner, ["q"], size, prompt_s())))
        assert [(len(ids), _alternates(ids)) for ids in got.values()] == [(20, True)] * 2, got

    @pytest.mark.parametrize(("longer", "shorter"), ["ap", "pa"])
    def test_an_empty_side_yields_its_turn_and_alternates_again_when_it_is_refilled(
        self, longer: str, shorter: str
    ) -> None:
        self.fair(*_numbered(longer, 30), *_numbered(shorter, 2))
        got = ids_of(self.take(limit=12))
        assert (_alternates(got[:4]), got[4:]) == (True, _numbered(longer, 10)[2:]), got
        for number in range(2, 6):
            self.fair(f"{shorter}{number}")
            assert set(self.order(2)) == {f"{shorter}{number}", f"{longer}{number + 8}"}

    def test_a_claim_interleaves_lanes_and_fills_up_from_the_longer_ones(self) -> None:
        self.fair(*_numbered("a", 30), *_numbered("p", 30), "b0", "b1")
        got = self.take(limit=20)
        assert sorted(_lanes_of(got[:4])) == ["", "", "a", "b"]
        counts = Counter(_lanes_of(got))
        assert (counts, _alternates(ids_of(got))) == ({"": 10, "a": 8, "b": 2}, True), ids_of(got)
        assert [name for name in ids_of(got) if name[0] == "a"] == _numbered("a", counts["a"])

    def test_a_lane_that_is_alone_fills_a_claim(self) -> None:
        self.fair(*_numbered("a", 30))
        assert ids_of(self.take(limit=20)) == _numbered("a", 20)

    def test_more_lanes_than_a_claim_holds_are_all_served_before_any_is_served_twice(self) -> None:
        assert self.lanes is not None
        self.broker.publish([self.message(f"{lane}-{n}", lane=f"l{lane}") for lane in range(40) for n in range(3)])
        assert len(set(_lanes_of(self.take_all(40, limit=8)))) == 40

    def test_a_higher_priority_goes_before_the_turn_of_a_lane(self) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        self.fair("a3", "b1", "p1", priority="low")
        self.fair("a0", "a1", "a2", "b0", "p0", priority="high")
        got = self.order(8)
        assert (sorted(got[:5]), sorted(got[5:])) == (["a0", "a1", "a2", "b0", "p0"], ["a3", "b1", "p1"])

    def test_a_requeued_message_returns_to_its_position_in_its_lane(self) -> None:
        self.fair(*_numbered("a", 4))
        self.broker.settle([Settlement(each.receipt, Requeue()) for each in self.take_all(2)])
        got = self.take_all(4)
        assert (ids_of(got), set(_lanes_of(got))) == (_numbered("a", 4), {"a"})

    def test_lanes_keep_their_turns_while_a_consumer_looks_ahead_and_hands_back(self) -> None:
        self.fair(*(name for lane in "abp" for name in _numbered(lane, 20)), "c0", "c1", "c2")
        for size in (2, 3, 16):
            started: list[str] = []
            for _ in range(6):
                first, *others = self.take(limit=size)
                self.broker.settle([Settlement(each.receipt, Requeue()) for each in others])
                self.broker.settle([Settlement(each.receipt, Requeue()) for each in self.take(limit=size)])
                started.append(first.message.lane)
            assert sorted(started) == ["", "", "", "a", "b", "c"], f"with claims of {size}"

    def test_ordered_lanes_go_by_age_among_the_messages_without_a_lane(self) -> None:
        for ids in (("p0", "p1", "p2"), ("c0", "a0", "c1", "d0"), ("p3", "p4"), ("b0",), ("p5",)):
            self.ordered(*ids)
        expected = ["p0", "p1", "p2", "c0", "a0", "c1", "d0", "p3", "p4", "b0", "p5"]
        held = self.take(limit=20)
        assert ids_of(held) == [name for name in expected if name != "c1"]
        self.broker.settle([Settlement(each.receipt, Requeue()) for each in held])
        assert self.order(11) == expected

    def test_any_number_of_ordered_lanes_take_one_turn_together(self) -> None:
        self.fair(*_numbered("p", 5))
        self.broker.publish([self.message(name, lane=name, ordered=True) for name in _numbered("o", 200)])
        self.fair(*_numbered("a", 20))
        got = self.order(16)
        assert [name[0] for name in got if name[0] != "a"] == [*"pppppooo"]

    def test_delayed_and_revived_messages_wait_in_their_lane(self) -> None:
        self.fair("a0", "a1")
        buried, requeued = self.only("a0", "a1")
        self.lanes.skip_lanes(frozenset("a"))
        self.settle(buried.receipt, Bury("why"))
        self.settle(requeued.receipt, Requeue(after_s=0.05))
        self.fair("a2", "b0", eta_at=time.time() + 0.1)
        self.admin.revive(["a0"])
        self.only("b0")
        self.lanes.reopen_lanes(frozenset("a"))
        assert set(_lanes_of(self.only("a0", "a1", "a2"))) == {"a"}

    def test_a_delayed_message_does_not_hold_up_a_lane_that_is_not_ordered(self) -> None:
        self.fair("a0", eta_at=time.time() + NEVER_S)
        self.fair("a1", "a2")
        self.only("a1", "a2")

    # ---------------------------------------------------------------- skipping

    def test_skipped_lanes_are_left_to_other_owners_until_they_are_reopened(self) -> None:
        self.fair("a0", "a1", "p0")
        self.ordered("b0", "c0")
        self.fair("a2", queue="other")
        self.lanes.skip_lanes(frozenset("a"))
        self.lanes.skip_lanes(frozenset("b"))
        self.only("c0", "p0")
        self.only(queue="other")
        assert not self.broker.settle([], ClaimRequest(("q",), 10)).deliveries
        self.lanes.reopen_lanes(frozenset("bz"))
        assert ids_of(self.take()) == ["b0"]
        assert ids_of(take_as_worker(self.open_broker(), ["q"], 1, prompt_s())) == ["a0"]
        self.lanes.reopen_lanes(frozenset("a"))
        assert ids_of(self.take()) == ["a1"]

    def test_a_skipped_lane_does_not_hide_a_lower_priority(self) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        self.fair("a0", priority="high")
        self.fair("b0", "p0", priority="low")
        self.lanes.skip_lanes(frozenset("a"))
        self.only("b0", "p0")

    def test_a_consumer_that_skips_a_lane_does_not_use_up_its_wakeup(self) -> None:
        self.lanes.skip_lanes(frozenset("a"))
        skipping = self.blocked_take()
        other = self.waiting_worker(self.open_broker())
        self.fair("a0")
        self.assert_woken(other, "a0")
        self.fair("a1", "b0")
        self.assert_woken(skipping, "b0")

    def test_many_blocked_and_skipped_lanes_do_not_hide_a_ready_one(self) -> None:
        names = _numbered("l", self.sized(2500))
        self.lanes.skip_lanes(frozenset(f"{name}s" for name in names))
        self.broker.publish([self.message(f"{name}-{n}", lane=name, ordered=True) for name in names for n in (0, 1)])
        self.take_all(len(names), limit=500)
        self.broker.publish([self.message(f"{name}s", lane=f"{name}s") for name in names])
        for name in ("a0", "z0", "p0"):
            self.fair(name)
            assert ids_of(self.take()) == [name]

    # ---------------------------------------------------------------- order

    def test_an_ordered_lane_delivers_one_message_at_a_time_to_any_owner(self) -> None:
        self.ordered("a0", "a1", "b0", "b1", "p0", "p1")
        self.ordered("a9", queue="other")
        first = self.only("a0", "b0", "p0", "p1")
        self.only("a9", queue="other")
        other = self.open_broker()
        self.ordered("a2")
        assert not take_as_worker(other, ["q"], 10, 0.02)
        self.settle(first[0].receipt)
        assert ids_of(take_as_worker(other, ["q"], 10, prompt_s())) == ["a1"]
        self.only()

    def test_messages_that_are_sent_in_quick_succession_keep_their_order(self) -> None:
        assert self.lanes is not None
        ids = _numbered("a", 20)[::-1]
        senders = (self.broker, self.open_broker())
        for number, name in enumerate(ids):
            senders[number % 2].publish([self.in_lane(name)])
        assert self.order(20) == ids

    def test_a_message_for_a_lane_whose_only_message_is_claimed_waits(self) -> None:
        self.ordered("a0")
        (first,) = self.only("a0")
        self.ordered("a1")
        self.only()
        self.settle(first.receipt, follow_ups=(self.in_lane("a2"),))
        self.drain("a1", "a2")

    def test_a_settlement_claims_the_next_messages_of_the_lanes_that_it_frees(self) -> None:
        self.needs(self.facts.claims_in_settle, "does not claim in settle")
        self.ordered(*(f"{lane}{number}" for lane in "abc" for number in range(3)))
        acks = [Settlement(each.receipt, Ack()) for each in self.only("a0", "b0", "c0")]
        assert sorted(ids_of(self.broker.settle(acks, ClaimRequest(("q",), 10)).deliveries)) == ["a1", "b1", "c1"]

    def test_a_requeued_message_stays_first(self) -> None:
        self.ordered("a0", "a1")
        for verdict in (Requeue(), Requeue(crashed=True), Requeue(after_s=0.1)):
            self.settle(self.only("a0")[0].receipt, verdict)
        self.drain("a0", "a1")

    def test_a_retry_is_not_overtaken_and_is_a_new_message(self) -> None:
        self.ordered("a0", "a1")
        (first,) = self.only("a0")
        self.retry(first)
        (second,) = self.only("a0")
        assert (second.message.body, second.redelivered) == (b"[1]", False)
        assert self.settle(first.receipt).stale == (first.receipt,)
        self.only()
        self.retry(second, due_at := time.time() + 0.2)
        (third,) = self.only("a0")
        assert time.time() >= due_at
        self.settle(third.receipt, Requeue())
        self.drain("a0", "a1")

    def test_a_lane_that_is_stuck_retrying_or_parked_delays_no_other(self) -> None:
        self.ordered(*(f"{lane}{number}" for lane in "abcde" for number in range(3)))
        _, retried, parked, requeued, free = self.only("a0", "b0", "c0", "d0", "e0")
        self.retry(retried, time.time() + NEVER_S)
        self.settle(parked.receipt, _PARK)
        self.settle(requeued.receipt, Requeue(after_s=NEVER_S))
        self.settle(free.receipt)
        self.drain("e1", "e2")

    def test_a_follow_up_for_another_queue_or_lane_frees_the_lane(self) -> None:
        self.ordered("a0", "a1", "a2")
        self.settle(self.only("a0")[0].receipt, follow_ups=(self.in_lane("a0", queue="other"),))
        self.settle(self.only("a1")[0].receipt, follow_ups=(self.message("a1", lane="b", ordered=True),))
        self.only("a1", "a2")
        self.only("a0", queue="other")

    def test_a_message_that_is_sent_again_with_a_lane_goes_last(self) -> None:
        assert self.lanes is not None
        self.publish("a9")
        (plain,) = self.only("a9")
        self.ordered("a0", "a1")
        self.settle(plain.receipt, follow_ups=(self.in_lane("a9"),))
        self.drain("a0", "a1", "a9")

    def test_a_message_with_an_eta_takes_its_position_when_it_is_published(self) -> None:
        self.ordered("a0")
        self.ordered("a1", eta_at=time.time() + 0.2)
        self.ordered("a2")
        self.ordered("a3", eta_at=time.time() + 0.05)
        self.ordered("a4", eta_at=time.time() + NEVER_S)
        self.ordered("a5")
        self.drain("a0", "a1", "a2", "a3")

    def test_a_message_whose_lease_has_ended_stays_first_also_if_it_is_a_retry(self) -> None:
        self.needs(self.facts.lease == "timed", "has no timed leases")
        self.ordered("a0", "a1", "b0", "b1")
        for each in self.only("a0", "b0"):
            self.retry(each) if each.message.id == "a0" else self.settle(each.receipt, Requeue())
        lost = self.open_broker(SHORT_LEASE_S)
        got = list[Delivery]()
        receipts = [each.receipt for each in take_as_worker(lost, ["q"], 10, prompt_s())]

        def has_returned() -> bool:
            self.sweep()
            got.extend(self.take(wait_s=0.05))
            return len(got) >= 2

        wait_until(has_returned, SHORT_LEASE_S + 5 * prompt_s(), "the messages of the lost owner are delivered again")
        assert sorted(ids_of(got)) == ["a0", "b0"]
        assert len(lost.settle([Settlement(receipt, Ack()) for receipt in receipts]).stale) == 2
        self.only()
        self.broker.settle([Settlement(each.receipt, Ack()) for each in got])
        self.only("a1", "b1")

    def test_a_burial_frees_the_lane_and_a_revived_dead_letter_goes_last(self) -> None:
        for failed in (False, True) if self.broker.failures is not None else (False,):
            self.ordered("a0", "a1", "a2")
            self.settle(self.only("a0")[0].receipt, Bury("why", failed=failed))
            (second,) = self.only("a1")
            assert self.admin.revive(["a0"]) == 1
            self.ordered("a3")
            self.only()
            self.settle(second.receipt)
            self.drain("a2", "a0", "a3")

    def test_deleting_a_dead_letter_does_not_free_its_lane_again(self) -> None:
        self.ordered("a0", "a1", "a2")
        self.settle(self.only("a0")[0].receipt, Bury("why"))
        self.only("a1")
        assert self.admin.drop(["a0"]) == 1
        self.only()

    def test_a_parked_message_stays_first_until_it_is_revived_cancelled_or_deleted(self) -> None:
        self.ordered("a0", "a1")
        returns: list[Callable[[], object]] = [
            lambda: self.admin.revive(parked_tasks=["t"]),
            lambda: self.admin.revive(["a0"]),
            *([lambda: self.admin.cancel(["a0"])] if self.facts.cancels else []),
            lambda: self.admin.drop(["a0"]),
        ]
        for action in returns:
            self.settle(self.only("a0")[0].receipt, _PARK)
            self.only()
            action()
        self.drain("a1")

    def test_a_cancelled_message_is_delivered_in_its_position_with_the_mark(self) -> None:
        self.needs(self.facts.cancels, "cannot cancel")
        self.ordered("a0", "a1", "a2")
        self.fair("b0")
        self.admin.cancel(["a1", "b0"])
        first, fair = self.only("a0", "b0")
        self.settle(first.receipt)
        (second,) = self.only("a1")
        assert (first.cancelled, fair.cancelled, second.cancelled) == (False, True, True)
        self.retry(second)
        assert self.only("a1")[0].cancelled

    def test_the_next_message_of_a_lane_wakes_a_waiting_consumer(self) -> None:
        self.ordered(*_numbered("a", 4))
        owner = self.broker
        other = self.open_broker()
        (held,) = self.only("a0")
        verdicts: list[Verdict] = [Ack(), Bury("why"), _PARK]
        for number, verdict in enumerate(verdicts, 1):
            call = self.waiting_worker(other)
            owner.settle([Settlement(held.receipt, verdict)])
            if verdict is _PARK:
                self.admin.drop([held.message.id])
            self.assert_woken(call, f"a{number}")
            (held,), owner, other = call.result(prompt_s()), other, owner

    def test_lanes_that_are_freed_together_wake_a_consumer_each(self) -> None:
        self.ordered("a0", "a1", "b0", "b1", "c0", "c1")
        held = self.only("a0", "b0", "c0")
        calls = [self.waiting_worker(self.open_broker()) for _ in held]
        self.broker.settle([Settlement(each.receipt, Ack()) for each in held])
        assert sorted(name for call in calls for name in ids_of(call.result(prompt_s()))) == ["a1", "b1", "c1"]

    def test_a_listener_is_woken_by_a_freed_lane_and_is_quiet_while_lanes_are_blocked(self) -> None:
        self.ordered("a0", "a1")
        (held,) = self.only("a0")
        other: Any = self.open_broker()
        self.needs(other.wakeups is not None, "has no wakeup descriptor")
        wakeup_fd = other.wakeups.listen(["q"])
        self.needs(wakeup_fd is not None, "has no wakeup descriptor")

        def is_quiet() -> bool:
            other.wakeups.drain_wakeups()
            assert not other.take(["q"], 1, 0.0)
            return not wait_readable([wakeup_fd], 0.1)

        other.lanes.skip_lanes(frozenset("b"))
        self.fair("b0")
        wait_until(is_quiet, prompt_s(), "the wakeup descriptor stays quiet")
        due_at = other.wakeups.next_due_at(["q"])
        assert due_at is None or due_at > time.time(), "a listener would poll without a pause"
        self.settle(held.receipt)
        assert wait_readable([wakeup_fd], prompt_s())
        other.wakeups.drain_wakeups()
        assert ids_of(other.take(["q"], 1, prompt_s())) == ["a1"], "the listener was woken for nothing"

    def test_concurrent_consumers_never_overlap_in_a_lane_or_leave_one_asleep(self) -> None:
        lanes = "abcde"
        each = self.sized(20)
        log: dict[str, list[str]] = {lane: [] for lane in lanes}
        lock = threading.Lock()
        done = threading.Event()

        def consume(broker: Broker) -> None:
            while not done.is_set():
                for one in take_as_worker(broker, ["q"], 2, LONG_WAIT_S * scale()):
                    if not (message := one.message).lane:
                        return
                    again = message.id.endswith("3") and message.body == b"[]"
                    with lock:
                        log[message.lane].append(message.id)
                    time.sleep(0.001)
                    with lock:
                        log[message.lane].append(message.id)
                    follow_ups = (replace(message, body=b"[1]"),) if again else ()
                    broker.settle([Settlement(one.receipt, Ack(), follow_ups=follow_ups)])

        assert self.lanes is not None
        calls = [BackgroundCall(partial(consume, self.open_broker())) for _ in range(3)]
        for number in range(each):
            self.ordered(*(f"{lane}{number}" for lane in lanes))
        expected = {
            lane: [name for name in _numbered(lane, each) for _ in range(4 if name.endswith("3") else 2)]
            for lane in lanes
        }
        try:
            wait_until(lambda: log == expected, 5 * prompt_s(), lambda: f"each lane runs in order: {log}")
        finally:
            done.set()
            self.publish(*_numbered("end", 6))
        for call in calls:
            call.result(prompt_s())

    # ---------------------------------------------------------------- administration

    def publish_all_states(self) -> None:
        """Leave a0 claimed, b0 delayed and c0 parked, with two messages behind each, and five others ready."""
        self.ordered(*(f"{lane}{number}" for lane in "abc" for number in range(3)))
        self.held, retried, parked = self.only("a0", "b0", "c0")
        self.retry(retried, time.time() + NEVER_S)
        self.settle(parked.receipt, _PARK)
        self.fair("d0", "d1", "d2", "d3", "p0")

    def test_depth_peek_and_scan_include_the_messages_of_lanes(self) -> None:
        self.publish_all_states()
        ready = ["a1", "a2", "b1", "b2", "c1", "c2", "d0", "d1", "d2", "d3", "p0"]
        for depth in (*self.admin.depth(["q"]), *self.admin.depth()):
            assert (depth.queue, depth.ready, depth.delayed, depth.claimed, depth.parked) == ("q", 11, 1, 1, 1)
        seen = self.admin.peek("q", 100)
        assert [each.state for each in seen] == ["ready"] * 11 + ["delayed", "claimed"]
        assert [each.message.id for each in sorted(seen[:11], key=lambda each: each.message.id[0])] == ready
        assert {each.message.lane for each in seen} == {"", *"abcd"}
        assert len(self.admin.peek("q", 4, "ready")) == 4
        if self.broker.backlog is not None:
            backlog = self.broker.backlog
            cursor = None
            found = list[str]()
            while cursor is not None or not found:
                page = backlog.scan("q", None, cursor, 2)
                found = [*found, *(each.message.id for each in page.messages)]
                cursor = page.cursor
            assert (sorted(found), backlog.measure("q").waiting) == (sorted([*ready, "b0"]), 12)

    def test_a_queue_that_has_only_lanes_is_listed_and_sampled(self) -> None:
        self.fair("a0", "a1")
        assert [(each.queue, each.ready) for each in self.admin.depth()] == [("q", 2)]
        if self.broker.backlog is not None:
            assert [each.message.id for each in self.broker.backlog.fronts("q")] == ["a0"]
            assert {each.message.lane for each in self.broker.backlog.sample("q", "ready", 10, 2)} == {"a"}

    def test_lanes_are_described_with_what_holds_them_up(self) -> None:
        self.publish_all_states()
        largest = self.lanes.largest_lanes("q", 10)
        assert [(lane.name, lane.waiting) for lane in largest[:2]] == [("d", 4), ("b", 3)]
        assert {
            lane.name: (lane.waiting, lane.first and (lane.first.message.id, lane.first.state), lane.is_parked)
            for lane in largest
        } == {
            "a": (2, ("a0", "claimed"), False),
            "b": (3, ("b0", "delayed"), False),
            "c": (2, ("c0", "delayed"), True),
            "d": (4, ("d0", "ready"), False),
        }
        assert [self.lanes.lane("q", lane.name) for lane in largest] == list(largest)
        assert [lane.name for lane in self.lanes.largest_lanes("q", 1)] == ["d"]
        assert (self.lanes.lane("q", "z"), self.lanes.lane("other", "a")) == (None, None)
        assert not self.lanes.largest_lanes("other", 10)

    def test_a_delayed_message_does_not_wait_in_a_lane_that_is_not_ordered(self) -> None:
        self.fair("a0", "a1", "a2", "b0", eta_at=time.time() + NEVER_S)
        self.fair("b1")

        (lane,) = self.lanes.largest_lanes("q", 1)
        assert (lane.name, lane.waiting, lane.first and lane.first.message.id) == ("b", 1, "b1")
        assert self.lanes.largest_lanes("q", 10) == [lane]
        assert self.lanes.lane("q", "a") is None

    def test_a_purge_empties_lanes_and_leaves_claimed_and_parked_messages_first(self) -> None:
        self.publish_all_states()
        assert self.admin.purge("q") == 12
        self.ordered("a3", "b3", "c3")
        self.only("b3")
        self.settle(self.held.receipt)
        self.admin.revive(["c0"])
        self.only("a3", "c0")

    def test_a_paused_queue_delivers_from_no_lane(self) -> None:
        self.needs(self.facts.pauses, "cannot pause queues")
        self.ordered("a0", "a1")
        (first,) = self.only("a0")
        self.admin.pause("q", True)
        self.fair("b0")
        assert not self.broker.settle([Settlement(first.receipt, Ack())], ClaimRequest(("q",), 10)).deliveries
        self.only()
        self.admin.pause("q", False)
        self.only("a1", "b0")

    def test_a_paused_lane_delivers_to_nobody_until_it_is_resumed(self) -> None:
        self.ordered("a0", "a1")
        self.fair("b0", "c0")
        first, requeued, _ = self.only("a0", "b0", "c0")
        self.fair("b1", priority="high")
        self.lanes.pause_lanes("q", ["a", "b", "d"], "ünïcode label")
        self.settle(first.receipt)
        self.settle(requeued.receipt, Requeue())
        self.fair("c1", "d0", "p0")
        self.fair("b2", queue="other")
        self.reopen()
        self.only("c1", "p0")
        self.only("b2", queue="other")
        assert self.lanes.paused_lanes("q") == dict.fromkeys("abd", "ünïcode label")
        call = self.waiting_worker(self.open_broker())
        self.lanes.resume_lanes("q", ["a", "z"])
        self.assert_woken(call, "a1")
        self.lanes.resume_lanes("q", ["b", "d"])
        self.only("b0", "b1", "d0")
        assert (self.lanes.paused_lanes("q"), self.lanes.paused_lanes("other")) == ({}, {})

    def test_a_resumed_lane_is_found_among_many_skipped_ones(self) -> None:
        names = _numbered("l", 600)
        self.lanes.skip_lanes(frozenset(names))
        self.lanes.pause_lanes("q", ["a"], "")
        self.broker.publish([self.message(name, lane=name) for name in names])
        self.fair("a0", "p0")
        self.only("p0")
        self.lanes.resume_lanes("q", ["a"])
        self.only("a0")

    def test_deleting_the_first_message_frees_a_lane_and_deleting_another_does_not(self) -> None:
        self.publish_all_states()
        self.ordered("e0", "e1", "e2")
        self.change(["a1", "b0", "c1", "d0", "d2", "e0"], lambda _: "delete")
        self.only("b1", "d1", "d3", "e1", "p0")
        self.settle(self.held.receipt)
        self.only("a2")

    def test_deleting_a_delayed_first_message_wakes_a_waiting_consumer(self) -> None:
        self.ordered("a0", "a1")
        self.retry(self.only("a0")[0], time.time() + NEVER_S)
        self.change([], lambda _: "keep")
        call = self.waiting_worker(self.open_broker())
        self.change(["a0"], lambda _: "delete")
        self.assert_woken(call, "a1")

    def test_a_retry_that_is_made_ready_stays_first(self) -> None:
        self.ordered("a0", "a1")
        self.retry(self.only("a0")[0], time.time() + NEVER_S)
        self.change(["a0"], lambda message: replace(message, eta_at=None), makes_ready=True)
        self.drain("a0", "a1")

    def test_moved_messages_keep_their_lane_and_order_and_wait_for_a_claimed_one(self) -> None:
        ids = _numbered("a", 8)
        self.ordered(*ids)
        self.retry(self.only("a0")[0])
        self.fair("b0")
        self.ordered("a9", queue="to")
        (held,) = self.only("a9", queue="to")
        self.change([*ids[:7], "b0"], lambda message: replace(message, queue="to"))
        assert _lanes_of(self.only("b0", queue="to")) == ["b"]
        self.drain("a7")
        self.settle(held.receipt)
        self.drain(*ids[:7], queue="to")

    def test_an_empty_lane_leaves_nothing(self) -> None:
        assert self.lanes is not None
        for ordered in (False, True):
            names = [f"lane-{how}" for how in ("acked", "retried", "buried", "parked", "purged")]
            self.broker.publish([self.message(str(n), lane=name, ordered=ordered) for n, name in enumerate(names)])
            acked, retried, buried, parked, purged = self.only(*"01234")
            assert "lane-acked" in (self.store_contents() or "lane-acked")
            self.settle(acked.receipt)
            self.retry(retried)
            self.settle(buried.receipt, Bury("why"))
            self.settle(parked.receipt, _PARK)
            self.settle(purged.receipt, Requeue(after_s=NEVER_S))
            self.drain("1")
            assert (self.admin.drop(["2", "3"]), self.admin.purge("q")) == (2, 1)
            assert [self.lanes.lane("q", name) for name in names] == [None] * 5
            assert not self.lanes.largest_lanes("q", 10)
            assert "lane-" not in (self.store_contents() or "")
