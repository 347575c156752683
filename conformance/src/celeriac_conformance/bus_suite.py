"""The conformance suite for buses.

::

    class TestMyBus(BusSuite):
        adapter = MyBroker  # constructed as MyBroker(url, options), opened and closed as a broker
        shared = True  # other processes reach the same bus

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The notes in `broker_suite` on time scaling, assertions and levels also apply here.
"""

from __future__ import annotations

from celeriac_conformance.bus.costs import BusCostTests
from celeriac_conformance.bus.delivery import BusDeliveryTests


class BusSuite(BusDeliveryTests, BusCostTests):
    """All bus tests: contract, concurrency, crashes and costs."""
