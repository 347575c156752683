"""The conformance suite for chord stores: backends that implement `Joins`.

::

    class TestMyJoins(JoinsSuite):
        adapter = MyBackend  # constructed as MyBackend(url, options); also a Backend

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `celeriac.testing.broker_suite` on facts, time scaling, assertions and levels also apply here.
"""

from __future__ import annotations

from celeriac.testing import requirements as _needed  # first, for it says what to install
from celeriac.testing.joins.counting import JoinsCountingTests


class JoinsSuite(JoinsCountingTests):
    """The chord store contract tests."""

    pytest_version = _needed.PYTEST
    """The version of pytest that runs the suite."""
