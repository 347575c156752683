"""Classic queues on RabbitMQ; `test_amqp_kinds` has the others."""

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac_conformance.broker.backlog import BrokerBacklogTests
from celeriac_conformance.broker.failures import BrokerFailureTests
from celeriac_conformance.broker.lanes import BrokerLaneTests
from celeriac_conformance.broker.shares import BrokerShareTests
from celeriac_conformance.broker_suite import BrokerSuite
from conformance.probes import AmqpBrokerProbe
from conformance.rabbit import OnRabbit

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:queue .* has no priorities")]


@pytest.mark.proof_methods("random_histories")
class TestClassicQueues(OnRabbit, BrokerSuite):
    adapter = AmqpBroker
    marks_unseen_redelivered = True
    prefers_crashed = True
    histories = 12  # Tools look at all queues of the server after each step, which is 30 ms of it.
    options = {"amqp_hold_ttl_s": 1.0}  # noqa: RUF012 - read alone

    def setup_method(self, method):
        """Skip the tests of the parts that this broker lacks, before a virtual host is set up for each of them."""
        unopened = AmqpBroker(self.server.url(), self.options)
        parts = {
            BrokerBacklogTests: unopened.backlog,
            BrokerFailureTests: unopened.failures,
            BrokerLaneTests: unopened.lanes,
            BrokerShareTests: unopened.lanes,
        }
        for suite, part in parts.items():
            if method.__name__ in vars(suite):
                self.needs(part is not None, f"it lacks the part of {suite.__name__}")

        super().setup_method()

    def restricted_broker(self):
        server = self.server
        vhost = self.broker.address.vhost
        rights = r"^(q|amq\.default)$"
        server.make_user(vhost)
        self.lent.callback(server.drop_user, vhost)
        server.allow(vhost, vhost, rights, rights, rights)
        return self.open_broker(url=server.url(vhost, user=vhost))

    def cost_probe(self, adapter):
        return AmqpBrokerProbe(adapter)
