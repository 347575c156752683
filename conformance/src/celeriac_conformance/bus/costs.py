"""Bus cost tests: round trips per operation and delivery latency."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import queue
import threading
import time
from typing import ClassVar

from celeriac_conformance.base import LONG_WAIT_S, depends_on_timing
from celeriac_conformance.bus.base import BusTestBase
from celeriac_conformance.clients import growing_durations, scale, sleep_for
from celeriac_conformance.costs import (
    PICKUPS,
    CostProbe,
    CostTestBase,
    measure_ping_s,
    pause_before_wakeup,
    summarize_wakeups,
)

_PUBLISH_TRIPS = 2
"""One round trip to check for subscribers and one to publish."""
_RECEIVE_TRIPS = 2
_WAKE_TRIPS = 6
_MANY = 100
_IN_TRANSIT_S = 0.05


class BusCostTests(BusTestBase, CostTestBase):
    """Level 5 of the bus suite: costs."""

    receive_polls_each_s: ClassVar[float] = 0.05
    """Interval at which subscribers poll when not notified. The median wakeup must be well below it."""

    def probe(self) -> CostProbe:
        """Warm up the bus's connections and return its cost probe."""
        self.bus.publish_topic("warm", b"1")
        return self.counted(self.broker)

    def test_a_message_costs_the_same_however_many_listen(self) -> None:
        probe = self.probe()
        for count in (1, 10):
            subscriptions = [self.subscribe("t") for _ in range(count)]
            cost = self.trips(probe, self.bus.publish_topic, "t", b"1")
            assert cost <= _PUBLISH_TRIPS, f"for {count} subscribers: {cost} round trips"
            for subscription in subscriptions:
                subscription.close()

    def test_a_publish_without_subscribers_costs_at_most_one_round_trip(self) -> None:
        probe = self.probe()
        self.subscribe("other")
        assert self.trips(probe, self.bus.publish_topic, "t", b"1") <= 1

    def test_a_receive_costs_the_same_for_any_number_of_messages(self) -> None:
        probe = self.probe()
        for count in (1, _MANY):
            for pause_s in growing_durations(_IN_TRANSIT_S, f"one receive has all {count} messages"):
                subscription = self.subscribe("t")
                for number in range(count):
                    self.bus.publish_topic("t", str(number).encode())
                # A confirmed message may still be in transit to the subscriber.
                sleep_for(pause_s)
                before = probe.count()
                got = subscription.receive(0.0)
                cost = probe.count() - before
                subscription.close()
                if len(got) == count:
                    assert cost <= _RECEIVE_TRIPS, f"for {count} messages: {cost} round trips"
                    break

    def test_an_idle_subscriber_polls_rarely(self) -> None:
        probe = self.probe()
        subscription = self.subscribe("t")
        call = self.blocked_receive(subscription)
        self.assert_idle(probe, call)
        self.bus.publish_topic("t", b"end")
        assert list(call.result(LONG_WAIT_S * scale())) == [("t", b"end")]

    def test_a_subscriber_is_woken_with_few_round_trips(self) -> None:
        probe = self.probe()
        subscription = self.subscribe("t")
        self.assert_woken_cheaply(
            probe, self.blocked_receive(subscription), lambda: self.bus.publish_topic("t", b"1"), _WAKE_TRIPS
        )

    @depends_on_timing
    def test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll(self) -> None:
        client = self.client().ready() if self.shared else None
        ping_s = measure_ping_s(client)
        subscription = self.subscribe("t")
        wakeups: queue.SimpleQueue[tuple[bytes, float]] = queue.SimpleQueue()

        def listen() -> None:
            for _ in range(PICKUPS):
                ((_, data),) = subscription.receive(LONG_WAIT_S * scale())
                wakeups.put((data, time.monotonic()))

        threading.Thread(target=listen, daemon=True).start()
        wakes: list[tuple[float, float, float]] = []
        for number in range(PICKUPS):
            pause_before_wakeup(number)
            data = str(number).encode()
            began = time.monotonic()
            if client is not None:
                began, ended = client.call("timed_publish_topic", "t", data)
            else:
                self.bus.publish_topic("t", data)
                ended = time.monotonic()
            received, woken = wakeups.get(timeout=LONG_WAIT_S * scale())
            assert received == data
            wakes.append((began, ended, woken))
        summarize_wakeups(wakes, client, ping_s).check(self.receive_polls_each_s)
