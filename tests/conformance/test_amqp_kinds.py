"""Quorum queues and those with priorities on RabbitMQ, where they may differ from classic ones."""

import pytest

from celeriac.brokers.amqp import AmqpBroker
from celeriac.testing.broker_claims import Claims
from celeriac.testing.broker_deaths import Deaths
from celeriac.testing.broker_delivering import Delivering
from celeriac.testing.broker_settling import Settling
from celeriac.testing.broker_tools import Tools
from conformance.rabbit import OnRabbit

pytestmark = pytest.mark.filterwarnings("ignore:queue .* has no priorities")


class TestQuorumQueues(OnRabbit, Delivering, Settling, Tools, Deaths):
    adapter = AmqpBroker
    options = {"amqp_relay_running_s": 0.0, "amqp_hold_ttl_s": 1.0, "queue_type": "quorum"}  # noqa: RUF012 - read alone


class TestPriorityQueues(OnRabbit, Delivering, Claims):
    adapter = AmqpBroker
    options = {"queue_max_priority": 9}  # noqa: RUF012 - read alone
    unset_stands = "last"
