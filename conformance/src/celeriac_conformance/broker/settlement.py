"""Broker contract tests: verdicts, attempts, leases, and data committed with a verdict."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time
from functools import partial

import pytest

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.marks.attempts import Cause, attempt_of, cause_of
from celeriac._core.model.message import (
    Ack,
    Bury,
    ClaimRequest,
    Delivery,
    Receipt,
    Requeue,
    Settlement,
    Verdict,
    history_of,
)
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import NEVER_S, SHORT_LEASE_S, BrokerTestBase, ids_of, record
from celeriac_conformance.broker.taking import take_as_worker
from celeriac_conformance.clients import growing_durations, scale, sleep_for, wait_until


class BrokerSettlementTests(BrokerTestBase):
    """Tests that each delivery is settled once and that stale settlements have no effect."""

    def test_an_acknowledged_message_is_gone_and_its_settlement_is_not_stale(self) -> None:
        self.publish("a")
        assert not self.settle(self.take_one().receipt).stale
        self.assert_none(because="the message was acknowledged")

    def test_a_batch_of_settlements_settles_each_by_its_own_verdict(self) -> None:
        self.publish("ack", "requeue", "bury")
        by_id = {delivery.message.id: delivery.receipt for delivery in self.take_all(3)}
        verdicts: dict[str, Verdict] = {"ack": Ack(), "requeue": Requeue(), "bury": Bury("why")}
        settled = self.broker.settle([Settlement(by_id[name], verdict) for name, verdict in verdicts.items()])
        assert not settled.stale
        assert ids_of(self.take_all(1)) == ["requeue"]
        self.assert_none(because="one was acknowledged and one buried")

    def test_a_requeued_message_is_delivered_again_with_a_larger_attempt(self) -> None:
        self.publish("a")
        attempts = [(first := self.take_one()).receipt.attempt]
        assert not first.redelivered
        receipt = first.receipt
        for _ in range(3):
            self.settle(receipt, Requeue())
            again = self.take_one()
            assert again.redelivered
            receipt = again.receipt
            attempts.append(receipt.attempt)
        assert attempts == sorted(set(attempts)), f"attempts do not grow: {attempts}"

    def test_a_requeue_with_a_delay_is_delivered_when_it_is_over_and_not_before(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        requeued_at = time.monotonic()
        self.settle(receipt, Requeue(after_s=0.3))
        got = self.take(wait_s=0.3 + prompt_s())
        assert ids_of(got) == ["a"]
        assert time.monotonic() - requeued_at >= 0.29, "the message was redelivered early"

    def test_a_requeue_for_an_hour_is_not_delivered_now(self) -> None:
        self.publish("a")
        self.settle(self.take_one().receipt, Requeue(after_s=NEVER_S))
        self.assert_none(because="it was requeued for an hour")

    def test_crashes_are_counted_by_requeues_that_say_so_and_by_no_others(self) -> None:
        self.publish("a")
        counts: list[int] = []
        for crashed in (True, False, True):
            self.settle(self.take_one().receipt, Requeue(crashed=crashed))
            held = self.take_one()
            counts.append(held.crashes)
            self.settle(held.receipt, Requeue())
        assert counts == ([1, 1, 2] if self.facts.counts_crashes else [0, 0, 0])

    def test_the_run_history_counts_requeues_of_started_tasks_only(self) -> None:
        self.publish("a")
        held = self.take_one()
        self.needs(held.history is not None, "keeps no run history")
        seen: list[tuple[int, Cause]] = []
        for verdict in (Requeue(), Requeue(crashed=True), Requeue(), Requeue(cause=Cause.SHUTDOWN), Requeue()):
            self.settle(held.receipt, verdict)
            held = self.take_one()
            seen.append((attempt_of(history_of(held)), cause_of(history_of(held))))
        assert seen == [(1, Cause.NONE), *[(2, Cause.PROCESS_DIED)] * 2, *[(3, Cause.SHUTDOWN)] * 2]

    def test_a_buried_message_is_not_delivered(self) -> None:
        self.publish("a")
        self.settle(self.take_one().receipt, Bury("no use"))
        self.assert_none(because="the message is a dead letter")

    # ---------------------------------------------------------------- fencing

    def test_settling_twice_is_stale_the_second_time(self) -> None:
        for verdict in (Ack(), Requeue(after_s=NEVER_S), Bury("why")):
            self.publish("a")
            receipt = self.take_one().receipt
            assert not self.settle(receipt, verdict).stale
            assert list(self.settle(receipt, Ack()).stale) == [receipt], f"after {verdict}"

    def test_a_late_settlement_of_an_old_attempt_is_reported_and_changes_nothing(self) -> None:
        for verdict in (Ack(), Requeue(), Bury("why"), Requeue(crashed=True)):
            self.publish("a")
            old = self.take_one().receipt
            self.settle(old, Requeue())
            new = self.take_one()
            assert list(self.settle(old, verdict).stale) == [old], f"a late {verdict} was not reported"
            self.assert_none(because=f"a late {verdict} must not release the newer delivery")
            assert not self.settle(new.receipt).stale, f"a late {verdict} ended the newer delivery"
            self.assert_none(because=f"it was acknowledged after a late {verdict}")

    def test_a_late_settlement_before_the_next_delivery_is_stale_too(self) -> None:
        self.publish("a")
        old = self.take_one().receipt
        self.settle(old, Requeue())
        assert list(self.settle(old).stale) == [old]
        assert self.take_one().message.id == "a"

    def test_an_unknown_receipt_is_stale(self) -> None:
        self.publish("a")
        real = self.take_one().receipt
        never = Receipt(real.key, real.attempt + 1)
        assert list(self.settle(never).stale) == [never]
        assert not self.settle(real).stale

    def test_a_receipt_twice_in_one_batch_counts_once(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        settled = self.broker.settle([Settlement(receipt, Ack()), Settlement(receipt, Requeue())])
        assert list(settled.stale) == [receipt]
        self.assert_none(because="it was acknowledged first")

    def test_a_stale_settlement_in_a_batch_leaves_the_others_alone(self) -> None:
        self.publish("a", "b", "c")
        a, b, c = (delivery.receipt for delivery in self.take_all(3))
        self.settle(b)
        batch = [Settlement(each, Ack()) for each in (a, b, c)]
        assert list(self.broker.settle(batch).stale) == [b]
        assert sorted(self.broker.settle(batch).stale) == sorted([a, b, c]), "the others were not settled"
        self.assert_none(because="all were acknowledged")

    # ---------------------------------------------------------------- leases

    def test_extend_returns_exactly_the_receipts_that_are_no_longer_held(self) -> None:
        self.publish("held", "acked", "requeued", "again")
        by_id = {delivery.message.id: delivery.receipt for delivery in self.take_all(4)}
        self.settle(by_id["acked"])
        self.settle(by_id["again"], Requeue())
        newer = self.take_one().receipt
        self.settle(by_id["requeued"], Requeue(after_s=NEVER_S))
        lost = self.broker.extend([*by_id.values(), newer], 30.0)
        assert sorted(lost) == sorted(by_id[name] for name in ("acked", "requeued", "again"))

    def test_a_claim_that_is_extended_outlives_its_first_lease(self) -> None:
        for lease_s in growing_durations(SHORT_LEASE_S * scale(), "a lease is renewed"):
            queue = f"held-for-{lease_s:g}"
            self.reopen(lease_s)
            self.publish("a", queue=queue)
            began = time.monotonic()
            receipt = self.take_one(queue).receipt
            if self.outlives_its_lease(queue, lease_s, began, partial(self.broker.extend, [receipt], lease_s)):
                assert not self.settle(receipt).stale
                break

    def test_extend_renews_all_claims_and_they_expire_when_renewal_stops(self) -> None:
        self.needs(self.facts.lease == "timed", "has no timed leases")
        for lease_s in growing_durations(SHORT_LEASE_S * scale(), "a lease is renewed"):
            queue = f"held-for-{lease_s:g}"
            self.reopen(lease_s)
            self.publish("a", "b", queue=queue)
            began = time.monotonic()
            a, b = (delivery.receipt for delivery in self.take_all(2, queue))
            # The lease covers all claimed messages, regardless of which receipts are passed.
            if not self.outlives_its_lease(queue, lease_s, began, partial(self.broker.extend, [], lease_s)):
                continue
            assert not self.broker.extend([a, b], lease_s / 2)
            sleep_for(lease_s / 2)
            back = wait_until(partial(self._swept_take, queue), 2.0 * scale(), "an expired claim is redelivered")
            assert set(ids_of(back)) <= {"a", "b"}
            break

    def test_closing_keeps_what_is_held_until_its_lease_ends(self) -> None:
        self.needs(self.facts.lease == "timed", "ties leases to connections")
        other = self.open_broker(SHORT_LEASE_S * scale())
        self.publish("a")
        began = time.monotonic()
        while not (held := take_as_worker(other, ["q"], 1, 0.05)):
            assert time.monotonic() - began < prompt_s(), "nothing was delivered"
        other.close()
        self.sweep()
        got = self.take()
        assert not got or time.monotonic() - began >= SHORT_LEASE_S * scale(), "closing requeued the claim"
        (again,) = got or wait_until(self._swept_take, (SHORT_LEASE_S + 2.0) * scale(), "the message is redelivered")
        assert again.receipt.attempt > held[0].receipt.attempt

    def test_a_claim_comes_back_uncounted_after_its_lease_or_is_held_for_good(self) -> None:
        # A timed lease expires unless renewed; a connection lease lasts as long as the connection.
        self.reopen(SHORT_LEASE_S * scale())
        self.publish("a", "b")
        began = time.monotonic()
        old = {delivery.message.id: delivery.receipt for delivery in self.take_all(2)}
        sleep_for(SHORT_LEASE_S * scale() / 2)
        self.sweep()
        back = list(self.take(wait_s=0.02))
        is_over = time.monotonic() - began >= SHORT_LEASE_S * scale()
        assert not back or is_over, f"{ids_of(back)} was redelivered before the lease expired"
        # Make no calls meanwhile: a store may treat any call as a heartbeat.
        sleep_for(max(0.0, began + SHORT_LEASE_S * scale() + 0.1 - time.monotonic()))
        if self.facts.lease == "connection":
            assert not back, "the claiming connection is still open"
            self.sweep()
            self.assert_none(because="the claiming connection is still open")
            assert not self.broker.settle([Settlement(each, Ack()) for each in old.values()]).stale
            return
        back = back or wait_until(self._swept_take, 2.0 * scale(), "an unrenewed claim is delivered again")
        back += self.take_all(2 - len(back))
        assert all(delivery.crashes == 0 for delivery in back), "an expired lease must not count as a crash"
        for delivery in back:
            assert delivery.receipt.attempt > old[delivery.message.id].attempt
        assert sorted(self.broker.extend([*old.values()], 30.0)) == sorted(old.values())
        assert sorted(self.broker.settle([Settlement(each, Ack()) for each in old.values()]).stale) == sorted(
            old.values()
        )

    def _swept_take(self, queue: str = "q") -> list[Delivery]:
        self.sweep()
        return list(self.take(queue))

    # ---------------------------------------------------------------- data committed with a verdict

    def test_follow_ups_are_published_with_the_verdict_or_refused(self) -> None:
        self.publish("first")
        receipt = self.take_one().receipt
        follow_ups = (self.message("next"), self.message("aside", "other", priority="high"))
        if not (self.facts.atomic_commit or self.facts.atomic_follow_ups):
            with pytest.raises(BrokerRejected):
                self.settle(receipt, follow_ups=follow_ups)
            assert not self.settle(receipt).stale, "a refused settlement must leave the claim"
            self.assert_none(because="the follow-ups were refused")
            return
        assert not self.settle(receipt, follow_ups=follow_ups).stale
        assert ids_of(self.take_all(1)) == ["next"]
        assert ids_of(self.take_all(1, "other")) == ["aside"]

    def test_records_are_written_with_the_verdict_or_refused(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        if not self.facts.atomic_commit:
            with pytest.raises(BrokerRejected):
                self.settle(receipt, records=(record("a"),))
            assert not self.settle(receipt).stale, "a refused settlement must leave the claim"
            return
        backend = self.open_backend()
        assert backend.facts.store_id == self.facts.store_id, "the backend does not share the store"
        assert not self.settle(receipt, records=(record("a"), record("b", "FAILURE"))).stale
        assert [each and each.state for each in backend.read(["a", "b"])] == ["SUCCESS", "FAILURE"]

    def test_a_follow_up_with_the_id_of_the_message_it_replaces_is_kept(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit follow-ups with a settlement")
        self.publish("same")
        self.settle(self.take_one().receipt, follow_ups=(self.message("same", priority="high"),))
        again = self.take_one()
        assert again.message.id == "same"
        assert not again.redelivered

    def test_a_follow_up_with_a_time_waits_for_it(self) -> None:
        self.needs(self.facts.atomic_commit and self.facts.delays, "does not support delayed follow-ups")
        self.publish("a")
        self.settle(self.take_one().receipt, follow_ups=(self.message("far", eta_at=time.time() + NEVER_S),))
        self.assert_none(because="the follow-up is due in an hour")

    def test_a_stale_settlement_writes_no_record_and_publishes_no_follow_up(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit records or follow-ups with a settlement")
        backend = self.open_backend()
        self.publish("a")
        old = self.take_one().receipt
        self.settle(old, Requeue())
        new = self.take_one().receipt
        settled = self.settle(old, records=(record("a"),), follow_ups=(self.message("next"),))
        assert list(settled.stale) == [old]
        assert list(backend.read(["a"])) == [None]
        self.assert_none(because="the settlement with the follow-up was stale")
        assert not self.settle(new).stale

    def test_records_and_follow_ups_are_committed_without_a_receipt(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit records or follow-ups with a settlement")
        backend = self.open_backend()
        settled = self.settle(None, records=(record("a"),), follow_ups=(self.message("next"),))
        assert not settled.stale
        assert [each and each.state for each in backend.read(["a"])] == ["SUCCESS"]
        assert self.take_one().message.id == "next"

    def test_a_success_is_final_for_records_that_come_with_verdicts_too(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit records with a settlement")
        backend = self.open_backend()
        backend.write([record("a", payload=b"first")])
        self.settle(None, records=(record("a", "FAILURE", payload=b"later"),))
        kept = backend.read(["a"])[0]
        assert kept is not None
        assert (kept.state, kept.payload) == ("SUCCESS", b"first")

    def test_a_rejected_follow_up_undoes_the_whole_batch(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit follow-ups with a settlement")
        backend = self.open_backend()
        self.publish("a", "b")
        a, b = (delivery.receipt for delivery in self.take_all(2))
        batch = [
            Settlement(a, Ack(), (record("a"),), (self.message("good"),)),
            Settlement(b, Ack(), (), (self.message("bad", priority=99),)),
        ]
        with pytest.raises(BrokerRejected, match="priority"):
            self.broker.settle(batch)
        assert list(backend.read(["a"])) == [None]
        self.assert_none(because="the batch was rejected as a whole")
        assert not self.broker.settle([Settlement(a, Ack()), Settlement(b, Ack())]).stale

    # ---------------------------------------------------------------- claiming in the same request

    def test_then_take_claims_in_the_same_request_or_is_ignored(self) -> None:
        self.publish("a", "b", "c", "d")
        first = self.take_all(1, limit=1)[0]
        settled = self.broker.settle([Settlement(first.receipt, Ack())], ClaimRequest(("q",), 2))
        if not self.facts.claims_in_settle:
            assert not settled.deliveries, "settle returned deliveries although facts.claims_in_settle is false"
            assert len(self.take_all(3)) == 3
            return
        assert len(settled.deliveries) == 2
        assert not self.broker.extend([each.receipt for each in settled.deliveries], 30.0)
        rest = self.take_all(1)
        assert sorted(ids_of([first, *settled.deliveries, *rest])) == ["a", "b", "c", "d"]

    def test_then_take_sees_what_the_same_settlement_requeued_and_published(self) -> None:
        self.needs(self.facts.claims_in_settle, "does not claim in settle")
        self.publish("a")
        receipt = self.take_one().receipt
        settled = self.broker.settle([Settlement(receipt, Requeue())], ClaimRequest(("q",), 5))
        assert ids_of(settled.deliveries) == ["a"]
        assert settled.deliveries[0].receipt.attempt > receipt.attempt
        if self.facts.atomic_commit:
            last = Settlement(settled.deliveries[0].receipt, Ack(), (), (self.message("next"),))
            assert ids_of(self.broker.settle([last], ClaimRequest(("q",), 5)).deliveries) == ["next"]

    def test_then_take_returns_at_once_when_there_is_nothing(self) -> None:
        began = time.monotonic()
        assert not self.broker.settle([], ClaimRequest(("q",), 5)).deliveries
        assert time.monotonic() - began < prompt_s()

    def test_then_take_honours_priority_delays_and_pauses(self) -> None:
        self.needs(self.facts.claims_in_settle, "does not claim in settle")
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        if self.broker.admin is not None:
            self.publish("shut", queue="shut")
            self.broker.admin.pause("shut", True)
        self.publish("low", priority="low")
        self.publish("far", eta_at=time.time() + NEVER_S)
        self.publish("high", priority="high")
        got = self.broker.settle([], ClaimRequest(("shut", "q"), 10)).deliveries
        assert ids_of(got) == ["high", "low"] if self.facts.delays else ids_of(got)[0] == "high"
