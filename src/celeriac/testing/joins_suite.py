"""The conformance suite for chord stores: backends that implement `Joins`.

::

    class TestMyJoins(JoinsSuite):
        adapter = MyBackend  # constructed as MyBackend(url, options); also a Backend

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `celeriac.testing.broker_suite` on facts, time scaling, assertions and levels also apply here.
"""

from __future__ import annotations

from celeriac.testing import requirements as _needed  # first: its error names what to install
from celeriac.testing.joins.concurrency import JoinsConcurrencyTests
from celeriac.testing.joins.costs import JoinsCostTests
from celeriac.testing.joins.counting import JoinsCountingTests
from celeriac.testing.joins.histories import JoinsModelTests


class JoinsSuite(JoinsCountingTests, JoinsConcurrencyTests, JoinsModelTests, JoinsCostTests):
    """All chord store tests: contract, model, concurrency, crashes and costs."""

    pytest_version = _needed.PYTEST
    """The version of pytest that runs the suite."""
