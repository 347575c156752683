"""Clients and workers do not leak queues, channels or connections on RabbitMQ."""

from __future__ import annotations

import pytest

from support.scenarios import leaks
from support.scenarios.stage import Stage, empty_stage, inspector
from support.workers import folder, jobs

pytestmark = pytest.mark.slow

__all__ = ["empty_stage", "folder", "inspector", "jobs"]


@pytest.mark.proof
@pytest.mark.parametrize(
    ("inspector", "kept"),
    [("rabbitmq with rpc", False), ("rabbitmq with rpc", True), ("rabbitmq", True)],
    indirect=["inspector"],
    ids=["ignored", "kept by nobody", "kept on Redis"],
)
def test_calls_with_unread_results_leak_nothing(stage: Stage, kept: bool):
    leaks.calls_leave_nothing_on_rabbitmq(stage, calls=5_000, kept=kept, growth_kib_max=2048)
