"""Backend cost tests: round trips per operation and wakeup latency."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Sequence
from typing import ClassVar

from celeriac._core.model.message import Record
from celeriac_conformance.backend.base import BackendTestBase
from celeriac_conformance.base import LONG_WAIT_S, depends_on_timing
from celeriac_conformance.clients import BackgroundCall, scale
from celeriac_conformance.costs import (
    PICKUPS,
    CostProbe,
    CostTestBase,
    measure_ping_s,
    pause_before_wakeup,
    summarize_wakeups,
)

_MANY = 200
_WAKE_TRIPS = 4
"""One write, plus one read by the waiter before the notification and one after it."""
_FIND_TRIPS = 1


class BackendCostTests(BackendTestBase, CostTestBase):
    """Level 5 of the backend suite: costs."""

    wait_polls_each_s: ClassVar[float] = 0.05
    """Interval at which waiters poll when not notified. The median wakeup must be well below it."""

    @property
    def lookup_trips(self) -> Sequence[int]:
        """Allowed round trips for a lookup: one, or none if records are pushed and may have arrived already."""
        return (0, 1) if self.facts.addressed else (1,)

    def probe(self) -> CostProbe:
        """Warm up the backend's connections and return its cost probe."""
        self.write("warm")
        self.backend.read(["warm"])
        return self.counted(self.backend)

    def test_writing_a_batch_is_one_round_trip_however_many_records(self) -> None:
        probe = self.probe()
        for count in (1, _MANY):
            batch = [Record(f"w{count}-{number}", "SUCCESS", b"1", 3600.0, self.reply_to) for number in range(count)]
            assert self.trips(probe, self.backend.write, batch) == 1, f"for {count} records"

    def test_reading_many_ids_is_one_round_trip_whether_they_are_there_or_not(self) -> None:
        probe = self.probe()
        self.write_all([Record(f"r{number}", "SUCCESS", b"1") for number in range(_MANY)])
        for count in (1, 2, _MANY, 2 * _MANY):
            names = [f"r{number}" for number in range(count)]
            assert self.trips(probe, self.backend.read, names) in self.lookup_trips, f"for {count} ids"

    def test_forgetting_many_ids_is_one_round_trip(self) -> None:
        probe = self.probe()
        names = [f"f{number}" for number in range(_MANY)]
        self.write_all([Record(name, "SUCCESS", b"1") for name in names[::2]])
        assert self.trips(probe, self.backend.forget, names) in self.lookup_trips
        assert not any(self.backend.read(names))

    def test_a_wait_for_stored_records_costs_few_round_trips(self) -> None:
        waiter = self.waiter
        waiter.wait(["never"], 0.0)  # the first wait does one-time setup
        probe = self.probe()
        names = [f"t{number}" for number in range(_MANY)]
        self.write_all([Record(name, "SUCCESS", b"1") for name in names])
        cost = self.trips(probe, waiter.wait, names, LONG_WAIT_S)
        assert cost <= _FIND_TRIPS, f"{cost} round trips"

    def test_an_idle_waiter_polls_rarely_for_any_number_of_ids(self) -> None:
        waiter = self.waiter
        probe = self.probe()
        names = [f"i{number}" for number in range(_MANY)]
        call = BackgroundCall(lambda: waiter.wait(names, LONG_WAIT_S * scale()))
        self.assert_idle(probe, call)
        self.write("i5")
        self.assert_woken(call, "i5")

    def test_a_waiter_is_woken_with_few_round_trips(self) -> None:
        waiter = self.waiter
        probe = self.probe()
        self.assert_woken_cheaply(
            probe, self.blocked_wait("a"), lambda: self.write("a", reply_to=waiter.address), _WAKE_TRIPS
        )

    @depends_on_timing
    def test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll(self) -> None:
        self.needs(self.facts.pushes, "does not push")
        waiter = self.waiter
        client = self.client().ready() if self.facts.shared else None
        ping_s = measure_ping_s(client)
        wakeups: queue.SimpleQueue[tuple[str, float]] = queue.SimpleQueue()

        def wait() -> None:
            for number in range(PICKUPS):
                (found,) = waiter.wait([f"m{number}"], LONG_WAIT_S * scale())
                wakeups.put((found.id, time.monotonic()))

        threading.Thread(target=wait, daemon=True).start()
        wakes: list[tuple[float, float, float]] = []
        for number in range(PICKUPS):
            pause_before_wakeup(number)
            record = Record(f"m{number}", "SUCCESS", b"1", reply_to=waiter.address)
            began = time.monotonic()
            if client is not None:
                began, ended = client.call("timed_write", [record])
            else:
                self.backend.write([record])
                ended = time.monotonic()
            name, woken = wakeups.get(timeout=LONG_WAIT_S * scale())
            assert name == record.id
            wakes.append((began, ended, woken))
        summarize_wakeups(wakes, client, ping_s).check(self.wait_polls_each_s)
