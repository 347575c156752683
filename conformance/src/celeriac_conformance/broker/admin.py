"""Broker contract tests: queue administration (`BrokerAdmin`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import json
import time

import pytest

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.marks.attempts import attempt_of
from celeriac._core.model.message import Bury, CountLimits, Depth, MessageState, Requeue, Settlement, Verdict
from celeriac_conformance.broker.base import NEVER_S, PROMPT_S, BrokerTestBase, ids_of, record
from celeriac_conformance.broker.taking import take_as_worker
from celeriac_conformance.clients import scale, sleep_for


class BrokerAdminTests(BrokerTestBase):
    """Tests that counts are accurate, dead letters are kept, and pauses and cancellations are stored."""

    def bury(self, *ids: str, queue: str = "q", verdict: Verdict | None = None) -> None:
        """Publish and dead-letter one message per id, in order."""
        for one in ids:
            self.publish(one, queue=queue, task=f"task-of-{one}")
            self.settle(self.take_one(queue).receipt, verdict or Bury(f"why {one}"))

    def depth_of(self, queue: str) -> Depth:
        """Return the message counts of one queue, or zeros if the broker does not know the queue."""
        found = self.admin.depth([queue])
        assert len(found) <= 1
        return found[0] if found else Depth(queue)

    @property
    def _counts_all(self) -> bool:
        return self.facts.admin_sees_all or self.facts.depth_counts_all

    @property
    def _sees_delayed(self) -> bool:
        return self.facts.delays and self.facts.admin_sees_all

    # ---------------------------------------------------------------- depth and peek

    def test_depth_counts_messages_by_state(self) -> None:
        self.bury("dead1", "dead2")
        self.bury("parked", verdict=Bury("unknown task", parked=True))
        self.publish("held")
        self.take_one()
        self.stop_consuming()
        self.publish("r1", "r2", "r3")
        delayed = ("d1", "d2") if self.facts.delays else ()
        self.publish(*delayed, eta_at=time.time() + NEVER_S)
        seen = len(delayed) if self._counts_all else 0
        assert self.depth_of("q") == Depth("q", ready=3, delayed=seen, claimed=1, dead=2, parked=1)
        assert list(self.admin.depth_up_to(["q"], CountLimits.each(10))) == [self.depth_of("q")]
        (bounded,) = self.admin.depth_up_to(["q"], CountLimits(ready=2))
        assert (bounded.ready, bounded.is_lower_bound) in {(2, True), (3, False)}
        if self.facts.admin_sees_all:
            assert list(self.admin.find_unclaimed(["r1", "held", "unknown"])) == ["r1", "unknown"]

    def test_claims_of_other_owners_are_counted_if_the_broker_exposes_them(self) -> None:
        self.needs(self.broker.admin is not None, "has no admin")
        self.publish("held", "free")
        self.take_all(1, limit=1)
        other = self.open_broker().admin
        assert other is not None
        claimed = 1 if self._counts_all else 0
        assert list(other.depth(["q"])) == [Depth("q", ready=1, claimed=claimed)]
        assert len(other.peek("q", 10, "claimed")) == int(self.facts.admin_sees_all)

    def test_depth_follows_every_verdict(self) -> None:
        self.publish("ack", "requeue", "later", "bury")
        by_id = {delivery.message.id: delivery.receipt for delivery in self.take_all(4)}
        assert self.depth_of("q") == Depth("q", claimed=4)
        self.stop_consuming()
        verdicts: dict[str, Verdict] = {"requeue": Requeue(), "later": Requeue(after_s=NEVER_S), "bury": Bury("why")}
        self.settle(by_id["ack"])
        self.broker.settle([Settlement(by_id[name], verdict) for name, verdict in verdicts.items()])
        self.wait_for_returns(1)
        assert self.depth_of("q") == Depth("q", ready=1, delayed=int(self._counts_all), dead=1)

    def test_depth_of_all_queues_is_sorted_by_name_and_depth_of_some_names_only_those(self) -> None:
        for queue in ("b", "c", "a"):
            self.publish("x", queue=queue)
        assert [each.queue for each in self.admin.depth()] == ["a", "b", "c"]
        assert [each.queue for each in self.admin.depth(["c", "a"])] == ["a", "c"]

    def test_depth_of_a_queue_that_never_was_shows_nothing_in_it(self) -> None:
        assert self.depth_of("never") == Depth("never")

    def test_peek_shows_what_comes_next_and_claims_nothing(self) -> None:
        self.needs(self.facts.peeks, "cannot list ready messages")
        self.publish("held")
        held = self.take_one()
        self.stop_consuming()
        self.publish("a", "b")
        if self.facts.delays:
            self.publish("late", eta_at=time.time() + 2 * NEVER_S)
            self.publish("soon", eta_at=time.time() + NEVER_S)
        seen = self.admin.peek("q", 100)
        names = [(each.message.id, each.state) for each in seen]
        delayed = [("soon", "delayed"), ("late", "delayed")] if self._sees_delayed else []
        if self.facts.ordered:
            assert names == [("a", "ready"), ("b", "ready"), *delayed, ("held", "claimed")]
        else:
            assert sorted(names) == sorted([("a", "ready"), ("b", "ready"), *delayed, ("held", "claimed")])
        assert [each.attempt for each in seen if each.state == "claimed"] == [held.receipt.attempt]
        assert all(each.due_at is not None for each in seen if each.state == "delayed")
        assert sorted(ids_of(self.take_all(2))) == ["a", "b"]
        assert not self.settle(held.receipt).stale

    def test_peek_marks_a_message_as_redelivered_only_if_the_facts_say_so(self) -> None:
        self.needs(self.facts.peeks, "cannot list ready messages")
        self.publish("a")
        assert [each.message.id for each in self.admin.peek("q", 1, "ready")] == ["a"]
        assert self.facts.peek_redelivers or not self.take_one().redelivered

    def test_peek_filters_by_state(self) -> None:
        self.needs(self.facts.peeks, "cannot list ready messages")
        self.publish("held")
        self.take_one()
        self.stop_consuming()
        self.publish("a", "b")
        if self.facts.delays:
            self.publish("soon", eta_at=time.time() + NEVER_S)

        def names(state: MessageState, limit: int = 100) -> list[str]:
            return sorted(each.message.id for each in self.admin.peek("q", limit, state))

        assert names("ready") == ["a", "b"]
        assert names("delayed", 1) == (["soon"] if self._sees_delayed else [])
        assert names("claimed", 1) == ["held"]

    def test_peek_gives_no_more_than_its_limit_in_the_order_of_delivery(self) -> None:
        self.needs(self.facts.peeks, "cannot list ready messages")
        self.needs(self.facts.priorities >= 3 and self.facts.ordered, "keeps no order of priorities")
        self.publish("n1", "n2", "n3", priority="normal")
        self.publish("h", priority="high")
        assert [each.message.id for each in self.admin.peek("q", 3)] == ["h", "n1", "n2"]
        assert not self.admin.peek("never", 3)

    # ---------------------------------------------------------------- purge

    def test_purge_deletes_waiting_messages_and_keeps_claimed_and_dead_ones(self) -> None:
        self.bury("dead")
        self.publish("held", "other")
        held = {delivery.message.id: delivery.receipt for delivery in self.take_all(2)}
        self.settle(held["other"])
        self.stop_consuming()
        self.publish("a", "b")
        waiting = 2
        if self.facts.delays:
            self.publish("far", eta_at=time.time() + NEVER_S)
            waiting += self._sees_delayed or self.facts.purges_delayed
        self.publish("elsewhere", queue="other")
        assert self.admin.purge("q") == waiting
        left = int(self.facts.delays and self._counts_all and waiting == 2)
        assert self.depth_of("q") == Depth("q", delayed=left, claimed=1, dead=1)
        self.assert_none(because="the queue was purged")
        assert not self.settle(held["held"], Requeue()).stale
        assert ids_of(self.take_all(1)) == ["held"]
        assert ids_of(self.take_all(1, "other")) == ["elsewhere"]
        assert self.admin.purge("never") == 0

    # ---------------------------------------------------------------- dead letters

    def test_dead_letters_keep_message_reason_time_and_crashes(self) -> None:
        self.publish("a", headers=b'{"h":1}')
        self.settle(self.take_one().receipt, Requeue(crashed=True))
        before = time.time()
        self.settle(self.take_one().receipt, Bury("the reäson"))
        (dead_letter,) = self.admin.dead("q", 10)
        assert (dead_letter.message.id, dead_letter.message.headers, dead_letter.message.queue) == (
            "a",
            b'{"h":1}',
            "q",
        )
        assert dead_letter.reason == "the reäson"
        assert dead_letter.crashes == (1 if self.facts.counts_crashes else 0)
        assert not dead_letter.parked
        assert before - 1 <= dead_letter.buried_at <= time.time() + 1

    def test_dead_letters_are_listed_newest_first_by_queue_and_up_to_the_limit(self) -> None:
        self.bury("a", "b", "c")
        self.bury("other", queue="other")
        assert [each.message.id for each in self.admin.dead("q", 10)] == ["c", "b", "a"]
        assert [each.message.id for each in self.admin.dead("q", 2)] == ["c", "b"]
        assert [each.message.id for each in self.admin.dead(None, 10)] == ["other", "c", "b", "a"]
        assert not self.admin.dead("never", 10)

    def test_parked_messages_are_listed_as_parked(self) -> None:
        self.bury("a", verdict=Bury("unknown", parked=True))
        assert [(each.message.id, each.parked) for each in self.admin.dead("q", 10)] == [("a", True)]

    def test_a_revived_dead_letter_is_delivered_again_with_its_crashes_forgotten(self) -> None:
        self.publish("a", priority="low")
        self.settle(self.take_one().receipt, Requeue(crashed=True))
        self.settle(self.take_one().receipt, Bury("why"))
        assert self.admin.revive(["a", "unknown"]) == 1
        again = self.take_one()
        assert (again.message.id, again.message.priority, again.crashes) == ("a", "low", 0)
        assert not self.admin.dead(None, 10)
        assert self.admin.revive(["a"]) == 0, "a revived message was revived again"

    def test_a_parked_message_keeps_its_run_history_and_a_dead_one_does_not(self) -> None:
        self.publish("a")
        held = self.take_one()
        self.needs(held.history is not None, "keeps no run history")
        self.settle(held.receipt, Requeue(crashed=True))
        held = self.take_one()
        for parked, attempt in ((True, 2), (False, 1)):
            self.settle(held.receipt, Bury("why", parked))
            assert self.admin.revive(["a"]) == 1
            held = self.take_one()
            assert attempt_of(held.history or 0) == attempt

    def test_a_receipt_from_before_the_burial_is_stale_after_the_revival(self) -> None:
        self.publish("a")
        old = self.take_one().receipt
        self.settle(old, Bury("why"))
        self.admin.revive(["a"])
        new = self.take_one().receipt
        assert list(self.settle(old).stale) == [old]
        assert not self.settle(new).stale

    def test_only_the_named_dead_letters_are_revived(self) -> None:
        self.bury("a", "b", "c")
        assert self.admin.revive(["b"]) == 1
        assert ids_of(self.take_all(1)) == ["b"]
        assert [each.message.id for each in self.admin.dead("q", 10)] == ["c", "a"]

    def test_parked_messages_are_revived_by_the_name_of_their_task_and_failed_ones_are_not(self) -> None:
        self.bury("a", "b", "again", verdict=Bury("unknown", parked=True))
        self.publish("failed", task="task-of-a")
        self.settle(self.take_one().receipt, Bury("it failed"))
        assert self.admin.revive(parked_tasks=["task-of-a", "task-of-nothing"]) == 1
        assert ids_of(self.take_all(1)) == ["a"]
        self.assert_none(because="no other parked message was named")
        assert self.admin.revive(["again"]) == 1, "a parked message must be revivable by id"
        assert self.admin.revive() == 0, "revive() without arguments must revive nothing"

    def test_reviving_deletes_the_record_of_the_failure_in_the_same_request(self) -> None:
        self.needs(self.facts.atomic_commit, "shares no store with a backend")
        backend = self.open_backend()
        self.publish("a")
        self.settle(self.take_one().receipt, Bury("why"), records=(record("a", "FAILURE"),))
        assert backend.read(["a"])[0] is not None
        assert self.admin.revive(["a"]) == 1
        assert list(backend.read(["a"])) == [None]

    def test_reviving_a_parked_message_deletes_no_record(self) -> None:
        self.needs(self.facts.atomic_commit, "shares no store with a backend")
        backend = self.open_backend()
        self.bury("by-name", "by-id", verdict=Bury("unknown", parked=True))
        self.bury("dead")
        backend.write([record("by-name", "REVOKED"), record("by-id", "FAILURE"), record("dead", "FAILURE")])

        assert self.admin.revive(["by-id", "dead"], parked_tasks=["task-of-by-name"]) == 3
        states = [each and each.state for each in backend.read(["by-name", "by-id", "dead"])]
        assert states == ["REVOKED", "FAILURE", None]

    def test_dropped_dead_letters_are_gone(self) -> None:
        self.bury("a", "b")
        self.publish("alive")
        assert self.admin.drop(["a", "alive", "unknown"]) == 1
        assert [each.message.id for each in self.admin.dead(None, 10)] == ["b"]
        assert self.admin.revive(["a"]) == 0
        assert ids_of(self.take_all(1)) == ["alive"]

    # ---------------------------------------------------------------- pauses

    def test_a_queue_can_be_paused_or_that_is_refused(self) -> None:
        if self.facts.pauses:
            self.admin.pause("q", True)
            assert self.depth_of("q").paused
        else:
            with pytest.raises(BrokerRejected, match="state_backend"):
                self.admin.pause("q", True)
        self.admin.pause("q", False)
        self.publish("a")
        assert ids_of(self.take_all(1)) == ["a"]

    def test_a_paused_queue_takes_messages_in_and_gives_none_out_until_it_is_resumed(self) -> None:
        self._needs_pauses()
        self.publish("before")
        self.admin.pause("q", True)
        self.publish("during")
        self.assert_none(because="the queue is paused")
        assert self.depth_of("q") == Depth("q", ready=2, paused=True)
        self.publish("free", queue="other")
        assert ids_of(take_as_worker(self.broker, ["q", "other"], 10, PROMPT_S)) == ["free"]
        self.admin.pause("q", False)
        assert sorted(ids_of(self.take_all(2))) == ["before", "during"]
        assert not self.depth_of("q").paused

    def _needs_pauses(self) -> None:
        self.needs(self.facts.pauses, "cannot pause queues")

    def test_claimed_messages_of_a_paused_queue_can_be_settled(self) -> None:
        self._needs_pauses()
        self.publish("a", "b")
        a, b = (delivery.receipt for delivery in self.take_all(2))
        self.admin.pause("q", True)
        assert not self.broker.extend([a, b], 30.0)
        assert not self.settle(a).stale
        assert not self.settle(b, Requeue()).stale
        self.assert_none(because="the queue is paused")

    def test_a_queue_can_be_paused_before_its_first_message_and_for_every_object(self) -> None:
        self._needs_pauses()
        self.admin.pause("new", True)
        other = self.open_broker()
        other.publish([self.message("a", "new")])
        assert not take_as_worker(other, ["new"], 1, 0.02), "a pause must apply to every broker instance"

    # ---------------------------------------------------------------- cancellations

    def test_a_cancelled_task_is_delivered_as_cancelled_wherever_its_message_was(self) -> None:
        self.admin.cancel(["before"])
        self.publish("before", "ready", "requeued", "untouched")
        held = {delivery.message.id: delivery.receipt for delivery in self.take_all(4)}
        for name in ("ready", "untouched"):
            self.settle(held[name], Requeue())
        self.admin.cancel(["ready", "requeued"])
        self.settle(held["requeued"], Requeue())
        self.settle(held["before"], Requeue())
        got = {delivery.message.id: delivery.cancelled for delivery in self.take_all(4)}
        expected = {"before": True, "ready": True, "requeued": True, "untouched": False}
        assert got == (expected if self.facts.cancels else dict.fromkeys(expected, False))

    def test_a_task_cancelled_before_it_was_sent_is_cancelled_at_its_first_delivery(self) -> None:
        self.admin.cancel(["a", "c"])
        self.publish("a", "b")
        got = {delivery.message.id: delivery.cancelled for delivery in self.take_all(2)}
        assert got == {"a": self.facts.cancels, "b": False}

    def test_a_cancelled_task_that_was_parked_is_delivered_as_cancelled_and_what_is_dead_stays(self) -> None:
        self.needs(self.facts.cancels, "does not keep cancellations")
        self.bury("parked", "other", verdict=Bury("unknown", parked=True))
        self.bury("dead")
        self.admin.cancel(["parked", "dead", "parked"])
        got = self.take_one()
        assert (got.message.id, got.cancelled) == ("parked", True)
        self.assert_none(because="no other one was cancelled and parked")
        assert sorted(each.message.id for each in self.admin.dead(None, 10)) == ["dead", "other"]

    def test_a_cancellation_is_kept_as_long_as_its_message(self) -> None:
        self.needs(self.facts.cancels, "does not keep cancellations")
        self.publish("a")
        self.admin.cancel(["a"], 0.05)
        sleep_for(0.3 * scale())
        for _ in range(3):
            self.sweep()
        assert self.take_one().cancelled, "the cancellation expired while its message was queued"

    def _publish_in_scope(self, task_id: str, cancel_scope: str) -> None:
        self.publish(task_id, headers=json.dumps({"cancel_scope": cancel_scope}).encode())

    def test_a_cancellation_reaches_the_work_in_its_name_however_late(self) -> None:
        self.needs(self.facts.cancels, "does not keep cancellations")
        self._publish_in_scope("first", "- my%20%C3%A9")
        self._publish_in_scope("late", "- outer ! my%20%C3%A9 inner")
        self._publish_in_scope("other", "- outer my")
        self.admin.cancel(["my é"], 0.05)
        got = self.take_all(1, limit=1)
        self.settle(got[0].receipt)
        sleep_for(0.3 * scale())
        for _ in range(3):
            self.sweep()
        got += self.take_all(2)
        found = {delivery.message.id: (delivery.cancelled, delivery.revoked_ancestors) for delivery in got}
        assert found == {"first": (True, ("my é",)), "late": (True, ("my é",)), "other": (False, ())}

    def test_a_cancellation_spares_a_later_periodic_run_and_the_calls_after_a_day(self) -> None:
        self.needs(self.facts.cancels, "does not keep cancellations")
        now_ms = int(time.time() * 1000)
        hour_ms = 3_600_000
        scopes = {
            "earlier-run": f"due:{now_ms - hour_ms}",
            "later-run": f"due:{now_ms + hour_ms}",
            "same-day": f"{now_ms + 23 * hour_ms}",
            "next-day": f"{now_ms + 25 * hour_ms}",
        }
        self.admin.cancel(list(scopes))
        for task_id, scope in scopes.items():
            self._publish_in_scope(task_id, scope)
        found = {one.message.id: one.reuses_revoked_id for one in self.take_all(len(scopes)) if one.cancelled}
        assert found == {"earlier-run": False, "same-day": True}

    def test_the_time_of_a_cancellation_is_given_only_for_its_id(self) -> None:
        self.needs(self.facts.cancels, "does not keep cancellations")
        self.admin.cancel(["revoked"])
        assert self.admin.revoked_at("other") is None

        revoked_at = self.admin.revoked_at("revoked")  # an adapter need not be able to look it up
        assert revoked_at is None or abs(revoked_at - time.time()) < 3600

    def test_a_cancellation_of_an_absent_task_runs_out(self) -> None:
        self.needs(
            self.facts.cancels and self.facts.admin_sees_all,
            "does not keep cancellations, or cannot detect absent tasks",
        )
        self.admin.cancel(["a"], 0.05)
        sleep_for(0.1)
        self.sweep()
        self.publish("a")
        assert not self.take_one().cancelled, "the cancellation should have expired after 50 ms"
