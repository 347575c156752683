"""The shares of backlogged queues under the claims that an engine makes, on a virtual clock."""

from collections import Counter
from contextlib import closing

import pytest

from support.simulated_lanes import IDLE_POOL, Cluster, Node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("tasks", "run_s", "starts"),
    [
        (("fair", "fair", "free", "free"), 0.005, 600),
        (("fair", "free"), 1.5, 30),
        (("free", "free"), 0.3, 12),
    ],
)
def test_queues_get_equal_shares_while_the_node_searches_for_coroutines(tasks, run_s, starts):
    queues = "abcd"[: len(tasks)]
    with closing(Cluster([], 0, run_s, idle_pools=(IDLE_POOL,))) as cluster:
        for queue, task in zip(queues, tasks, strict=True):
            cluster.send(queue * 700, task=task, queue=queue)
        cluster.nodes.append(Node(cluster, queue=",".join(queues), slots=1))
        cluster.run(starts * run_s)
    counts = Counter(queue for _, what, _, queue, _ in cluster.log if what == "+")
    assert counts == pytest.approx(dict.fromkeys(queues, starts / len(queues)), rel=0.2)
