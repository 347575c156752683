"""The conformance suite for brokers. An adapter must pass it to be supported.

Subclass the suite in a test file and run it with pytest::

    class TestMyBroker(BrokerSuite):
        adapter = MyBroker  # constructed as MyBroker(url, options)
        backend_adapter = MyBackend  # if it shares the store

        def new_url(self, folder: Path) -> str:
            return f"mine://localhost/{folder.name}"

The suite checks the adapter's declared facts, in both directions where possible: a declared feature must work, and a
denied feature must be absent. For readable failures, add ``pytest.register_assert_rewrite("celeriac_conformance")`` to
your ``conftest.py``. On slow machines, set ``CELERIAC_TEST_SCALE`` above 1; every time limit is multiplied by it.
For a slow emulator, set the class attribute ``size_percent`` below 100; every test still runs, with fewer messages.

The suite has five levels, each a base class of `BrokerSuite`. To run only some levels, inherit from those classes. An
adapter is *supported* if it passes the first four and *first-class* if it also passes the fifth. The fifth needs a
probe that counts round trips (`celeriac_conformance.costs.CostProbe`)::

    def cost_probe(self, adapter):
        return MyProbe(adapter)  # count() returns the adapter's round trips so far
"""

from __future__ import annotations

from celeriac_conformance.broker.admin import BrokerAdminTests
from celeriac_conformance.broker.backlog import BrokerBacklogTests
from celeriac_conformance.broker.concurrency import BrokerConcurrencyTests
from celeriac_conformance.broker.costs import BrokerCostTests
from celeriac_conformance.broker.crashes import BrokerCrashTests
from celeriac_conformance.broker.delivery import BrokerDeliveryTests
from celeriac_conformance.broker.denials import BrokerDenialTests
from celeriac_conformance.broker.facts import BrokerFactTests
from celeriac_conformance.broker.failures import BrokerFailureTests
from celeriac_conformance.broker.histories import BrokerModelTests
from celeriac_conformance.broker.lanes import BrokerLaneTests
from celeriac_conformance.broker.settlement import BrokerSettlementTests
from celeriac_conformance.broker.shares import BrokerShareTests
from celeriac_conformance.broker.transfer import BrokerTransferTests
from celeriac_conformance.broker.waiting import BrokerWaitTests


class BrokerContractTests(
    BrokerDeliveryTests,
    BrokerSettlementTests,
    BrokerDenialTests,
    BrokerWaitTests,
    BrokerAdminTests,
    BrokerBacklogTests,
    BrokerFailureTests,
    BrokerLaneTests,
    BrokerShareTests,
    BrokerTransferTests,
    BrokerFactTests,
):
    """Level 1 of the broker suite: every rule of the contract and every declared fact."""


class BrokerSuite(BrokerContractTests, BrokerModelTests, BrokerConcurrencyTests, BrokerCrashTests, BrokerCostTests):
    """All broker tests: contract and facts (1), model (2), concurrency (3), crashes (4) and costs (5)."""
