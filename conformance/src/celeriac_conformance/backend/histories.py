"""The model-based test of the backend suite."""

from __future__ import annotations

from celeriac_conformance.backend.base import BackendTestBase
from celeriac_conformance.histories import run_histories

_OPERATIONS = 20


class BackendModelTests(BackendTestBase):
    """Level 2 of the backend suite: random operation sequences checked against a model."""

    def test_random_histories_agree_with_the_reference(self) -> None:
        """See `celeriac_conformance.backend.machine`."""
        run_histories(
            "celeriac_conformance.backend.machine:BackendMachine", self, _OPERATIONS, same=self.same_histories
        )
