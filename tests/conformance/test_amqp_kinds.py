"""Quorum queues and those with priorities on RabbitMQ, where they may differ from classic ones."""

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac_conformance.broker.admin import BrokerAdminTests
from celeriac_conformance.broker.crashes import BrokerCrashTests
from celeriac_conformance.broker.delivery import BrokerDeliveryTests
from celeriac_conformance.broker.facts import BrokerFactTests
from celeriac_conformance.broker.settlement import BrokerSettlementTests
from conformance.rabbit import OnRabbit

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:queue .* has no priorities")]


# They share their code with classic queues, and each test declares a queue, which takes long. So CI runs a sample.
@pytest.mark.proof_methods("^(?!.*(kill|crash|dead|delay|due|purge|release))")
class TestQuorumQueues(OnRabbit, BrokerDeliveryTests, BrokerSettlementTests, BrokerAdminTests, BrokerCrashTests):
    adapter = AmqpBroker
    options = {"amqp_hold_ttl_s": 1.0, "queue_type": "quorum"}  # noqa: RUF012 - read alone


@pytest.mark.proof
class TestPriorityQueues(OnRabbit, BrokerDeliveryTests, BrokerFactTests):
    adapter = AmqpBroker
    options = {"queue_max_priority": 9}  # noqa: RUF012 - read alone
    unset_priority = "last"
