"""The conformance suite for chord stores: backends that implement `ChordStore`.

::

    class TestMyChords(ChordSuite):
        adapter = MyBackend  # constructed as MyBackend(url, options); also a Backend

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `broker_suite` on facts, time scaling, assertions and levels also apply here.
"""

from __future__ import annotations

from celeriac.testing.conformance import requirements as _needed  # first: its error names what to install
from celeriac.testing.conformance.chords.concurrency import ChordConcurrencyTests
from celeriac.testing.conformance.chords.costs import ChordCostTests
from celeriac.testing.conformance.chords.counting import ChordCountingTests
from celeriac.testing.conformance.chords.histories import ChordModelTests
from celeriac.testing.conformance.chords.resuming import ChordResumingTests


class ChordSuite(ChordCountingTests, ChordResumingTests, ChordConcurrencyTests, ChordModelTests, ChordCostTests):
    """All chord store tests: contract, model, concurrency, crashes and costs."""

    pytest_version = _needed.PYTEST
    """The version of pytest that runs the suite."""
