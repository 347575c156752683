"""Chord store cost tests: each operation is one round trip, regardless of the chord's size."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

from celeriac.model.chords import ChordHeader
from celeriac.testing.conformance.costs import CostTestBase
from celeriac.testing.conformance.joins.base import HOUR_S, JoinsTestBase, entries_of
from celeriac.testing.conformance.joins.loops import part

_MANY = 300


class JoinsCostTests(JoinsTestBase, CostTestBase):
    """Level 5 of the chord store suite: costs."""

    def test_noting_many_chords_is_one_round_trip(self) -> None:
        self.register_chords("warm", 1)
        probe = self.counted(self.joins)
        for count in (1, 2, _MANY):
            headers = [ChordHeader(f"{count}-{number}", 2, b"saved", HOUR_S) for number in range(count)]
            assert self.trips(probe, self.joins.register_chords, headers) == 1, f"for {count}"

    def test_each_result_is_one_round_trip_however_many_there_are_and_reading_all_one_more_at_most(self) -> None:
        self.add_part("warm", "a", 0)
        probe = self.counted(self.joins)
        self.register_chords("g", _MANY)
        for index in range(_MANY - 1):
            assert self.trips(probe, self.joins.add_result, part("g", f"t{index:03}", index)) == 1
        assert self.trips(probe, self.joins.add_result, part("g", f"t{_MANY - 1}", _MANY - 1)) <= 2
        whole = self.add_part("g", f"t{_MANY - 1}", _MANY - 1)
        assert whole is not None
        assert whole.entries == entries_of([f"t{index:03}" for index in range(_MANY)])
