"""The conformance suite for key-value stores: backends that implement `KvStore` and, optionally, `AtomicKvStore`.

::

    class TestMyKv(KvSuite):
        adapter = MyBackend  # constructed as MyBackend(url, options); also a Backend

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `broker_suite` on facts, time scaling, assertions and levels also apply here. Tests of
atomic operations are skipped for a backend that implements only `KvStore`.
"""

from __future__ import annotations

from celeriac_conformance.kv.atomic import KvAtomicTests, KvConcurrencyTests
from celeriac_conformance.kv.costs import KvCostTests
from celeriac_conformance.kv.histories import KvModelTests
from celeriac_conformance.kv.storage import KvStorageTests


class KvSuite(KvStorageTests, KvAtomicTests, KvConcurrencyTests, KvModelTests, KvCostTests):
    """All key-value tests: contract, model, concurrency, crashes and costs."""
