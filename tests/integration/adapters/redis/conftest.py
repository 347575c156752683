"""What tests on Redis share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from celeriac.adapters.redis.broker import RedisBroker
from celeriac_conformance.proxy import FaultyProxy
from support.brokers import opener
from support.servers.fixtures import plain_redis

redis_server = pytest.fixture(scope="module", name="redis_server")(plain_redis)
"""These tests count the server's clients, channels and commands, so the apps of other modules must not know it."""


@pytest.fixture
def open_broker(redis_url: str) -> Iterator[Callable[..., RedisBroker]]:
    """Open a broker that is closed after the test: ``open_broker(lease_s=30.0)``, or at another address."""

    def make(url: str = redis_url, **options: Any) -> RedisBroker:
        return RedisBroker(url, options)

    with opener(make) as opened:
        yield opened


@pytest.fixture
def outside(redis_server: Any, redis_url: str) -> Iterator[Any]:
    """An outsider's connection to the empty server."""
    with redis_server.client() as client:
        yield client


@pytest.fixture
def proxy(redis_server: Any, redis_url: str) -> Iterator[FaultyProxy]:
    """A link to the empty server that can be troubled."""
    with FaultyProxy(("127.0.0.1", redis_server.port)) as made:
        yield made
