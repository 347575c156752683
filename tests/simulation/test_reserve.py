"""Permits that nodes take for prefetched jobs, in a cluster of engines with a virtual clock."""

from __future__ import annotations

import random
from contextlib import ExitStack, closing

import pytest

from celeriac._core.engine import events as ev
from celeriac._core.limits.table import LimitTable, Override
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import Cluster, Node

pytestmark = pytest.mark.slow

PERMITS = 20
LIMIT = SharedLimit("provider", concurrency_max=PERMITS)
TASKS = (TaskPolicy("t", limits=TaskLimits(shared=(LIMIT,))), TaskPolicy("paced", limits=TaskLimits(0.02)))
SHORT_S = 0.01
LONG_S = 100.0
LEASE_S = 1.0
OPTIONS = {"lease_s": LEASE_S, "crash_limit": 1000}

on_any_broker = pytest.mark.parametrize("has_lanes", [True, False])
with_any_prefetch = pytest.mark.parametrize("prefetch_multiplier", [None, 8])


@pytest.fixture
def make():
    with ExitStack() as stack:

        def make_cluster(calls=60, nodes=1, run_s=SHORT_S, **options):
            cluster = stack.enter_context(closing(Cluster(TASKS, nodes, run_s, slots=1, **OPTIONS, **options)))
            cluster.send("a" * calls)
            return cluster

        yield make_cluster


def run_until_reserve(cluster):
    """Return the first node, at a moment when it has several jobs in reserve."""
    node = cluster.nodes[0]
    for _ in range(100):
        cluster.run(SHORT_S)
        if len(node.queued) >= 4:
            return node
    pytest.fail("the node takes no reserve")


def add_rival(cluster):
    """Add and return a node that could use all the permits for long jobs."""
    rival = Node(cluster, queue="other", slots=PERMITS + 5, run_s=LONG_S, **OPTIONS)
    cluster.nodes.append(rival)
    cluster.send("a" * rival.slots, queue="other")
    return rival


def stored_permits(cluster):
    (bucket,) = LimitTable(cluster.store.kv).read_buckets([(LIMIT, "")])
    return sum(bucket.record.running.values())


@on_any_broker
def test_short_jobs_share_their_requests_and_leave_no_permit_taken(make, has_lanes):
    cluster = make(200, has_lanes=has_lanes)
    cluster.run(2.2)
    assert len(cluster.starts()) == 200
    assert cluster.requests <= 40
    assert stored_permits(cluster) == 0


def test_the_releases_of_a_reserve_are_not_written_one_by_one(make):
    cluster = make()
    run_until_reserve(cluster)
    permits = stored_permits(cluster)
    cluster.run(3 * SHORT_S)
    assert stored_permits(cluster) == permits


@with_any_prefetch
def test_long_jobs_get_no_reserve(make, prefetch_multiplier):
    cluster = make(run_s=0.1, prefetch_multiplier=prefetch_multiplier)
    for _ in range(30):
        cluster.run(0.03)
        assert stored_permits(cluster) == 1


@pytest.mark.parametrize("nodes", [2, 4])
def test_the_reserves_of_all_nodes_leave_half_of_the_permits_and_every_node_busy(make, nodes):
    cluster = make(300, nodes=nodes)
    reserves = []
    for _ in range(40):
        cluster.run(SHORT_S)
        reserves.append(sum(len(node.queued) for node in cluster.nodes))
        assert all(node.running for node in cluster.nodes)
        assert stored_permits(cluster) <= PERMITS / 2 + len(cluster.nodes)
    assert 0 < max(reserves) < PERMITS / 2


@on_any_broker
@with_any_prefetch
@pytest.mark.parametrize("run_s", [SHORT_S, 0.04, LONG_S], ids=["still short", "slower", "long"])
def test_a_reserve_goes_to_a_node_that_has_slots_for_it(make, run_s, prefetch_multiplier, has_lanes):
    cluster = make(120, has_lanes=has_lanes, prefetch_multiplier=prefetch_multiplier)
    node = run_until_reserve(cluster)
    node.run_s = run_s
    rival = add_rival(cluster)
    cluster.run(0)
    assert len(rival.running) >= PERMITS / 2
    cluster.run(0.4)
    assert len(rival.running) >= PERMITS - node.slots
    assert cluster.most_at_once() == PERMITS


