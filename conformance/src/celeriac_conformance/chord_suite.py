"""The conformance suite for chord stores: backends that implement `ChordStore`.

::

    class TestMyChords(ChordSuite):
        adapter = MyBackend  # constructed as MyBackend(url, options); also a Backend

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `broker_suite` on facts, time scaling, assertions and levels also apply here.
"""

from __future__ import annotations

from celeriac_conformance.chords.concurrency import ChordConcurrencyTests
from celeriac_conformance.chords.costs import ChordCostTests
from celeriac_conformance.chords.counting import ChordCountingTests
from celeriac_conformance.chords.histories import ChordModelTests
from celeriac_conformance.chords.resuming import ChordResumingTests


class ChordSuite(ChordCountingTests, ChordResumingTests, ChordConcurrencyTests, ChordModelTests, ChordCostTests):
    """All chord store tests: contract, model, concurrency, crashes and costs."""
