"""The conformance suite for result backends. An adapter must pass it to be supported.

Subclass the suite in a test file and run it with pytest::

    class TestMyBackend(BackendSuite):
        adapter = MyBackend  # constructed as MyBackend(url, options)

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `broker_suite` on facts, time scaling, assertions and levels also apply here.
"""

from __future__ import annotations

from celeriac_conformance.backend.costs import BackendCostTests
from celeriac_conformance.backend.histories import BackendModelTests
from celeriac_conformance.backend.storage import BackendStorageTests
from celeriac_conformance.backend.transfer import BackendTransferTests
from celeriac_conformance.backend.waiting import BackendConcurrencyTests, BackendWaitTests
from celeriac_conformance.backend.watch import BackendWatchTests


class BackendSuite(
    BackendStorageTests,
    BackendTransferTests,
    BackendWaitTests,
    BackendWatchTests,
    BackendConcurrencyTests,
    BackendModelTests,
    BackendCostTests,
):
    """All backend tests: contract, facts, model, concurrency, crashes and costs."""
