"""The model-based test of the chord store suite."""

from __future__ import annotations

from celeriac_conformance.chords.base import ChordTestBase
from celeriac_conformance.histories import run_histories

_OPERATIONS = 25


class ChordModelTests(ChordTestBase):
    """Level 2 of the chord store suite: random operation sequences checked against a model."""

    def test_random_histories_agree_with_the_reference(self) -> None:
        """See `celeriac_conformance.chords.machine`."""
        run_histories("celeriac_conformance.chords.machine:ChordMachine", self, _OPERATIONS, same=self.same_histories)
