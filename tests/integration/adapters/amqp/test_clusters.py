"""A cluster with quorum queues survives the loss of any one node."""

from __future__ import annotations

from contextlib import closing

import pytest

from celeriac._core.model.message import Message
from celeriac.adapters.amqp.broker import AmqpBroker
from support.scenarios import clusters
from support.scenarios.stage import Stage, empty_stage, inspector
from support.servers.rabbit_cluster import cluster
from support.workers import folder, jobs

pytestmark = pytest.mark.slow

__all__ = ["empty_stage", "folder", "inspector", "jobs"]


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.timeout(600)
def test_no_task_is_lost_when_the_nodes_of_the_client_and_of_a_worker_are_killed_in_turn(stage: Stage) -> None:
    with cluster(stage.folder) as members:
        # Only the full-size proof tests delays, because RabbitMQ 3.10 may hold them back after an election.
        clusters.work_goes_on_without_each_server(stage, members, losses=2, kills=True, delay_s=None)
        # Deleting a queue that has a replica on the dead node takes 5 s. A first publish must not wait for that.
        with closing(AmqpBroker(members[2].url(), {"queue_type": "quorum", "timeout_s": 4.5})) as newcomer:
            newcomer.open()
            newcomer.publish([Message("a", "t", "new", b"{}", b"[]")])
