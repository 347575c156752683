"""The parts of a Redis broker or backend work exactly while it is open."""

from __future__ import annotations

from contextlib import closing

import pytest

from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.redis.broker import RedisBroker
from support.brokers import opened

pytestmark = pytest.mark.slow


@pytest.mark.never_rerun
def test_the_parts_of_a_broker_refuse_requests_until_it_is_opened_again(redis_url):
    with closing(RedisBroker(redis_url, {})) as broker:
        requests = [
            broker.admin.depth,
            broker.failures.totals,
            broker.topology.list_bindings,
            lambda: broker.backlog.fronts("q"),
            lambda: broker.lanes.largest_lanes("q", 1),
            lambda: broker.bus.subscribe(["topic"]),
        ]
        for _ in range(2):
            for request in requests:
                with pytest.raises(BrokerUnavailable, match="closed"):
                    request()
            broker.open()
            for request in requests:
                request()
            broker.close()


def test_a_closed_backend_refuses_requests_although_another_keeps_their_connection_open(redis_url):
    with opened(RedisBackend(redis_url, {})) as first, opened(RedisBackend(redis_url, {})) as second:
        kv = first.kv
        first.close()
        second.kv.set("key", b"value", None)
        with pytest.raises(BackendUnavailable, match="closed"):
            kv.get_many(["key"])
        first.open()
        assert kv.get_many(["key"]) == [b"value"]
