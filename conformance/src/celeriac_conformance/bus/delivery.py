"""Bus contract tests, including concurrent publishers."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time
from functools import partial
from typing import cast

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.ports import Broker, Bus
from celeriac_conformance.base import LONG_WAIT_S, prompt_s
from celeriac_conformance.bus.base import BusTestBase
from celeriac_conformance.clients import BackgroundCall, scale

_SHORT_WAIT_S = 0.25
_THREADS = 3
_EACH = 40


class BusDeliveryTests(BusTestBase):
    """Tests that every subscriber of a topic receives, in order, all messages published while it is subscribed."""

    def test_a_subscriber_receives_published_bytes_intact(self) -> None:
        subscription = self.subscribe("news/ü")
        data = bytes(range(256)) * 40
        self.bus.publish_topic("news/ü", data)
        self.bus.publish_topic("news/ü", b"")
        assert self.receive_exactly(subscription, 2) == [("news/ü", data), ("news/ü", b"")]

    def test_a_message_is_received_once(self) -> None:
        subscription = self.subscribe("t")
        self.bus.publish_topic("t", b"1")
        self.receive_exactly(subscription, 1)
        self.assert_silent(subscription, "the only message was already received")

    def test_every_subscriber_receives_every_message(self) -> None:
        subscriptions = [self.subscribe("t") for _ in range(3)]
        self.bus.publish_topic("t", b"1")
        self.bus.publish_topic("t", b"2")
        for subscription in subscriptions:
            assert self.receive_exactly(subscription, 2) == [("t", b"1"), ("t", b"2")]

    def test_messages_come_in_the_order_of_publishing_over_all_topics(self) -> None:
        subscription = self.subscribe("a", "b")
        sent = [("ab"[number % 2], str(number).encode()) for number in range(100)]
        for topic, data in sent:
            self.bus.publish_topic(topic, data)
        assert self.receive_exactly(subscription, 100) == sent

    def test_a_subscriber_receives_only_its_own_topics(self) -> None:
        subscription = self.subscribe("mine")
        self.bus.publish_topic("other", b"1")
        self.bus.publish_topic("min", b"2")
        self.bus.publish_topic("mine.too", b"3")
        self.bus.publish_topic("mine", b"4")
        assert self.receive_exactly(subscription, 1) == [("mine", b"4")]
        self.assert_silent(subscription, "the other topics are not its own")

    def test_a_topic_that_ends_in_a_star_matches_by_prefix(self) -> None:
        subscription = self.subscribe("news/*")
        catch_all = self.subscribe("*")
        published = ["news/a", "news/a.b", "new", "newsroom", "News/a", "news/"]
        for number, topic in enumerate(published):
            self.bus.publish_topic(topic, str(number).encode())
        assert self.receive_exactly(subscription, 3) == [("news/a", b"0"), ("news/a.b", b"1"), ("news/", b"5")]
        self.assert_silent(subscription, "the other topics have a different prefix")
        assert [topic for topic, _ in self.receive_exactly(catch_all, 6)] == published

    def test_overlapping_topics_deliver_each_message_once(self) -> None:
        subscription = self.subscribe("news/*", "news/a", "news/a*")
        self.bus.publish_topic("news/a", b"1")
        self.bus.publish_topic("news/b", b"2")
        assert self.receive_exactly(subscription, 2) == [("news/a", b"1"), ("news/b", b"2")]
        self.assert_silent(subscription, "each message was already received")

    def test_pattern_characters_in_topics_are_literal(self) -> None:
        topics = ["a?c/*", "a[b]c", "a%/*", "a_c", "a\\c/*"]
        subscriptions = [self.subscribe(topic) for topic in topics]
        for topic in ("abc/x", "abc", "ab/x", "a\\", "acc/x"):
            self.bus.publish_topic(topic, b"other")
        for topic in topics:
            self.bus.publish_topic(topic.replace("*", "x"), b"its own")
        for topic, subscription in zip(topics, subscriptions, strict=True):
            assert self.receive_exactly(subscription, 1) == [(topic.replace("*", "x"), b"its own")]

    def test_a_reply_reaches_the_requester(self) -> None:
        topics = [f"reply.celery.pidbox/{number}{'0' * 35}" for number in range(2)]
        subscriptions = [self.subscribe(topic) for topic in topics]
        for number in range(3):
            self.bus.publish_topic(topics[0], str(number).encode())
        self.bus.publish_topic(topics[1], b"other")
        assert self.receive_exactly(subscriptions[0], 3) == [(topics[0], str(number).encode()) for number in range(3)]
        assert self.receive_exactly(subscriptions[1], 1) == [(topics[1], b"other")]
        subscriptions[0].close()
        self.bus.publish_topic(topics[0], b"too late")
        self.assert_silent(subscriptions[1], "the message was for the other subscriber")

    def test_a_subscriber_receives_nothing_published_before_it_subscribed(self) -> None:
        first = self.subscribe("t")
        self.bus.publish_topic("t", b"before")
        second = self.subscribe("t")
        self.bus.publish_topic("t", b"after")
        assert self.receive_exactly(first, 2) == [("t", b"before"), ("t", b"after")]
        assert self.receive_exactly(second, 1) == [("t", b"after")]

    def test_messages_published_between_receives_are_buffered(self) -> None:
        subscription = self.subscribe("t")
        for number in range(50):
            self.bus.publish_topic("t", str(number).encode())
        assert [data for _, data in self.receive_exactly(subscription, 50)] == [
            str(number).encode() for number in range(50)
        ]

    def test_a_publish_without_subscribers_is_dropped(self) -> None:
        self.bus.publish_topic("t", b"1")
        self.assert_silent(self.subscribe("t"), "there was no subscriber at the time")

    def test_publish_returns_the_subscriber_count_or_none(self) -> None:
        counts = [self.bus.publish_topic("t", b"0")]
        subscription = self.subscribe("t")
        self.subscribe("other")
        counts.append(self.bus.publish_topic("t", b"1"))
        self.subscribe("t", "u")
        counts.append(self.bus.publish_topic("t", b"2"))
        subscription.close()
        counts.append(self.bus.publish_topic("t", b"3"))
        assert counts in ([0, 1, 2, 1], [None] * 4)

    def test_receiving_nothing_returns_empty_after_about_its_wait(self) -> None:
        subscription = self.subscribe("t")
        began = time.monotonic()
        assert not subscription.receive(_SHORT_WAIT_S)
        took_s = time.monotonic() - began
        assert took_s >= _SHORT_WAIT_S * 0.8, f"it gave up after {took_s:.3f} s of {_SHORT_WAIT_S}"
        assert took_s < _SHORT_WAIT_S + prompt_s()
        assert not subscription.receive(0.0)

    def test_a_waiting_subscriber_is_woken_by_a_message(self) -> None:
        subscription = self.subscribe("t")
        call = self.blocked_receive(subscription)
        self.bus.publish_topic("t", b"1")
        assert list(call.result(prompt_s())) == [("t", b"1")]

    def test_publishing_and_subscribing_are_prompt_while_another_thread_waits(self) -> None:
        subscription = self.subscribe("t")
        call = self.blocked_receive(subscription)
        BackgroundCall(partial(self.bus.publish_topic, "other", b"1")).result(prompt_s())
        BackgroundCall(partial(self.subscribe, "other")).result(prompt_s())
        assert call.running, "nothing was published to its topic"
        self.bus.publish_topic("t", b"2")
        assert list(call.result(prompt_s())) == [("t", b"2")]

    def test_a_closed_subscription_receives_nothing_and_does_not_affect_others(self) -> None:
        closed = self.subscribe("t")
        subscription = self.subscribe("t")
        closed.close()
        closed.close()
        self.bus.publish_topic("t", b"1")
        try:
            assert not closed.receive(0.0)
        except OperationalError as exc:
            assert str(exc), "the error has no message"  # noqa: PT017 - returning empty is also allowed
        assert self.receive_exactly(subscription, 1) == [("t", b"1")]

    def test_closing_a_subscription_ends_a_thread_that_waits_in_it(self) -> None:
        subscription = self.subscribe("t")
        call = self.blocked_receive(subscription)
        subscription.close()
        try:
            assert not call.result(prompt_s())
        except OperationalError as exc:
            assert str(exc), "the error has no message"  # noqa: PT017 - returning empty is also allowed

    def test_closed_subscriptions_release_descriptors_and_threads(self) -> None:
        def use(broker: Broker) -> None:
            bus = cast("Bus", broker.bus)
            subscription = bus.subscribe(["t"])
            bus.publish_topic("t", b"1")
            subscription.receive(0.01)
            subscription.receive(0.01)
            subscription.close()

        self.assert_releases(self.adapter, use)

    def test_two_fresh_stores_share_nothing(self) -> None:
        subscription = self.subscribe("t")
        self.open_bus(self.fresh_url()).publish_topic("t", b"1")
        self.assert_silent(subscription, "it was another bus")

    def test_messages_from_another_object_of_the_same_store_arrive(self) -> None:
        subscription = self.subscribe("t")
        other = self.open_bus()
        call = self.blocked_receive(subscription)
        other.publish_topic("t", b"1")
        assert list(call.result(prompt_s())) == [("t", b"1")]

    def test_messages_of_many_threads_all_arrive_each_thread_in_its_order(self) -> None:
        subscriptions = [self.subscribe("t"), self.subscribe("t", "u")]
        calls = [BackgroundCall(partial(self._publish_many, number)) for number in range(_THREADS)]
        for call in calls:
            call.result(LONG_WAIT_S * scale())
        for subscription in subscriptions:
            got = [data for _, data in self.receive_exactly(subscription, _THREADS * self.sized(_EACH))]
            for number in range(_THREADS):
                prefix = f"{number}-".encode()
                mine = [data for data in got if data.startswith(prefix)]
                assert mine == [f"{number}-{index}".encode() for index in range(self.sized(_EACH))]

    def test_messages_of_other_processes_arrive_if_and_only_if_the_bus_is_shared(self) -> None:
        subscription = self.subscribe("t")
        client = self.client().ready()
        call = self.blocked_receive(subscription)
        client.call("publish_topic", "t", b"1")
        if self.shared:
            assert list(call.result(prompt_s())) == [("t", b"1")]
            return
        self.bus.publish_topic("t", b"end")
        assert list(call.result(prompt_s())) == [("t", b"end")], (
            "another process reached the bus although shared is false"
        )

    def test_the_death_of_a_publisher_does_not_affect_subscribers(self) -> None:
        self.needs(self.shared, "is not shared")
        subscription = self.subscribe("t")
        client = self.client().ready()
        for number in range(5):
            client.call("publish_topic", "t", str(number).encode())
        client.kill()
        self.bus.publish_topic("t", b"end")
        assert [data for _, data in self.receive_exactly(subscription, 6)] == [b"0", b"1", b"2", b"3", b"4", b"end"]

    def _publish_many(self, number: int) -> None:
        for index in range(self.sized(_EACH)):
            self.bus.publish_topic("t", f"{number}-{index}".encode())
