"""Broker concurrency tests: many threads and processes on one store.

No message may be lost or claimed twice, and every call must return.
"""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence
from functools import partial

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.message import Ack, ClaimRequest, Delivery, Requeue, Settlement
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import LONG_WAIT_S, BrokerTestBase, ids_of
from celeriac_conformance.broker.taking import take_as_worker
from celeriac_conformance.clients import BackgroundCall, scale, wait_until

_PUBLISHERS = 3
_CONSUMERS = 3
_EACH = 120
_BOUND_S = 20.0
"""Time limit for a whole test. A loaded machine needs about a tenth of it."""


class _DeliveryLog:
    """Tracks which messages the threads of a test have claimed and acknowledged."""

    def __init__(self, total: int) -> None:
        self._lock = threading.Lock()
        self._total = total
        self._held: set[str] = set()
        self._done: Counter[str] = Counter()
        self.violations: list[str] = []
        self.complete = threading.Event()

    def taken(self, deliveries: Sequence[Delivery]) -> None:
        """Record deliveries to the calling thread."""
        with self._lock:
            for name in ids_of(deliveries):
                if name in self._held:
                    self.violations.append(f"{name} is held twice")
                if self._done[name]:
                    self.violations.append(f"{name} was delivered after it was acknowledged")
                self._held.add(name)

    def settling(self, deliveries: Sequence[Delivery]) -> list[Settlement]:
        """Record and return settlements for the deliveries. Most are acknowledged; some are requeued once."""
        settlements: list[Settlement] = []
        with self._lock:
            for delivery in deliveries:
                name = delivery.message.id
                self._held.discard(name)
                back = not delivery.redelivered and hash(name) % 5 == 0
                if not back:
                    self._done[name] += 1
                settlements.append(Settlement(delivery.receipt, Requeue() if back else Ack()))
            if len(self._done) >= self._total:
                self.complete.set()
        return settlements

    def check(self) -> None:
        """Assert that every message was acknowledged exactly once."""
        assert not self.violations, self.violations[:5]
        assert len(self._done) == self._total, f"{self._total - len(self._done)} of {self._total} were lost"
        assert set(self._done.values()) == {1}, "some were acknowledged twice"


class BrokerConcurrencyTests(BrokerTestBase):
    """Level 3 of the broker suite: concurrency."""

    @property
    def _each(self) -> int:
        """The number of messages per publisher, which sends them in batches of four."""
        return 4 * self.sized(_EACH // 4, least=3)

    def test_many_threads_lose_nothing_and_hold_nothing_twice(self) -> None:
        delivery_log = _DeliveryLog(_PUBLISHERS * self._each)
        consumers = [BackgroundCall(lambda: self._consume(delivery_log)) for _ in range(_CONSUMERS)]
        publishers = [BackgroundCall(partial(self._produce, number)) for number in range(_PUBLISHERS)]
        for call in publishers:
            call.result(_BOUND_S * scale())
        delivery_log.complete.wait(_BOUND_S * scale())
        delivery_log.complete.set()
        for consumer in consumers:
            consumer.result(prompt_s())
        delivery_log.check()
        self.assert_none(because="everything was acknowledged")

    def _produce(self, prefix: int) -> None:
        for number in range(0, self._each, 4):
            self.publish(*(f"{prefix}-{number + index}" for index in range(4)))

    def _consume(self, delivery_log: _DeliveryLog) -> None:
        """Wait in the blocking `take`, which unlike the wakeups may be shared by threads."""
        claim = ClaimRequest(("q",), 8)
        deliveries: Sequence[Delivery] = ()
        rounds = 0
        while not delivery_log.complete.is_set():
            if not deliveries:
                deliveries = self.broker.take(claim.queues, claim.limit, 0.1)
            delivery_log.taken(deliveries)
            rounds += 1
            settled = self.broker.settle(delivery_log.settling(deliveries), claim if rounds % 2 else None)
            if settled.stale:
                delivery_log.violations.append(f"lost while held: {settled.stale}")
            deliveries = settled.deliveries

    def test_many_processes_lose_nothing_and_hold_nothing_twice(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        clients = [self.client() for _ in range(3)]
        for client in clients:
            client.ready()
        for client in clients:
            client.ask("churn", ["q"], 1.0 * scale())
        ids = {f"m{number}" for number in range(_PUBLISHERS * self._each)}
        for name in sorted(ids):
            self.publish(name)
        done: Counter[str] = Counter()
        for client in clients:
            done.update(name for name, _ in client.answer(_BOUND_S))
        # If this process stalled while publishing, the clients saw an idle queue and stopped early.
        while left := self.take(wait_s=_BOUND_S if ids - set(done) else 0.05):
            done.update(ids_of(left))
            self.broker.settle([Settlement(each.receipt, Ack()) for each in left])
        assert set(done) == ids, f"{len(ids - set(done))} of {len(ids)} were lost"
        assert set(done.values()) == {1}, "some were acknowledged twice"
        self.assert_none(because="everything was acknowledged")

    def test_many_publishers_in_threads_and_processes_lose_nothing(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        client = self.client().ready()
        client.ask("publish_on", "q", "theirs", 3)
        calls = [BackgroundCall(partial(self._produce, number)) for number in range(_PUBLISHERS)]
        confirmed = [name for _ in range(self.sized(20)) for name in client.confirmed()]
        client.kill()
        for call in calls:
            call.result(_BOUND_S * scale())
        confirmed += [f"{prefix}-{number}" for prefix in range(_PUBLISHERS) for number in range(self._each)]
        seen: list[str] = []

        def all_there() -> bool:
            got = self.take(limit=500)
            seen.extend(ids_of(got))
            return set(confirmed) <= set(seen)

        wait_until(all_there, _BOUND_S * scale(), "all confirmed messages are delivered")
        assert len(seen) == len(set(seen)), "something was delivered twice"

    def test_closing_under_load_ends_every_call_in_time_with_our_own_errors_only(self) -> None:
        stop = threading.Event()
        confirmed: list[str] = []
        calls = [BackgroundCall(partial(self._publish_until, stop, number, confirmed)) for number in range(2)]
        calls += [BackgroundCall(lambda: self._take_until(stop)) for _ in range(2)]
        wait_until(lambda: len(confirmed) > 20, _BOUND_S * scale(), "the publishers are running")
        self.broker.close()
        stop.set()
        for call in calls:
            call.result(prompt_s())
        self.broker.close()
        if self.facts.durability == "none":
            return
        self.broker = self.open_broker()
        there: set[str] = set()

        def nothing_lost() -> bool:
            there.update(ids_of(take_as_worker(self.broker, ["kept"], 500, 0.0)))
            return set(confirmed) <= there

        wait_until(nothing_lost, prompt_s(), "all messages confirmed before the close are delivered")

    def _publish_until(self, stop: threading.Event, prefix: int, confirmed: list[str]) -> None:
        number = 0
        is_last = False
        while not is_last:
            is_last = stop.is_set()  # so that one call always follows the close
            name = f"{prefix}-{number}"
            try:
                self.publish(name, queue="kept")
                confirmed.append(name)
                self.publish(name, queue="q")
            except OperationalError:
                return
            number += 1

    def _take_until(self, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                deliveries = self.broker.take(["q"], 4, LONG_WAIT_S)
                self.broker.settle([Settlement(each.receipt, Ack()) for each in deliveries])
            except OperationalError:
                return
