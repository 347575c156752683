"""The model-based test of the broker suite."""

from __future__ import annotations

from celeriac_conformance.broker.base import BrokerTestBase
from celeriac_conformance.histories import run_histories

_OPERATIONS = 40


class BrokerModelTests(BrokerTestBase):
    """Level 2 of the broker suite: random operation sequences checked against a model."""

    def test_random_histories_agree_with_the_reference(self) -> None:
        """See `celeriac_conformance.broker.machine`."""
        run_histories("celeriac_conformance.broker.machine:BrokerMachine", self, _OPERATIONS, same=self.same_histories)
