"""Idle workers leave their server alone."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from support.scenarios.idle_workers import cost_of_idle_workers
from support.servers.redis import RedisServer

pytestmark = pytest.mark.slow

_WORKERS = 20
_ASKS_PER_WORKER_S = 0.6
"""Requests a second: each is a wake-up of the server. Five hundred such workers are 300 a second."""
_ASKS_OF_ALL_S = 8.0
"""One of them looks after the others, and now and then one asks whether it should."""


@pytest.mark.never_rerun
@pytest.mark.proof
def test_an_idle_worker_asks_its_server_less_than_once_a_second(make_redis: Callable[..., RedisServer]):
    server = make_redis()
    # The workers start together, so their requests come in bursts, of which the average must cover several.
    cost = cost_of_idle_workers(server, server.url(), workers=_WORKERS, watched_s=24.0)
    assert cost.asks_per_s < _WORKERS * _ASKS_PER_WORKER_S + _ASKS_OF_ALL_S
