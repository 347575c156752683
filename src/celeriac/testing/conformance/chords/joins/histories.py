"""The model-based test of the chord store suite."""

from __future__ import annotations

from celeriac.testing.conformance.histories import run_histories
from celeriac.testing.conformance.joins.base import JoinsTestBase

_STEPS = 25


class JoinsModelTests(JoinsTestBase):
    """Level 2 of the chord store suite: random operation sequences checked against a model."""

    def test_random_histories_agree_with_the_reference(self) -> None:
        """See `celeriac.testing.conformance.joins.machine`."""
        run_histories("celeriac.testing.conformance.joins.machine:JoinsMachine", self, _STEPS, same=self.same_histories)
