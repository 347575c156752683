"""Chord store cost tests: each operation is one round trip, regardless of the chord's size."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

from celeriac._core.model.workflows.chords import ChordHeader
from celeriac_conformance.chords.base import HOUR_S, ChordTestBase, entries_of
from celeriac_conformance.chords.loops import header_result
from celeriac_conformance.costs import CostTestBase

_MANY = 300


class ChordCostTests(ChordTestBase, CostTestBase):
    """Level 5 of the chord store suite: costs."""

    def test_noting_many_chords_is_one_round_trip(self) -> None:
        self.register_chords("warm", 1)
        probe = self.counted(self.backend)
        for count in (1, 2, _MANY):
            headers = [ChordHeader(f"{count}-{number}", 2, b"saved", HOUR_S) for number in range(count)]
            assert self.trips(probe, self.store.register_chords, headers) == 1, f"for {count}"

    def test_adding_a_result_costs_one_round_trip_and_completing_at_most_two(self) -> None:
        self.add_result("warm", "a", 0)
        probe = self.counted(self.backend)
        self.register_chords("g", _MANY)
        for index in range(_MANY - 1):
            assert self.trips(probe, self.store.add_result, header_result("g", f"t{index:03}", index)) == 1
        assert self.trips(probe, self.store.add_result, header_result("g", f"t{_MANY - 1}", _MANY - 1)) <= 2
        completed = self.add_result("g", f"t{_MANY - 1}", _MANY - 1)
        assert completed is not None
        assert completed.entries == entries_of([f"t{index:03}" for index in range(_MANY)])
