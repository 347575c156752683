"""Idle workers send almost no traffic."""

from __future__ import annotations

import pytest

from support.scenarios import idle_workers
from support.servers.rabbit import Vhost

pytestmark = pytest.mark.slow


@pytest.mark.proof
def test_an_idle_worker_sends_at_most_one_request_every_two_seconds(rabbit_vhost: Vhost) -> None:
    idle_workers.idle_workers_send_almost_nothing(rabbit_vhost, workers=20, watched_s=8.0, each_max_per_s=0.5)
