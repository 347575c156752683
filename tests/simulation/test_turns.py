"""The order in which engines start plain and keyed tasks, and the tasks of several pools, on a virtual clock."""

from contextlib import closing

import pytest

from celeriac._core.model.calls.policy import PoolPolicy, SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import FAIR, IDLE_POOL, KEY, Cluster, Node

pytestmark = pytest.mark.slow

KEYED = {
    "fair": TaskPolicy("t", lane=FAIR),
    "rate": TaskPolicy("t", limits=TaskLimits(1.0, by=KEY)),
    "lock": TaskPolicy("t", limits=TaskLimits(by=KEY, shared=(SharedLimit("t", by=KEY, concurrency_max=1),))),
}
COROUTINE = TaskPolicy("coroutine", pool="asyncio")
BATCH = TaskPolicy("store", pool="batch:store")
POOLS = (IDLE_POOL, PoolPolicy("batch:store", 1, 100, kills=False, on_demand=True))


@pytest.mark.parametrize("kind", KEYED)
@pytest.mark.parametrize("run_s", [pytest.param(0.005, marks=pytest.mark.proof), 0.02, 0.3])
@pytest.mark.parametrize(
    ("nodes", "idle_pools", "prefetch_multiplier"), [(1, (), None), (3, (), None), (1, (), 4), (1, (IDLE_POOL,), None)]
)
def test_plain_tasks_and_a_flood_of_keys_each_get_half_of_the_starts(
    kind, run_s, nodes, idle_pools, prefetch_multiplier
):
    count = 300 if run_s < 0.01 else 80  # within one claim, plain tasks may pass those that wait for a permit
    with closing(Cluster([KEYED[kind]], 0, run_s, idle_pools=idle_pools)) as cluster:
        cluster.send("p" * count, "free")
        cluster.send(range(count))
        cluster.nodes += [Node(cluster, slots=2, prefetch_multiplier=prefetch_multiplier) for _ in range(nodes)]
        cluster.run((count / 2 + 2) * run_s / nodes)
    started = [task for _, what, task, _, _ in cluster.log if what == "+"]
    assert len(started) >= count
    assert started[:count].count("free") == pytest.approx(count / 2, rel=0.2), "".join(task[0] for task in started)


@pytest.mark.parametrize("task", ["free", "fair", "t"])
@pytest.mark.parametrize("prefetch_multiplier", [None, 4])
def test_unused_pools_change_neither_the_order_nor_the_claims(task, prefetch_multiplier):
    def outcome(idle_pools):
        with closing(Cluster([KEYED["lock"], COROUTINE], 0, 0.5, idle_pools=idle_pools)) as cluster:
            cluster.send(range(100), task)
            cluster.nodes += [
                Node(cluster, slots=2, looks_ahead=True, prefetch_multiplier=prefetch_multiplier) for _ in "ab"
            ]
            cluster.run(5.2)
        return [number for _, number in cluster.starts(task=task)], cluster.claims, cluster.deliveries

    assert outcome(POOLS) == outcome(())


@pytest.mark.parametrize(
    ("backlog", "rare"), [("free", "coroutine"), ("fair", "coroutine"), ("free", "store"), ("coroutine", "free")]
)
def test_a_rare_task_is_found_behind_a_full_pool_and_the_search_then_ends(backlog, rare):
    with closing(Cluster([COROUTINE, BATCH], 0, 1000.0, idle_pools=POOLS)) as cluster:
        cluster.send("a" * 150, backlog)
        cluster.nodes.append(Node(cluster, looks_ahead=True))
        cluster.run(1)
        for count in (1, 2):
            cluster.send("b", rare)
            cluster.run(2)
            assert len(cluster.starts(task=rare)) == count
            cluster.run(6)
            cluster.claims = 0
            cluster.run(3)
            assert cluster.claims == 0