@on_any_broker
@pytest.mark.parametrize("cause", ["stop", "pause", "revocation"])
def test_a_reserve_that_must_not_run_is_given_back(make, cause, has_lanes):
    cluster = make(has_lanes=has_lanes)
    node = run_until_reserve(cluster)
    ids = tuple(job.head.id for job in node.queued)
    events = {
        "stop": ev.StopRequested(LONG_S),
        "pause": ev.PausesChanged(frozenset("t")),
        "revocation": ev.TasksCancelled(ids),
    }
    node.events.append(events[cause])
    rival = add_rival(cluster)
    cluster.run(0.15)
    assert {str(number) for _, number in cluster.starts()}.isdisjoint(ids)
    assert len(rival.running) + len(node.running) == PERMITS
    assert cluster.most_at_once() == PERMITS


def test_the_reserve_of_a_killed_node_leaves_half_of_the_permits_and_ends_with_its_lease(make):
    cluster = make()
    run_until_reserve(cluster).kill(keeps_permits=True)
    rival = add_rival(cluster)
    cluster.run(0)
    assert PERMITS / 2 <= len(rival.running) < PERMITS
    cluster.run(LEASE_S + 0.2)
    assert len(rival.running) == PERMITS


def test_the_reserve_of_a_killed_node_is_removed_although_the_limit_is_never_reached(make):
    cluster = make(200)
    run_until_reserve(cluster).kill(keeps_permits=True)
    cluster.nodes.append(Node(cluster, slots=1, **OPTIONS))
    cluster.run(5)
    assert stored_permits(cluster) == 0


@pytest.mark.parametrize("override", [Override(concurrency_max=1), Override(rate="1000/s")])
def test_a_tighter_limit_ends_the_reserve(make, override):
    cluster = make()
    run_until_reserve(cluster)
    LimitTable(cluster.store.kv).change_override(LIMIT.name, "", lambda _: override)
    cluster.run(0.1)
    for _ in range(10):
        cluster.run(SHORT_S)
        assert stored_permits(cluster) == 1


@pytest.mark.parametrize("task", ["free", "paced"])
def test_other_tasks_run_among_the_jobs_of_a_reserve(make, task):
    cluster = make(0)
    for _ in range(30):
        cluster.send("aaa")
        cluster.send("a", task)
    cluster.run(0.8)
    assert len(cluster.starts(task=task)) >= 15
    assert len(cluster.starts()) >= 45


@on_any_broker
@pytest.mark.parametrize("seed", range(3))
def test_the_limit_holds_and_every_job_runs_whatever_happens_to_the_nodes(make, seed, has_lanes):
    chance = random.Random(seed)
    cluster = make(0, has_lanes=has_lanes)
    cluster.nodes.append(Node(cluster, queue="other", slots=PERMITS + 5, run_s=0.3, **OPTIONS))
    for _ in range(4):
        cluster.send("a" * 40)
        node = run_until_reserve(cluster)
        cluster.send("a" * PERMITS, queue="other")
        node.run_s = chance.choice((SHORT_S, 0.04, 0.5))
        cluster.run(chance.random() * 0.1)
        if chance.random() < 0.5:
            node.kill(keeps_permits=True)
            cluster.nodes.insert(0, Node(cluster, slots=1, **OPTIONS))
        else:
            node.events.append(ev.PausesChanged(frozenset("t")))
            cluster.run(chance.random())
            node.events.append(ev.PausesChanged(frozenset()))
            node.run_s = SHORT_S
        cluster.run(15)
    finished = [number for _, what, _, _, number in cluster.log if what == "-"]
    assert sorted(finished) == list(range(4 * (40 + PERMITS)))
    assert cluster.most_at_once() <= PERMITS
    assert not any(node.state.limits.permits for node in cluster.nodes)


@on_any_broker
def test_a_backlog_that_uses_every_permit_leaves_permits_to_the_same_task_in_another_queue(make, has_lanes):
    cluster = make(run_s=0.1, has_lanes=has_lanes)
    LimitTable(cluster.store.kv).change_override(LIMIT.name, "", lambda _: Override(concurrency_max=1))
    cluster.run(0.25)
    rival = add_rival(cluster)
    cluster.run(1.5)
    assert len(rival.running) == 1
