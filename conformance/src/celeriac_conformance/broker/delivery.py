"""Broker contract tests: publishing, ordering and taking."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time

import pytest

from celeriac._core.model.errors import BrokerRejected, CeleriacError, OperationalError
from celeriac._core.model.message import Ack, Message, Requeue, Settlement, Verdict
from celeriac._core.model.ports import Broker
from celeriac._core.model.ports.publishing import PublishState
from celeriac._core.system.sockets import wait_readable
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import NEVER_S, PROMPT_S, BrokerTestBase, ids_of
from celeriac_conformance.broker.taking import take_as_worker
from celeriac_conformance.clients import growing_durations, scale, wait_until

_FAR_TOO_MANY_ROUNDS = 50
_ORDERS = {"original": ["a", "b", "c", "d"], "front": ["b", "a", "c", "d"], "last": ["c", "d", "a", "b"]}
"""The delivery order per `BrokerFacts.requeue_position`, after the first two of four messages were requeued in turn."""


class BrokerDeliveryTests(BrokerTestBase):
    """Tests that published messages are delivered intact, once, in order and when due."""

    def test_a_published_message_is_delivered_with_all_its_fields(self) -> None:
        message = Message(
            id="6e6f-ü",
            task="proj.täsk",
            queue="q.with-odd_name/é",
            headers=b'{"a":"\xc3\xbc"}',
            body=bytes(range(256)),
            content_type="application/x-none",
            content_encoding="binary",
            priority=None,
            eta_at=1_600_000_000.25,
            reply_to="some-address",
            properties=b'{"p":1}',
        )
        self.broker.publish([message])
        got = self.take_one(message.queue).message
        assert got.queue == message.queue
        assert (got.id, got.task, got.headers, got.body) == (message.id, message.task, message.headers, message.body)
        assert got.content_type == message.content_type
        assert got.content_encoding == message.content_encoding
        assert got.eta_at == message.eta_at
        assert got.reply_to == message.reply_to
        assert got.properties == message.properties

    def test_an_empty_body_and_a_body_of_a_megabyte_arrive_intact(self) -> None:
        size = min(1 << 20, self.facts.body_bytes_max or 1 << 20)
        large = bytes(range(256)) * (size // 256)
        self.broker.publish([Message("empty", "t", "q", b"{}", b""), Message("large", "t", "q", b"{}", large)])
        bodies = {delivery.message.id: delivery.message.body for delivery in self.take_all(2)}
        assert bodies == {"empty": b"", "large": large}

    def test_a_prepared_publish_is_stored_once_wherever_a_thread_takes_over(self) -> None:
        self.publish("first")
        for steps in (0, 1, 100):
            messages = [Message(f"after-{steps}", "t", "q", b"{}", b"")]
            publish = self.broker.prepare_publish(messages, lambda: None)
            if publish is None:
                self.broker.publish(messages)
                continue

            state = PublishState.WAITING
            for _ in range(steps):
                state = publish.advance()
                if state is not PublishState.WAITING:
                    break
                wait_readable([publish.fileno()], PROMPT_S)
            if state is not PublishState.STORED:
                publish.finish()

        assert sorted(ids_of(self.take_all(4))) == ["after-0", "after-1", "after-100", "first"]
        assert not self.broker.take(["q"], 1, 0)

    def test_the_priority_a_message_was_given_is_delivered_with_it(self) -> None:
        self.publish("numbered", priority=7)
        self.publish("named", priority="high")
        got = {delivery.message.id: delivery.message.priority for delivery in self.take_all(2)}
        assert got["numbered"] == 7
        assert got["named"] == "high" or isinstance(got["named"], int)

    def test_a_first_delivery_is_neither_redelivered_nor_crashed_nor_cancelled(self) -> None:
        self.publish("a")
        got = self.take_one()
        assert (got.redelivered, got.crashes, got.cancelled) == (False, 0, False)

    def test_a_message_is_delivered_once_while_it_is_held(self) -> None:
        self.publish("a")
        self.take_one()
        self.assert_none(because="the only message is held")

    def test_two_messages_with_one_id_are_both_delivered(self) -> None:
        self.publish("same")
        self.publish("same")
        first, second = self.take_all(2)
        assert first.receipt != second.receipt

    def test_a_batch_goes_to_all_the_queues_it_names(self) -> None:
        self.broker.publish([self.message("a", "one"), self.message("b", "two"), self.message("c", "one")])
        assert sorted(ids_of(self.take_all(2, "one"))) == ["a", "c"]
        assert ids_of(self.take_all(1, "two")) == ["b"]

    def test_a_consumer_gets_nothing_from_queues_it_did_not_name(self) -> None:
        self.publish("a", queue="other")
        self.assert_none("q", because="the message is in another queue")

    def test_a_take_gives_no_more_than_its_limit_and_leaves_the_rest(self) -> None:
        self.publish(*"abcdefg")
        first = self.take(limit=3, wait_s=PROMPT_S)
        assert 1 <= len(first) <= 3
        rest = self.take_all(7 - len(first))
        assert sorted(ids_of([*first, *rest])) == list("abcdefg")

    def test_messages_of_one_queue_come_in_the_order_of_publishing(self) -> None:
        self.needs(self.facts.ordered, "does not keep publishing order")
        half = self.sized(60, least=15)
        ids = [f"m{number:03}" for number in range(2 * half)]
        self.publish(*ids[:half])
        for one in ids[half:]:
            self.publish(one)
        assert ids_of(self.take_all(2 * half, limit=half * 5 // 6)) == ids

    def test_a_message_that_came_back_is_delivered_before_those_published_after_it(self) -> None:
        self.needs(self.facts.ordered, "does not keep publishing order")
        self.needs(self.facts.requeue_position != "last", "requeues requeued messages at the tail")
        self.publish("a", "b", "c")
        held = self.take_all(2, limit=2)
        for delivery in reversed(held):
            self.settle(delivery.receipt, Requeue())
        assert self.order(3) == ["a", "b", "c"]

    def test_a_requeued_message_returns_to_the_declared_position(self) -> None:
        assert self._order_after(Requeue()) == _ORDERS[self.facts.requeue_position]

    def test_a_crashed_message_returns_to_the_declared_position(self) -> None:
        assert (
            self._order_after(Requeue(crashed=True))
            == _ORDERS[self.facts.crash_requeue_position or self.facts.requeue_position]
        )

    def _order_after(self, verdict: Verdict) -> list[str]:
        self.needs(self.facts.ordered, "does not keep publishing order")
        self.publish("a", "b", "c", "d")
        deliveries = self.take_all(2, limit=2)
        self.stop_consuming()
        self.wait_for_returns(2)
        for delivery in deliveries:
            self.settle(delivery.receipt, verdict)
        self.wait_for_returns(4)
        return self.order(4)

    def test_messages_requeued_together_keep_their_original_order(self) -> None:
        self.needs(self.facts.ordered, "does not keep publishing order")
        self.publish("a", "b", "c", "d")
        held = self.take_all(3, limit=3)
        self.stop_consuming()
        self.wait_for_returns(1)
        self.broker.settle([Settlement(delivery.receipt, Requeue()) for delivery in reversed(held)])
        self.wait_for_returns(4)
        assert self.order(4) == (
            ["d", "a", "b", "c"] if self.facts.requeue_position == "last" else ["a", "b", "c", "d"]
        )

    def test_messages_that_two_owners_requeue_in_any_order_keep_their_positions(self) -> None:
        self.needs(
            self.facts.ordered and self.facts.requeue_position == "original",
            "does not return messages to their positions",
        )
        self.needs(self.facts.lease != "connection", "sends messages to an owner before it takes them")
        self.publish(*"abcdefg")
        other = self.open_broker()
        for releases in (("a", "df", "c", "e", "b"), ("e", "b", "df", "ac")):
            held = {
                delivery.message.id: (owner, delivery.receipt)
                for owner in (self.broker, other, self.broker, other, self.broker, other)
                for delivery in take_as_worker(owner, ("q",), 1, prompt_s())
            }
            assert list(held) == list("abcdef")
            for names in releases:
                held[names[0]][0].settle([Settlement(held[name][1], Requeue()) for name in names])
        assert self.order(7) == list("abcdefg")

    def test_no_queue_starves_while_another_is_never_empty(self) -> None:
        for queues in (("busy", "rare"), ("rare2", "busy2")):
            rare, busy = sorted(queues, key=lambda name: name.startswith("busy"))
            self.publish("rare-one", queue=rare)
            seen: list[str] = []
            for _ in range(_FAR_TOO_MANY_ROUNDS):
                self.publish(*"abcd", queue=busy)
                got = take_as_worker(self.broker, queues, 4, 0.05)
                seen.extend(ids_of(got))
                if "rare-one" in seen:
                    break
            assert "rare-one" in seen, f"{rare!r} starved beside {busy!r} for {_FAR_TOO_MANY_ROUNDS} takes"

    def test_busy_queues_take_equal_turns_among_empty_ones(self) -> None:
        queues = ("empty1", "left", "right", "empty2", "empty3", "empty4")
        for queue in ("left", "right"):
            self.publish(*(f"{queue}{number}" for number in range(16)), queue=queue)
        for queue in ("left", "right"):  # the first take from a queue may have to wait for a subscription
            self.settle(self.take_one(queue).receipt)
        served: list[str] = []
        for _ in range(12):
            (delivery,) = take_as_worker(self.broker, queues, 1, prompt_s())
            served.append(delivery.message.queue)
            self.settle(delivery.receipt)
        assert min(served.count("left"), served.count("right")) >= 4, f"the turns were {served}"

    def test_stop_consuming_keeps_claims_and_leaves_other_messages_to_others_until_the_next_take(self) -> None:
        self.needs(self.broker.wakeups is not None, "has no wakeups, and may reserve messages for a blocking take")
        self.broker.stop_consuming(["never"])
        self.publish("a", "b")
        running, finished = self.take_all(2)
        self.settle(finished.receipt)
        self.publish("before")  # a server that pushes sends it in place of the finished one
        self.stop_consuming()
        self.publish("after")
        stopped = self.broker
        self.broker = self.open_broker()
        deliveries = self.take_all(2)
        assert {delivery.message.id: delivery.crashes for delivery in deliveries} == {"before": 0, "after": 0}
        self.assert_none(because="the stopped consumer keeps its claim")
        assert not stopped.settle([Settlement(running.receipt, Ack())]).stale
        self.stop_consuming()
        self.publish("again")
        assert ids_of(take_as_worker(stopped, ["q"], 1, prompt_s())) == ["again"]

    def test_publishing_nothing_and_settling_nothing_do_nothing(self) -> None:
        self.broker.publish([])
        settled = self.broker.settle([])
        assert not settled.stale
        assert not settled.deliveries
        assert not self.broker.extend([], 5.0)
        self.assert_none()

    # ---------------------------------------------------------------- priorities

    def test_names_of_priorities_order_deliveries_high_normal_low(self) -> None:
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        self.publish("low", priority="low")
        self.publish("normal", priority="normal")
        self.publish("high", priority="high")
        assert self.order(3) == ["high", "normal", "low"]

    def test_priority_decides_within_one_take_too(self) -> None:
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        self.broker.publish([self.message(name, priority=name) for name in ("low", "high", "normal")])
        assert ids_of(self.take_all(3)) == ["high", "normal", "low"]

    def test_a_message_that_came_back_keeps_its_priority(self) -> None:
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        self.publish("low", priority="low")
        self.settle(self.take_one().receipt, Requeue())
        self.stop_consuming()
        self.wait_for_returns(1)
        self.publish("high", priority="high")
        self.publish("normal", priority="normal")
        assert self.order(3) == ["high", "normal", "low"]

    def test_messages_with_the_priority_high_keep_their_order_ahead_of_a_backlog(self) -> None:
        self.needs(self.facts.priorities >= 3 and self.facts.ordered, "keeps no order of priorities")
        self.publish("p0", "p1", "p2")
        (held,) = self.take_all(1, limit=1)
        self.stop_consuming()
        self.publish("h0", "h1", priority="high")
        self.publish("h2", priority="high")
        self.settle(held.receipt, Requeue())
        self.publish("h3", priority="high")
        self.wait_for_returns(7)
        assert self.order(4) == ["h0", "h1", "h2", "h3"]

    def test_a_message_without_priority_ranks_as_normal(self) -> None:
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        self.needs(self.unset_priority == "normal", "ranks messages without a priority differently")
        self.publish("low", priority="low")
        self.publish("none")
        self.publish("normal", priority="normal")
        self.publish("high", priority="high")
        order = self.order(4)
        assert order[0] == "high"
        assert order[3] == "low"
        assert not self.facts.ordered or order == ["high", "none", "normal", "low"]

    def test_a_message_without_priority_ranks_first_after_high(self) -> None:
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        self.needs(self.unset_priority == "first", "ranks messages without a priority differently")
        self.publish("normal", priority="normal")
        self.publish("none")
        self.publish("high", priority="high")
        order = self.order(3)
        assert order[2] == "normal"
        assert not self.facts.ordered or order == ["high", "none", "normal"]

    def test_a_message_without_priority_ranks_last(self) -> None:
        self.needs(self.facts.priorities >= 3, "has fewer than three levels of priority")
        self.needs(self.unset_priority == "last", "ranks messages without a priority differently")
        self.publish("none")
        self.publish("low", priority="low")
        self.publish("high", priority="high")
        assert self.order(3) == ["high", "low", "none"]

    def test_a_priority_out_of_range_is_rejected_by_name_and_nothing_is_stored(self) -> None:
        for priority in (-1, 10, "urgent"):
            with pytest.raises(BrokerRejected, match="priority"):
                self.publish("bad", priority=priority)
        self.assert_none(because="the message was rejected")

    # ---------------------------------------------------------------- delays

    def test_a_message_whose_time_is_past_is_delivered_at_once(self) -> None:
        self.publish("late", eta_at=time.time() - 5)
        assert self.take_one().message.id == "late"

    def test_a_message_is_not_delivered_before_its_time_and_promptly_after_it(self) -> None:
        self.needs(self.facts.delays, "does not support delayed messages")
        # Warm up first: one-time setup, mainly connecting, may take longer than the delay.
        self.publish("first")
        self.take_one()
        for delay_s in growing_durations(0.3 * scale(), "two messages are published and one is taken"):
            due_at = time.time() + delay_s
            self.publish("due", eta_at=due_at)
            self.publish("now")
            early = self.take_all(1)
            if time.time() >= due_at:
                for delivery in (*early, *self.take_all(1)):
                    self.settle(delivery.receipt)
                continue
            assert ids_of(early) == ["now"]
            got = self.take(wait_s=delay_s + prompt_s())
            assert time.time() >= due_at
            assert ids_of(got) == ["due"]
            break

    def test_a_delayed_message_does_not_hold_up_others(self) -> None:
        self.needs(self.facts.delays, "does not support delayed messages")
        self.publish("far", eta_at=time.time() + NEVER_S, priority="high")
        self.publish("a", "b")
        assert sorted(ids_of(self.take_all(2))) == ["a", "b"]
        self.assert_none(because="the rest is due in an hour")

    def test_many_delayed_messages_become_due_together(self) -> None:
        self.needs(self.facts.delays, "does not support delayed messages")
        count = self.sized(600)
        due_at = time.time() + 0.2
        self.broker.publish([self.message(f"m{number}", eta_at=due_at) for number in range(count)])
        got = [*self.take(wait_s=0.2 + prompt_s())]
        got += self.take_all(count - len(got))
        assert len(set(ids_of(got))) == count

    # ---------------------------------------------------------------- limits and lifecycle

    def test_a_body_over_the_limit_is_rejected_and_one_at_the_limit_is_not(self) -> None:
        size = self.facts.body_bytes_max
        self.needs(size is not None and size <= 1 << 26, "declares no limit that a test could reach")
        assert size is not None
        with pytest.raises(BrokerRejected, match=r"body|large|bytes"):
            self.broker.publish([Message("over", "t", "q", b"{}", bytes(size + 1))])
        self.assert_none(because="the message was rejected")
        self.broker.publish([Message("at", "t", "q", b"{}", bytes(size))])
        assert self.take_one().message.id == "at"

    def test_facts_are_known_before_opening_and_do_not_change(self) -> None:
        broker = self.make(self.url)
        before = broker.facts
        broker.open()
        try:
            assert broker.facts == before
        finally:
            broker.close()

    def test_opening_and_closing_twice_do_nothing_more_and_open_works_again(self) -> None:
        self.broker.open()
        self.publish("a")
        self.broker.close()
        self.broker.close()
        self.broker.open()
        self.publish("b")
        wait_until(lambda: "b" in ids_of(self.take()), prompt_s(), "the reopened broker delivers")

    def test_closing_releases_descriptors_and_threads(self) -> None:
        def use(broker: Broker) -> None:
            broker.publish([self.message("a")])
            take_as_worker(broker, ["q", "empty"], 1, 0.01)
            broker.take(["empty"], 1, 0.01)

        self.broker.close()
        self.assert_releases(self.adapter, use)

    def test_after_close_every_method_works_or_raises_our_own_error(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        self.broker.close()
        calls = (
            lambda: self.publish("b"),
            self.take,
            lambda: self.broker.take(["q"], 1, 0.01),
            self.stop_consuming,
            lambda: self.settle(receipt),
            lambda: self.broker.extend([receipt], 5.0),
        )
        for call in calls:
            try:
                call()
            except OperationalError as exc:
                assert str(exc), "the error has no message"  # noqa: PT017 - succeeding is also allowed

    def test_an_address_that_cannot_work_is_refused_with_our_own_error(self) -> None:
        self.needs(bool(self.bad_urls), "the suite sets no bad_urls")
        for url in self.bad_urls:
            with pytest.raises(CeleriacError):
                self.open_broker(url=url.format(folder=self.folder))
