"""Broker contract tests: weights, sublanes, and skips up to a priority (`Broker.lanes`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from string import ascii_lowercase
from typing import Any, cast

import pytest
from msgspec.structs import replace

from celeriac._core.limits.lanes import SUBLANE_HEADER, SUBLANE_MAX, lane_weights, lane_within
from celeriac._core.model.message import Bury, Delivery, Message, Priority, Requeue, Settlement
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import ids_of
from celeriac_conformance.broker.lanes import LaneTestBase
from celeriac_conformance.broker.taking import take_as_worker

_SUBLANES = {"-": 0, "x": 1, "y": 0x100, "z": SUBLANE_MAX}


def _fair_lane(letter: str) -> str:
    return f"fair:tenant:{ord(letter):032x}"


def _many(start: str, count: int) -> list[str]:
    return [f"{start}{number}" for number in range(count)]


def _turns(ids: Sequence[str]) -> list[tuple[str, int]]:
    """Return the lane and the length of each turn."""
    return [(lane, len(list(turn))) for lane, turn in groupby(name[0] for name in ids)]


class BrokerShareTests(LaneTestBase):
    """Tests of the order in a queue: priority, the lane's turn, the sublane's turn, and age.

    The first letter of an id is its fair lane, and the second may be its sublane, such as ``ay7``.
    """

    def in_share(self, name: str, **fields: Any) -> Message:
        """Build a message in the lane and the sublane that its id names."""
        message = self.message(name, **{"lane": _fair_lane(name[0]), **fields})
        sublane = _SUBLANES.get(name[1], 0)
        headers = json.loads(message.headers) | ({SUBLANE_HEADER: sublane} if sublane else {})
        return replace(message, headers=json.dumps(headers).encode())

    def share(self, *ids: str, **fields: Any) -> None:
        """Publish to fair lanes and their sublanes."""
        assert self.lanes is not None
        self.broker.publish([self.in_share(name, **fields) for name in ids])

    def weigh(self, version: int = 1, **weights: int) -> None:
        """Give the broker weights, by the letters of lanes."""
        by_lane = {_fair_lane(letter): weight for letter, weight in weights.items()}
        self.lanes.weigh_lanes(lane_weights(by_lane, "series", version))

    def claimed(self, count: int, limit: int) -> list[Delivery]:
        """Claim `count` messages, at most `limit` at a time."""
        got: list[Delivery] = []
        while len(got) < count:
            some = take_as_worker(self.broker, ["q"], min(limit, count - len(got)), prompt_s())
            assert some, f"only {ids_of(got)} could be claimed"
            got += some
        return got

    def served(self, count: int, limit: int = 1) -> list[str]:
        """Like `claimed`, but return the ids."""
        return ids_of(self.claimed(count, limit))

    # ---------------------------------------------------------------- weights

    @pytest.mark.parametrize("limit", [1, 2, 7, 90])
    def test_a_turn_is_as_long_as_the_weight_whatever_the_size_of_claims(self, limit: int) -> None:
        self.weigh(a=3, c=5)
        self.share(*_many("a", 60), *_many("b", 60), *_many("c", 60))
        got = self.served(90, limit)
        assert Counter(_turns(got)) == {("a", 3): 10, ("b", 1): 10, ("c", 5): 10}
        assert [name for name in got if name[0] == "c"] == _many("c", 50)

    def test_a_turn_may_be_longer_than_many_claims(self) -> None:
        self.weigh(a=100)
        self.share(*_many("a", 250), *_many("b", 5))
        assert Counter(name[0] for name in self.served(202, limit=8)) == {"a": 200, "b": 2}

    def test_a_lane_that_is_shorter_than_its_weight_leaves_the_rest_of_a_claim_to_others(self) -> None:
        self.weigh(a=50)
        self.share("a0", "a1", *_many("b", 10))
        assert len(self.broker.take(["q"], 12, prompt_s())) == 12

    def test_new_weights_apply_to_waiting_messages(self) -> None:
        self.share(*_many("a", 60), *_many("b", 60))
        assert Counter(name[0] for name in self.served(8)) == {"a": 4, "b": 4}
        self.weigh(version=1, a=3)
        assert Counter(name[0] for name in self.served(16)) == {"a": 12, "b": 4}
        self.weigh(version=2, b=3)
        assert Counter(name[0] for name in self.served(16)) == {"a": 4, "b": 12}
        self.weigh(version=3)
        assert Counter(name[0] for name in self.served(8)) == {"a": 4, "b": 4}

    def test_a_priority_goes_before_a_weight(self) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        self.weigh(a=5)
        self.share(*_many("a", 10))
        assert self.served(1) == ["a0"]
        self.share("b0", priority="high")
        assert self.served(2) == ["b0", "a1"]

    def test_weights_hold_beside_skipped_lanes(self) -> None:
        self.weigh(a=3, e=2)
        self.share(*(name for letter in "abcde" for name in _many(letter, 30)))
        self.lanes.skip_lanes(frozenset(map(_fair_lane, "bd")))
        assert Counter(_turns(self.served(36, limit=4))) == {("a", 3): 6, ("c", 1): 6, ("e", 2): 6}

    @pytest.mark.parametrize("sizes", [(12,), (12, 16)], ids=["one limit", "two limits"])
    @pytest.mark.parametrize("surplus", [0, 2])
    def test_lanes_that_are_skipped_and_reopened_together_take_turns(self, sizes: Sequence[int], surplus: int) -> None:
        """Each limit of a node reopens all its lanes, takes a few messages, hands back a surplus, and skips the lanes."""
        groups = [
            frozenset(lane_within(f"limit::task{at}:digest", _fair_lane(letter)) for letter in ascii_lowercase[:size])
            for at, size in enumerate(sizes)
        ]
        self.lanes.skip_lanes(frozenset().union(*groups))
        lanes = [lane for group in groups for lane in sorted(group)]
        self.broker.publish([self.message(f"m{at}", lane=lane) for at, lane in enumerate(lanes * 6)])

        served: dict[frozenset[str], list[str]] = {group: [] for group in groups}
        for round_number in range(8):
            for group in groups:
                if round_number % 2:
                    self.only()  # in the other rounds, no claim has passed the lanes that were served last
                self.lanes.reopen_lanes(group)
                got = self.claimed(4 + surplus, limit=4 + surplus)
                served[group] += [each.message.lane for each in got[:4]]
                self.broker.settle([Settlement(each.receipt, Requeue()) for each in got[4:]])
                self.lanes.skip_lanes(group)

        for group, order in served.items():
            assert set(order[: len(group)]) == set(order[len(group) : 2 * len(group)]) == group

    @pytest.mark.parametrize("heavy", "abc")
    def test_weights_hold_under_two_limits_that_each_take_one_message_at_a_time(self, heavy: str) -> None:
        self.weigh(**{heavy: 3})
        groups = [{lane_within(f"limit:task:key{at}", _fair_lane(letter)): letter for letter in "abc"} for at in (1, 2)]
        self.lanes.skip_lanes(frozenset().union(*groups))
        lanes = [lane for group in groups for lane in group]
        self.broker.publish([self.message(f"m{at}", lane=lane) for at, lane in enumerate(lanes * 20)])

        served: list[Counter[str]] = [Counter(), Counter()]
        for _ in range(20):
            for group, counts in zip(groups, served, strict=True):
                self.lanes.reopen_lanes(frozenset(group))
                counts.update(group[each.message.lane] for each in self.claimed(1, limit=1))
                self.lanes.skip_lanes(frozenset(group))

        for counts in served:
            assert all(abs(counts[letter] - (12 if letter == heavy else 4)) <= 1 for letter in "abc"), counts

    def test_the_lane_of_a_limit_has_the_weight_of_its_fair_lane(self) -> None:
        self.weigh(a=3)
        limited = {letter: lane_within("limit::task:digest", _fair_lane(letter)) for letter in "ab"}
        self.lanes.skip_lanes(frozenset(limited.values()))  # as a node does when it moves messages there
        for letter, lane in limited.items():
            self.share(*_many(letter, 20), lane=lane)
        self.lanes.reopen_lanes(frozenset(limited.values()))
        assert Counter(name[0] for name in self.served(16)) == {"a": 12, "b": 4}

    def test_messages_that_are_handed_back_do_not_lengthen_a_turn(self) -> None:
        self.weigh(a=3)
        self.share(*_many("a", 30), *_many("b", 30))
        started: list[str] = []
        for _ in range(24):
            first, *others = self.claimed(3, limit=3)
            started.append(first.message.id)
            self.broker.settle([Settlement(each.receipt, Requeue()) for each in others])
        assert 17 <= sum(name[0] == "a" for name in started) <= 19, started

    # ---------------------------------------------------------------- sublanes

    def test_sublanes_take_turns_and_keep_their_order(self) -> None:
        self.share(*(name for letter in "z-xy" for name in _many(f"a{letter}", 3)))
        got = self.served(12)
        assert [{name[1] for name in got[at : at + 4]} for at in (0, 4, 8)] == [set("-xyz")] * 3
        assert [name[2] for name in got] == [*"000011112222"]

    def test_sublanes_take_turns_although_every_other_message_is_handed_back(self) -> None:
        # A worker does this to a slow key that has its share of the slots.
        self.share(*_many("ax", 10), *_many("ay", 10))
        got = []
        for _ in range(8):
            (surplus,) = self.claimed(1, limit=1)
            self.settle(surplus.receipt, Requeue())
            got += self.served(1)
        assert Counter(name[1] for name in got) == {"x": 4, "y": 4}

    @pytest.mark.parametrize(("large", "small"), ["xz", "zx", "-y", "y-"])
    @pytest.mark.parametrize("limit", [1, 4])
    def test_a_small_sublane_passes_a_large_one(self, large: str, small: str, limit: int) -> None:
        self.share(*_many(f"a{large}", 60))
        self.served(5, limit)
        self.share(*_many(f"a{small}", 3))
        assert set(_many(f"a{small}", 3)) <= set(self.served(max(6, 3 * limit), limit))

    def test_a_lane_has_one_share_however_many_sublanes_it_has(self) -> None:
        self.weigh(b=2)
        self.share(*(name for letter in "xyz" for name in _many(f"a{letter}", 10)), *_many("b-", 40))
        got = self.served(27)
        assert Counter(name[:2] for name in got) == {"ax": 3, "ay": 3, "az": 3, "b-": 18}

    def test_a_claim_is_filled_from_all_sublanes_and_repeats_no_message(self) -> None:
        ids = [name for letter in "-xyz" for name in _many(f"a{letter}", 3)]
        self.share(*ids)
        first = self.served(2)
        assert sorted(first + ids_of(self.broker.take(["q"], 20, prompt_s()))) == sorted(ids)

    def test_a_priority_goes_before_the_turn_of_a_sublane(self) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        self.share("ax0", "ay0", "az0")
        self.share("ay1", "ay2", priority="high")
        assert self.served(2) == ["ay1", "ay2"]

    @pytest.mark.parametrize("way", ["requeued", "requeued later", "delayed", "follow-up", "revived", "moved"])
    def test_a_message_keeps_its_sublane_on_every_way_into_its_lane(self, way: str) -> None:
        if way == "delayed":
            self.share("ay0", eta_at=time.time() + 0.05)
        elif way == "moved":
            self.share("by0")
        else:
            self.share("ay0")

        held = None if way in {"delayed", "moved"} else self.claimed(1, limit=1)[0]
        if way == "moved":
            self.change(["by0"], lambda message: replace(message, id="ay0", lane=_fair_lane("a")))
        self.share(*_many("a-", 20), *_many("ax", 20), *_many("az", 20))

        if held is not None and way == "follow-up":
            self.settle(held.receipt, follow_ups=(held.message,))
        elif held is not None and way == "revived":
            self.settle(held.receipt, Bury("why"))
            self.admin.revive(["ay0"])
        elif held is not None:
            self.settle(held.receipt, Requeue(after_s=0.05 if way == "requeued later" else 0))
        time.sleep(0.1)
        assert Counter(name[:2] for name in self.served(7)) == {"a-": 2, "ax": 2, "ay": 1, "az": 2}

    def test_ahead_of_a_message_are_the_urgent_ones_of_its_lane_and_the_earlier_ones_of_its_sublane(self) -> None:
        if self.broker.backlog is None:
            pytest.skip("the broker cannot scan a queue")
        self.share("ay0", "ax0", "b-0", "ay1", "b-1", "ay2")
        self.share("az0", priority="high")
        self.share("ay3", priority="low")
        self.share("c-0")
        self.lanes.pause_lanes("q", [_fair_lane(letter) for letter in "ab"], "label")
        self.only("c-0")  # on Redis, a claim puts new messages into their lanes

        page = self.broker.backlog.scan("q", "ready", None, 100)
        views = list(page.messages)
        while page.cursor is not None:
            page = self.broker.backlog.scan("q", "ready", page.cursor, 100)
            views += page.messages

        ahead = {view.message.id: self.lanes.count_ahead("q", view) for view in views}
        if set(ahead.values()) == {None}:
            pytest.skip("the broker does not count them")
        assert ahead == {"az0": 0, "ax0": 1, "ay0": 1, "ay1": 2, "ay2": 3, "ay3": 5, "b-0": 0, "b-1": 1}

    def test_a_lane_with_sublanes_is_counted_skipped_and_paused_as_a_whole(self) -> None:
        self.share("ax0", "ay0", "az0", "b-0")
        counts = self.lanes.count_lanes("q", 10).lanes
        assert [(each.name, each.due) for each in counts] == [(_fair_lane("a"), 3), (_fair_lane("b"), 1)]

        self.lanes.skip_lanes(frozenset({_fair_lane("a")}))
        self.only("b-0")
        self.lanes.pause_lanes("q", [_fair_lane("a")], "label")
        self.lanes.reopen_lanes(frozenset({_fair_lane("a")}))
        self.only()
        self.lanes.resume_lanes("q", [_fair_lane("a")])
        self.only("ax0", "ay0", "az0")

    @pytest.mark.parametrize("end", ["acknowledged", "purged", "deleted"])
    def test_weights_and_sublanes_leave_nothing_of_an_empty_lane(self, end: str) -> None:
        self.weigh(a=3)
        ids = ["ax0", "ax1", "ay0", "az0"]
        self.share(*ids)
        (first,) = self.claimed(1, limit=1)
        self.settle(first.receipt)

        if end == "purged":
            self.admin.purge("q")
        elif end == "deleted":
            self.change(ids, lambda _message: "delete")
        else:
            for each in self.claimed(3, limit=1):
                self.settle(each.receipt)
        self.only()
        assert _fair_lane("a") not in (self.store_contents() or "")

    # ---------------------------------------------------------------- skipping up to a priority

    def test_urgency_follows_the_order_of_delivery(self) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        for number, priority in enumerate([None, "low", 0, 3, 5, 9, "high", "normal"]):
            self.share(f"a-{number}", priority=priority)
        urgencies = [self.lanes.urgency_of(each.message.priority) for each in self.claimed(8, limit=1)]
        assert urgencies == sorted(urgencies, reverse=True)
        assert self.lanes.urgency_of("high") > self.lanes.urgency_of(None) > self.lanes.urgency_of("low")
        assert self.lanes.urgency_of(cast("Priority", "unknown")) == self.lanes.urgency_of(None)

    def test_a_skip_up_to_a_priority_lets_higher_ones_through(self) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        lane = _fair_lane("a")
        self.share("a0", priority="low")
        self.share("a1")
        self.lanes.skip_lanes(frozenset({lane}), {lane: None})
        self.only()

        waiting = self.blocked_take()
        self.share("a2", priority="high")
        self.assert_woken(waiting, "a2")
        self.only()

    @pytest.mark.parametrize("is_reopened", [False, True])
    def test_a_skip_replaces_the_priority_of_an_earlier_one(self, is_reopened: bool) -> None:
        self.needs(self.facts.priorities > 1, "has no priorities")
        lane = _fair_lane("a")
        names = frozenset({lane})
        self.share("a0", priority="low")
        self.share("a1")
        self.share("a2", priority="high")
        self.lanes.skip_lanes(names)
        self.only()

        steps: list[tuple[Priority, list[str]]] = [(None, ["a2"]), ("high", []), ("low", ["a1"])]
        for priority, expected in steps:
            if is_reopened:
                self.lanes.reopen_lanes(names)
            self.lanes.skip_lanes(names, {lane: priority})
            self.only(*expected)
        self.lanes.reopen_lanes(names)
        self.only("a0")
