"""Broker cost tests: round trips per operation and pickup latency."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import ClassVar

from celeriac._core.model.message import Ack, Bury, ClaimRequest, Delivery, Requeue, Settlement, Verdict
from celeriac_conformance.base import depends_on_timing
from celeriac_conformance.broker.base import LONG_WAIT_S, NEVER_S, BrokerTestBase, ids_of, record
from celeriac_conformance.broker.taking import is_pushed, ways_to_wait
from celeriac_conformance.clients import BackgroundCall, ClientProcess, scale
from celeriac_conformance.costs import (
    PICKUPS,
    CostProbe,
    CostTestBase,
    measure_ping_s,
    pause_before_wakeup,
    summarize_wakeups,
)

_MANY = 100
_POLL_AND_CLAIM = 2
"""A take may poll once before it claims."""
_WAKE_TRIPS = 5
"""One publish, plus the consumer's poll and claim, plus one extra poll on each side."""
_POLLS = 9


class BrokerCostTests(BrokerTestBase, CostTestBase):
    """Level 5 of the broker suite: costs."""

    pickup_polls_each_s: ClassVar[float] = 0.05
    """Interval at which consumers poll when not notified. The median pickup must be well below it."""

    def probe(self, *queues: str) -> CostProbe:
        """Declare the queues, warm up the broker's connections and return its cost probe."""
        for name in queues or ("q",):
            self.publish("warm", queue=name)
            self.broker.settle([Settlement(self.take_one(name).receipt, Ack())])
        self.broker.extend([], 30.0)
        return self.counted(self.broker)

    def test_publishing_a_batch_is_one_round_trip_however_many_messages_and_queues(self) -> None:
        probe = self.probe("a", "b", "c")
        for count in (1, 3, _MANY):
            batch = [self.message(f"m{number}", "abc"[number % 3]) for number in range(count)]
            assert self.trips(probe, self.broker.publish, batch) == 1, f"for {count} messages"

    def test_delayed_messages_and_priorities_cost_no_round_trip_more(self) -> None:
        if self.facts.delays:
            self.publish("warm", eta_at=time.time() + NEVER_S)
        self.publish("warm-high", priority="high")
        probe = self.probe()
        batch = [self.message(f"m{number}", priority="high" if number % 2 else None) for number in range(_MANY)]
        if self.facts.delays:
            batch += [self.message(f"d{number}", eta_at=time.time() + NEVER_S) for number in range(_MANY)]
        assert self.trips(probe, self.broker.publish, batch) == 1

    def test_a_take_costs_one_poll_and_one_claim_for_any_number_of_messages(self) -> None:
        probe = self.probe("q", "empty")
        for count in (1, _MANY):
            self.publish(*(f"m{number}" for number in range(count)))
            before = probe.count()
            # The claim alone, without the calls around it. What a server pushes may arrive in several parts.
            got = self.take_all(count) if is_pushed(self.broker) else self.broker.take(["q", "empty"], _MANY, 0.0)
            cost = probe.count() - before
            assert len(got) == count, "one take should return all messages"
            assert cost <= _POLL_AND_CLAIM, f"a take of {count} cost {cost} round trips"

    def test_looking_at_empty_queues_is_one_round_trip_however_many_queues(self) -> None:
        queues = [f"q{number}" for number in range(8)]
        probe = self.probe(*queues)
        costs = [self.trips(probe, self.broker.take, queues, 1, 0.0) for _ in range(_POLLS)]
        # Use the median, because a take occasionally also sweeps for dead lease owners.
        assert sorted(costs)[_POLLS // 2] <= 1, f"polls cost {costs} round trips"

    def test_settling_a_batch_is_one_round_trip_whatever_the_verdicts(self) -> None:
        probe = self.probe()
        mixed: tuple[Verdict, ...] = (Ack(), Requeue(), Requeue(after_s=NEVER_S), Requeue(crashed=True), Bury("why"))
        for verdicts in ((Ack(),), mixed):
            self._use(verdicts)
            held = self._held(_MANY)
            batch = [Settlement(each.receipt, verdicts[at % len(verdicts)]) for at, each in enumerate(held)]
            assert self.trips(probe, self.broker.settle, batch) <= 1, f"of {len(verdicts)} kinds"

    def _use(self, verdicts: Sequence[Verdict]) -> None:
        """Use each verdict once, so that its one-time setup is not counted."""
        for verdict in verdicts:
            self.settle(self._held(1)[0].receipt, verdict)
            if isinstance(verdict, Requeue) and not verdict.after_s:
                self.settle(self.take_one().receipt)

    def test_records_and_follow_ups_are_in_the_round_trip_of_their_verdicts(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit records or follow-ups with a settlement")
        self.open_backend()
        probe = self.probe("q", "next")
        batch = [
            Settlement(
                each.receipt, Ack(), (record(each.message.id),), (self.message(f"{each.message.id}-next", "next"),)
            )
            for each in self._held(_MANY)
        ]
        assert self.trips(probe, self.broker.settle, batch) == 1

    def test_settling_and_claiming_what_comes_next_is_one_round_trip(self) -> None:
        self.needs(self.facts.claims_in_settle, "does not claim in settle")
        probe = self.probe()
        batch = [Settlement(each.receipt, Ack()) for each in self._held(_MANY)]
        self.publish(*(f"next{number}" for number in range(_MANY)))
        before = probe.count()
        settled = self.broker.settle(batch, ClaimRequest(("q",), _MANY))
        assert probe.count() - before == 1
        assert len(settled.deliveries) == _MANY

    def test_renewing_leases_is_one_round_trip_whatever_is_held(self) -> None:
        probe = self.probe()
        held: list[Delivery] = []
        for count in (0, 1, 2 * _MANY):
            held += self._held(count - len(held))
            receipts = [each.receipt for each in held]
            cost = self.trips(probe, self.broker.extend, receipts, 30.0)
            # Renewal may be free if nothing is claimed, or if leases are tied to the connection.
            is_free = not count or self.facts.lease == "connection"
            assert cost == 1 or (cost == 0 and is_free), f"for {count} messages held"

    def test_an_idle_consumer_polls_rarely(self) -> None:
        probe = self.probe("q", "other")
        if self.facts.delays:
            self.publish("far", eta_at=time.time() + NEVER_S)
        for take in ways_to_wait(self.broker).values():
            call = BackgroundCall(partial(take, ["q", "other"], 1, LONG_WAIT_S * scale()))
            self.assert_idle(probe, call)
            self.publish("end")
            self.assert_woken(call, "end")

    @depends_on_timing  # it also counts the consumer's first claim, if its thread is slow to start
    def test_a_consumer_is_woken_with_few_round_trips(self) -> None:
        probe = self.probe()
        for take in ways_to_wait(self.broker).values():
            call = BackgroundCall(partial(take, ["q"], 1, LONG_WAIT_S * scale()))
            call.allow_to_block()
            self.assert_woken_cheaply(probe, call, lambda: self.publish("a"), _WAKE_TRIPS)

    @depends_on_timing
    def test_the_median_pickup_is_as_fast_as_a_push_and_needs_no_poll(self) -> None:
        client = self.client().ready() if self.facts.shared else None
        for way in ways_to_wait(self.broker):
            self._check_pickups(client, way)

    def _check_pickups(self, client: ClientProcess | None, way: str) -> None:
        ping_s = measure_ping_s(client)
        picked = _pickups(client, way) if client is not None else self._pickups_of_a_thread(way)
        wakes: list[tuple[float, float, float]] = []
        for number in range(PICKUPS):
            pause_before_wakeup(number)
            began = time.monotonic()
            self.publish(f"m{number}")
            ended = time.monotonic()
            name, woken = picked()
            assert name == f"m{number}"
            wakes.append((began, ended, woken))
        if client is not None:
            client.answer()  # wait for the command to end, so that the client answers pings again
        summarize_wakeups(wakes, client, ping_s).check(self.pickup_polls_each_s)

    def _pickups_of_a_thread(self, way: str) -> Callable[[], tuple[str, float]]:
        """Start a consumer thread and return a function that waits for its next pickup."""
        wakeups: queue.SimpleQueue[tuple[str, float]] = queue.SimpleQueue()
        take = ways_to_wait(self.broker)[way]

        def pick_up() -> None:
            for _ in range(PICKUPS):
                (got,) = take(["q"], 1, LONG_WAIT_S * scale())
                wakeups.put((got.message.id, time.monotonic()))
                self.broker.settle([Settlement(got.receipt, Ack())])

        threading.Thread(target=pick_up, daemon=True).start()
        return lambda: wakeups.get(timeout=LONG_WAIT_S * scale())

    def _held(self, count: int) -> list[Delivery]:
        """Publish and claim `count` messages."""
        if count <= 0:
            return []
        names = [f"h{number}" for number in range(count)]
        self.publish(*names)
        got: list[Delivery] = []
        while len(got) < count:
            got += [each for each in self.take_all(count - len(got)) if each.message.id in names]
        assert len(set(ids_of(got))) == count
        return got


def _pickups(client: ClientProcess, way: str) -> Callable[[], tuple[str, float]]:
    """Start consuming in the client process and return a function that waits for its next pickup.

    The times are comparable because all processes share the monotonic clock.
    """
    client.ask("pick_on", "q", PICKUPS, LONG_WAIT_S, way)

    def picked() -> tuple[str, float]:
        name, woken = client.next_reply("pick_on")
        return name, woken

    return picked
