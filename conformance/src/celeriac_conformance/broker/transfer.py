"""Broker contract tests: listing and filling the whole store (`Broker.transfer`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time

import pytest

from celeriac._core.model.message import Bury, ErrorSummary, Requeue
from celeriac._core.model.ports.transfer import BrokerTransfer, StoredCompletion, StoredKey, StoredMessage
from celeriac_conformance.broker.base import BrokerTestBase, ids_of

_HOUR_S = 3600.0
_SEVERAL_PAGES = 450


class BrokerTransferTests(BrokerTestBase):
    """Tests that everything in a store can be listed, and that each message can be loaded exactly once."""

    @property
    def transfer(self) -> BrokerTransfer:
        """The result of the broker's `transfer`. Skips the test if it has none."""
        if not self.facts.is_movable:
            pytest.skip(f"{self.facts.name} cannot be moved")
        return self.broker.transfer()

    def test_a_transfer_lists_the_unclaimed_messages_in_the_order_of_their_lanes(self) -> None:
        transfer = self.transfer
        self.publish("claimed", "parked", "requeued", queue="other")
        _, parked, requeued = self.take_all(3, "other")
        self.settle(parked.receipt, Bury("unknown", parked=True))
        self.settle(requeued.receipt, Requeue(after_s=_HOUR_S, crashed=True))
        later = time.time() + _HOUR_S
        self.publish("o1", "o2", lane="a", ordered=True)
        self.publish("o3", lane="a", ordered=True, eta_at=later)
        self.publish("o4", lane="a", ordered=True)
        self.settle(self.take_one().receipt, follow_ups=(self.message("o1", lane="a", ordered=True, eta_at=later + 1),))
        numbered = [f"n{number}" for number in range(_SEVERAL_PAGES)]
        self.publish(*numbered)
        self.publish("h1", priority="high")
        self.publish("h2", priority="high")
        keys = {each.key for each in transfer.messages()}
        transfer.sort_messages()
        found = {each.message.id: each for each in transfer.messages()}
        by_initial = sorted(found, key=lambda task_id: task_id[0])
        assert by_initial == ["h1", "h2", *numbered, "o1", "o2", "o3", "o4", "parked", "requeued"]
        assert sorted(each.key for each in found.values()) == sorted(keys)
        assert found["parked"].burial == Bury("unknown", parked=True)
        assert found["requeued"].crashes == 1
        assert found["requeued"].message.eta_at == pytest.approx(later, abs=600)
        assert found["o3"].message.eta_at == pytest.approx(later, abs=0.01)

    def test_a_transfer_loads_each_message_once_with_its_state(self) -> None:
        transfer = self.transfer
        assert self.broker.failures is not None
        earlier = time.time() - _HOUR_S
        error = ErrorSummary("KeyError", "'größe'")
        messages = [
            StoredMessage("ready", self.message("ready"), attempt=2, crashes=1, history=9),
            StoredMessage("delayed", self.message("delayed", eta_at=time.time() + _HOUR_S)),
            StoredMessage("parked", self.message("parked"), burial=Bury("why", parked=True), buried_at=earlier),
            StoredMessage("dead", self.message("dead"), crashes=3, burial=Bury("why"), buried_at=earlier),
            StoredMessage("f", self.message("f"), burial=Bury("why", error=error, failed=True), buried_at=earlier + 5),
        ]
        transfer.write_keys([StoredKey("skipped", b"1", None)])
        batch = {each.key: each for each in messages} | {"skipped": messages[0]}
        transfer.load_messages(batch, _HOUR_S)
        delivery = self.take_one()
        assert (delivery.message.id, delivery.crashes, delivery.history) == ("ready", 1, 9)
        self.settle(delivery.receipt)
        transfer.load_messages(batch, _HOUR_S)
        assert list(transfer.read_keys(["ready", "absent", "skipped"])) == [b"", None, b"1"]
        (depth,) = self.admin.depth(["q"])
        assert (depth.ready, depth.delayed, depth.parked, depth.dead, depth.failed) == (0, 1, 1, 1, 1)
        failed, dead = self.broker.failures.page(limit=5).letters
        assert (failed.error, dead.crashes, dead.reason) == (error, 3, "why")
        assert (dead.buried_at, failed.buried_at) == pytest.approx((earlier, earlier + 5), abs=0.01)
        assert self.admin.revive(["dead", "f"], parked_tasks=["t"]) == 3
        assert sorted(ids_of(self.take_all(3))) == ["dead", "f", "parked"]

    def test_a_transfer_lists_empty_paused_queues_and_the_cancellations_that_apply(self) -> None:
        transfer = self.transfer
        assert self.broker.lanes is not None
        self.admin.pause("paused", paused=True)
        self.broker.lanes.pause_lanes("with-lane", ["a"], "label")
        self.publish("waiting")
        self.admin.cancel(["waiting"], keep_s=1e-6)
        self.admin.cancel(["unsent"], keep_s=_HOUR_S)
        assert {"paused", "with-lane", "q"} <= set(transfer.queues())
        assert dict(transfer.cancellations()) == pytest.approx({"waiting": 0, "unsent": _HOUR_S}, abs=600)

    def test_the_levels_of_a_transfer_agree_with_the_order_of_delivery(self) -> None:
        transfer = self.transfer
        levels = [transfer.level_of(transfer.priority_at(level)) for level in range(10)]
        assert levels == sorted(levels)
        assert levels[4] < levels[5] == transfer.level_of(None) == 5 < levels[6]
        for level in range(10):
            self.publish(str(level), priority=transfer.priority_at(level))
        assert [levels[int(task_id)] for task_id in self.order(10)] == levels[::-1]

    def test_a_transfer_keeps_the_records_of_atomic_tasks(self) -> None:
        transfer = self.transfer
        assert not list(transfer.completions())
        if self.broker.transactions is not None:
            completions = [StoredCompletion("name", "a", "application/json", b"{}", expires_at=4e9)]
            transfer.load_completions(completions)
            transfer.load_completions(completions)
            assert list(transfer.completions()) == completions
