"""A new worker gets past thousands of closed keys in few round trips, and no guarantee pays for that."""

from __future__ import annotations

from collections import Counter
from contextlib import closing, contextmanager
from itertools import pairwise

import pytest
from msgspec.structs import replace

from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import KEY, Cluster, Node

pytestmark = pytest.mark.slow

HOURLY = SharedLimit("tenant", interval_s=3600.0, by=KEY)
CLOSED = [f"closed {number}" for number in range(600)]
OPEN = [f"open {number}" for number in range(60)]
ANSWER_S = 0.005
BROKERS = pytest.mark.parametrize("has_lanes", [True, False], ids=["lanes", "as RabbitMQ"])


def task_under(limit, name="t"):
    return TaskPolicy(name, limits=TaskLimits(shared=(limit,)))


@contextmanager
def stopped_cluster(has_lanes, limit=HOURLY, keys=CLOSED):
    """Yield a cluster without a node, in which each of `keys` has just used its token."""
    tasks = [task_under(limit), task_under(limit, "other")]
    with closing(Cluster(tasks, 1, run_s=0.001, has_lanes=has_lanes, defers_cheaply=has_lanes)) as cluster:
        cluster.send(keys)
        cluster.run(1)
        assert len(cluster.starts()) == len(keys)
        cluster.nodes[0].kill()
        cluster.request_batches = 0
        yield cluster


def start_node(cluster, **options):
    node = Node(cluster, **{"slots": 2, "answer_s": ANSWER_S, **options})
    cluster.nodes.append(node)
    return node


def starts_by_key(cluster):
    return Counter(key for _, what, _, key, _ in cluster.log if what == "+")


@BROKERS
@pytest.mark.parametrize("nodes", [1, 3])
def test_calls_behind_closed_keys_start_after_few_round_trips(has_lanes, nodes):
    with stopped_cluster(has_lanes) as cluster:
        cluster.send([*CLOSED, *OPEN[:4]])
        for _ in range(nodes):
            start_node(cluster)
        cluster.run(0.4)  # at two keys in each round trip, one node would need 1.5 seconds
        assert starts_by_key(cluster) == Counter([*CLOSED, *OPEN[:4]])
        assert cluster.request_batches <= 60 * nodes


@BROKERS
@pytest.mark.parametrize("nodes", [1, 3])
def test_open_keys_among_closed_ones_start_once_and_do_not_end_the_batches(has_lanes, nodes):
    with stopped_cluster(has_lanes) as cluster:
        for number, key in enumerate(OPEN):
            cluster.send([*CLOSED[number * 10 : number * 10 + 10], key, key])
        for _ in range(nodes):
            start_node(cluster)
        cluster.run(0.8)
        assert starts_by_key(cluster) == Counter([*CLOSED, *OPEN])
        cluster.run(20)
        assert starts_by_key(cluster) == Counter([*CLOSED, *OPEN])


@BROKERS
@pytest.mark.parametrize("task", ["t", "free"])
@pytest.mark.parametrize("prefetch_multiplier", [None, 1])
def test_a_node_with_slow_tasks_leaves_the_rest_of_its_last_claim_to_others(has_lanes, task, prefetch_multiplier):
    with stopped_cluster(has_lanes) as cluster:
        cluster.send(CLOSED)
        cluster.send(OPEN, task=task)
        start_node(cluster, run_s=100.0, prefetch_multiplier=prefetch_multiplier)
        cluster.run(0.3)
        start_node(cluster, run_s=100.0, slots=len(OPEN))
        cluster.run(1.5)
        started = starts_by_key(cluster).keys() & set(OPEN)
        assert len(started) >= len(OPEN) - 6, "the first node may hold three calls for each of its slots"


@BROKERS
def test_an_idle_node_does_not_keep_its_large_claim_open(has_lanes):
    with stopped_cluster(has_lanes) as cluster:
        cluster.send(CLOSED[:250])
        node = start_node(cluster)
        cluster.run(2)
        assert node.want == 2


@BROKERS
def test_a_store_that_answers_slowly_costs_no_call_its_start(has_lanes):
    with stopped_cluster(has_lanes) as cluster:
        cluster.send([*CLOSED[:100], *OPEN[:10]])
        start_node(cluster, answer_s=0.4)
        cluster.run(20)
        assert starts_by_key(cluster) == Counter([*CLOSED, *OPEN[:10]])


@BROKERS
@pytest.mark.parametrize("interval_s", [0.5, 20.0])
def test_a_rate_that_the_same_deploy_raises_applies_to_the_waiting_calls(has_lanes, interval_s):
    keys = CLOSED[:100]
    with stopped_cluster(has_lanes, keys=keys) as cluster:
        cluster.send(keys)
        cluster.tasks["t"] = task_under(replace(HOURLY, interval_s=interval_s))
        for _ in range(3):
            start_node(cluster)
        cluster.run(interval_s + 2)
        for key in keys:
            (first_at, _), (second_at, _) = cluster.starts(key)
            assert second_at - first_at >= interval_s - 0.05


def test_a_rate_that_the_same_deploy_lowers_outlasts_a_second_restart():
    keys = CLOSED[:20]
    with stopped_cluster(has_lanes=True, limit=replace(HOURLY, interval_s=60.0), keys=keys) as cluster:
        cluster.send(keys)
        cluster.tasks["t"] = task_under(HOURLY)
        for _ in range(2):
            node = start_node(cluster)
            cluster.run(600)  # longer than the store keeps a record under the old rate
            node.kill()
        assert starts_by_key(cluster) == Counter(keys)


def test_a_prechecked_task_keeps_its_turn_at_a_limit_that_another_task_has_used():
    keys = CLOSED[:20]
    with stopped_cluster(has_lanes=True, limit=replace(HOURLY, interval_s=60.0), keys=keys) as cluster:
        cluster.send(keys, task="other", queue="other")
        start_node(cluster, queue="other", slots=len(keys) // 2)
        cluster.run(1)
        cluster.send(keys * 3)
        start_node(cluster, answer_s=0.0, slots=len(keys))
        cluster.nodes.reverse()  # the second node is faster, and asks first
        cluster.run(200)
        for key in keys:
            starts = [(at, task) for at, what, task, of, _ in cluster.log if (what, of) == ("+", key)]
            assert [task for _, task in starts[:3]] == ["t", "other", "t"]
            assert all(later - earlier >= 59.9 for (earlier, _), (later, _) in pairwise(starts))
