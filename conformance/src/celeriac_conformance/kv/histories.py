"""The model-based test of the key-value suite."""

from __future__ import annotations

from celeriac_conformance.histories import run_histories
from celeriac_conformance.kv.base import KvTestBase

_OPERATIONS = 25


class KvModelTests(KvTestBase):
    """Level 2 of the key-value suite: random operation sequences checked against a model."""

    def test_random_histories_agree_with_the_reference(self) -> None:
        """See `celeriac_conformance.kv.machine`."""
        run_histories("celeriac_conformance.kv.machine:KvMachine", self, _OPERATIONS, same=self.same_histories)
