"""A token of a slow rate that no call could use must not make its key wait for a whole interval."""

from __future__ import annotations

from contextlib import closing

import pytest

from celeriac._core.engine.events import TasksCancelled
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import KEY, Cluster

pytestmark = pytest.mark.slow

HOURLY = SharedLimit("hourly", interval_s=3600.0, by=KEY)
PERMITS = SharedLimit("permits", concurrency_max=5)
TENANTS = [f"tenant {number}" for number in range(12)]


@pytest.mark.proof_variants("1-False|2-True")
@pytest.mark.parametrize("has_lanes", [True, False])
@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("limits", [(HOURLY,), (HOURLY, PERMITS)], ids=["rate", "rate and permits"])
@pytest.mark.parametrize("answer_s", [0.0, 0.3, 2.0])
def test_each_key_starts_once_although_a_late_answer_finds_no_slot(has_lanes, nodes, limits, answer_s):
    task = TaskPolicy("t", limits=TaskLimits(shared=limits))
    with closing(Cluster([task], nodes, run_s=1.0, has_lanes=has_lanes, slots=1, answer_s=answer_s)) as cluster:
        cluster.send(TENANTS * 2)
        cluster.run(300)
        assert [len(cluster.starts(tenant)) for tenant in TENANTS] == [1] * len(TENANTS)


@pytest.mark.parametrize("has_lanes", [True, False])
@pytest.mark.parametrize("revoked_after_s", [0.25, 0.4], ids=["before the answer", "after the answer"])
def test_a_call_that_is_revoked_before_its_start_uses_no_token(has_lanes, revoked_after_s):
    task = TaskPolicy("t", limits=TaskLimits(shared=(HOURLY,)))
    with closing(Cluster([task], 1, run_s=1.0, has_lanes=has_lanes, slots=1, answer_s=0.3)) as cluster:
        cluster.send(["acme"])
        cluster.run(0.2)
        cluster.send(["takes the slot"], task="free")
        cluster.run(revoked_after_s - 0.2)
        cluster.nodes[0].events.append(TasksCancelled(("0",)))
        cluster.run(5)
        cluster.send(["acme", "acme"])
        cluster.run(60)
        assert [number for _, number in cluster.starts("acme") if number] == [2]


@pytest.mark.parametrize("has_lanes", [True, False])
@pytest.mark.parametrize("slots", [1, 4])
@pytest.mark.parametrize(
    "limit", [HOURLY, SharedLimit("often", interval_s=0.1), PERMITS], ids=["slow rate", "fast rate", "permits"]
)
@pytest.mark.parametrize("answer_s", [0.0, 0.15, 2.0])
@pytest.mark.parametrize("run_s", [3.0, 100.0])
def test_a_slow_store_does_not_let_a_backlog_of_other_tasks_take_every_slot(has_lanes, slots, limit, answer_s, run_s):
    task = TaskPolicy("t", limits=TaskLimits(shared=(limit,)))
    with closing(Cluster([task], 1, run_s=run_s, has_lanes=has_lanes, slots=slots, answer_s=answer_s)) as cluster:
        cluster.send(["acme"])
        cluster.send(["backlog"] * 400, task="free")
        cluster.run(10 * run_s)
        assert len(cluster.starts("acme")) == 1


def test_other_tasks_go_on_during_an_outage_although_one_earlier_answer_was_very_late():
    task = TaskPolicy("t", limits=TaskLimits(shared=(HOURLY,)))
    with closing(Cluster([task], 1, run_s=3.0, slots=1, answer_s=2.0)) as cluster:
        (node,) = cluster.nodes
        cluster.send(["acme"])
        cluster.send(["takes the slot"], task="free")
        cluster.run(1)
        node.answer_s = 0.0
        cluster.run(10)
        assert cluster.starts("acme")

        node.answer_s = 1000.0
        cluster.send(["globex"])
        cluster.send(["goes on"], task="free")
        cluster.run(0.2)
        assert cluster.starts("goes on", task="free")
