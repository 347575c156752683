"""The turns within a fair key hold under its limits, and each broker's order of priorities is known to limits."""

import pytest

from celeriac import Celeriac, Limit
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.testing import Sandbox

LIMITS = {
    "the tenant's rate": [Limit("each", rate="5/s", by="tenant")],
    "a shared rate and a lock": [Limit("all", rate="5/s"), Limit("lock", max_concurrency=1, by="tenant")],
    "a shared rate": [Limit("all", rate="5/s")],
}


@pytest.mark.parametrize("limits", LIMITS)
def test_a_small_upload_passes_a_large_one_that_waits_for_a_limit(limits):
    uploads = []
    with Celeriac("shop", broker="memory://") as app, Sandbox(app) as sandbox:

        @app.task(fair_by="tenant", then_by="upload", limits=LIMITS[limits])
        def convert(tenant, upload):
            uploads.append(upload)

        convert.delay_many([("acme", "large")] * 200)
        sandbox.advance(2.1)
        convert.delay_many([("acme", "small")] * 3)
        sandbox.advance(5)

    assert uploads.count("small") == 3
    assert len(uploads) <= 37


@pytest.mark.parametrize(
    ("broker_class", "url", "ascending"),
    [
        (MemoryBroker, "memory://", [0, "low", None, 6, "high", 9]),
        (RedisBroker, "redis://127.0.0.1:9", ["low", 6, "normal", None, "high"]),
        (AmqpBroker, "amqp://127.0.0.1:9", [None, "low", 3, "normal", 9, 200, "high"]),
    ],
)
def test_urgency_follows_the_numbering_of_the_broker(broker_class, url, ascending):
    broker = broker_class(url, {})
    urgencies = [broker.urgency_of(priority) for priority in ascending]

    assert urgencies == sorted(set(urgencies))
    assert broker.urgency_of(None) == broker.urgency_of("unknown") == 0
