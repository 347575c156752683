"""Tests of a broker's declared facts: declared features must work, and denied features must be absent.

The facts on fencing, commits, crashes and cancellations are checked by the contract tests that use them. Two denials
cannot be checked: a broker may keep order, or be durable, without promising it.
"""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time

import pytest

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import LANE_CHARS_MAX, Bury, Receipt, Requeue
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import LONG_WAIT_S, NEVER_S, PROMPT_S, BrokerTestBase, ids_of
from celeriac_conformance.broker.taking import take_as_worker

_NUMBERS = 10


class BrokerFactTests(BrokerTestBase):
    """Tests for each field of `BrokerFacts`."""

    def test_the_store_id_is_that_of_the_store(self) -> None:
        assert self.facts.store_id
        assert self.make(self.url).facts.store_id == self.facts.store_id
        assert self.make(self.fresh_url()).facts.store_id != self.facts.store_id

    def test_two_fresh_stores_share_nothing(self) -> None:
        other = self.open_broker(url=self.fresh_url())
        self.publish("a")
        assert not take_as_worker(other, ["q"], 10, 0.02)

    def test_other_processes_reach_the_same_queues_if_and_only_if_the_broker_is_shared(self) -> None:
        client = self.client().ready()
        client.call("publish", [self.message("theirs", "to-us")])
        self.publish("ours", queue="to-them")
        if not self.facts.shared:
            self.assert_none("to-us", because="facts.shared is false")
            assert not client.call("take", ["to-them"], 1, 0.0)
            return
        assert ids_of(self.take_all(1, "to-us")) == ["theirs"]
        got = client.call("take", ["to-them"], 1, PROMPT_S)
        assert ids_of(got) == ["ours"]
        assert list(self.settle(got[0].receipt).stale) == [got[0].receipt], (
            "settling another process's claim must be stale"
        )
        assert not client.call("extend", [got[0].receipt], 30.0)

    def test_a_waiting_consumer_is_woken_by_another_process(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        client = self.client().ready()
        call = self.blocked_take()
        client.call("publish", [self.message("a")])
        self.assert_woken(call, "a")
        client.ask("take", ["q"], 1, LONG_WAIT_S)
        self.publish("b")
        assert ids_of(client.answer(PROMPT_S)) == ["b"]

    def test_messages_published_by_a_dead_process_survive_if_the_broker_is_durable(self) -> None:
        self.needs(self.facts.durability != "none", "is not durable")
        self.broker.close()
        client = self.client().ready()
        client.call("publish", [self.message("a"), self.message("far", eta_at=time.time() + NEVER_S)])
        client.kill()
        self.broker = self.open_broker()
        assert ids_of(self.take_all(1)) == ["a"]
        if self.broker.admin is not None and self.facts.admin_sees_all:
            assert self.broker.admin.peek("q", 10)[0].message.id == "far"

    def test_everything_is_there_after_closing_and_opening_if_the_broker_is_durable(self) -> None:
        self.needs(self.facts.durability != "none", "is not durable")
        admin = self.admin
        self.publish("dead")
        self.settle(self.take_one().receipt, Bury("why"))
        self.stop_consuming()
        self.publish("first", "cancelled")
        self.publish("far", eta_at=time.time() + NEVER_S)
        self.publish("shut", queue="shut")
        if self.facts.pauses:
            admin.pause("shut", True)
        admin.cancel(["cancelled"])
        before = admin.depth(("q", "shut"))
        self.reopen()
        assert self.admin.depth(("q", "shut")) == before
        assert [each.message.id for each in self.admin.dead("q", 10)] == ["dead"]
        kept = self.take_all(2)
        assert {each.message.id: each.cancelled for each in kept} == {"first": False, "cancelled": self.facts.cancels}
        assert not self.facts.ordered or ids_of(kept) == ["first", "cancelled"]
        if self.facts.pauses:
            self.assert_none("shut", because="the pause is kept in the store")

    def test_attempts_go_on_growing_after_closing_and_opening(self) -> None:
        self.needs(self.facts.durability != "none", "is not durable")
        self.publish("a")
        old = self.take_one().receipt
        self.settle(old, Requeue())
        self.reopen()
        new = self.take_one().receipt
        assert new.attempt > old.attempt
        assert list(self.settle(old).stale) == [old]

    def test_as_many_levels_of_priority_are_kept_apart_as_declared(self) -> None:
        self.needs(self.facts.ordered, "does not keep publishing order, so priority levels cannot be counted")
        apart = sum(self._apart(number) for number in range(_NUMBERS - 1))
        assert apart + 1 == self.facts.priorities

    def _apart(self, number: int) -> bool:
        """Return whether `number` and `number + 1` are distinct priority levels, in either publishing order."""
        first, last = (number + 1, number) if self.larger_goes_first else (number, number + 1)
        self.stop_consuming()
        self.publish("last", priority=last)
        self.publish("first", priority=first)
        if self.order(2) == ["last", "first"]:
            return False
        self.stop_consuming()
        self.publish("first", priority=first)
        self.publish("last", priority=last)
        assert self.order(2) == ["first", "last"], f"{first} does not go before {last}"
        return True

    def test_a_broker_that_does_not_keep_delays_delivers_with_the_time_at_once(self) -> None:
        self.needs(not self.facts.delays, "supports delayed messages")
        due_at = time.time() + NEVER_S
        self.publish("far", eta_at=due_at)
        assert self.take_one().message.eta_at == due_at

    def test_a_batch_with_a_bad_message_is_rejected_and_stored_not_at_all_if_batches_are_atomic(self) -> None:
        with pytest.raises(BrokerRejected):
            self.broker.publish([self.message("good"), self.message("bad", priority=99), self.message("good too")])
        if self.facts.batch_is_atomic:
            self.assert_none(because="the batch was rejected")

    def test_a_broker_that_declares_atomic_commits_must_name_a_backend_adapter(self) -> None:
        if not self.facts.atomic_commit:
            self.needs(False, "does not claim atomic commits")
        assert self.backend_adapter is not None, "set backend_adapter: it is needed to test atomic_commit"
        assert self.open_backend().facts.store_id == self.facts.store_id

    def test_notices_are_full_sentences(self) -> None:
        for notice in self.broker.notices():
            assert len(notice.split()) > 1, f"{notice!r} is not a sentence"

    def test_check_queue_accepts_a_valid_queue_before_and_after_its_use(self) -> None:
        topology = self.broker.topology
        if topology is None:
            pytest.skip(f"{self.facts.name} accepts every queue name")
        topology.check_queue("q")
        self.publish("m1")
        topology.check_queue("q")

    def test_receipts_of_different_messages_have_different_keys(self) -> None:
        self.publish(*(f"m{number}" for number in range(50)))
        receipts: list[Receipt] = [delivery.receipt for delivery in self.take_all(50)]
        assert len({receipt.key for receipt in receipts}) == 50

    def test_a_consumer_that_is_one_of_many_objects_of_a_process_sees_each_message_once(self) -> None:
        others = [self.open_broker() for _ in range(3)]
        self.publish(*(f"m{number}" for number in range(40)))
        got: list[str] = []
        deadline = time.monotonic() + prompt_s()
        while len(got) < 40 and time.monotonic() < deadline:
            for broker in (self.broker, *others):
                got.extend(ids_of(take_as_worker(broker, ["q"], 3, 0.0)))
        assert len(got) == len(set(got)) == 40

    def test_a_message_comes_back_with_its_lane_only_if_lanes_are_kept(self) -> None:
        kept = self.facts.lanes == "ordered"
        assert (self.broker.lanes is not None) == kept
        name = "".join(map(chr, range(33, 127))).ljust(LANE_CHARS_MAX, "x")
        sent = [self.message("a", lane=name), self.message("b", lane="b", ordered=True)]
        self.broker.publish(sent)
        got = sorted((each.message for each in self.take_all(2)), key=lambda message: message.id)
        assert [(each.id, each.body) for each in got] == [("a", b"[]"), ("b", b"[]")]
        expected = [(name, False), ("b", True)] if kept else [("", False)] * 2
        assert [(each.lane, each.ordered) for each in got] == expected
