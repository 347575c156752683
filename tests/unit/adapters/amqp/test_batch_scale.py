"""How much a worker reserves on RabbitMQ."""

import pytest

from celeriac._core.model.calls.policy import EnginePolicy
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.worker.node.build import policy_for_broker


@pytest.mark.parametrize(("multiplier", "depth_max", "batch_max"), [(None, 2048, 1024), (0, 512, 256)])
def test_only_adaptive_prefetch_has_higher_limits(multiplier, depth_max, batch_max):
    policy = policy_for_broker(EnginePolicy(prefetch_multiplier=multiplier), AmqpBroker("amqp://", {}).facts)
    assert (policy.depth_max, policy.batch_max) == (depth_max, batch_max)
