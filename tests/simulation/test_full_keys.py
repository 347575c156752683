"""Keys at their concurrency limit, whose jobs sleep, in a cluster of engines with a virtual clock."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from celeriac._core.limits.keys import key_of
from celeriac._core.limits.table import LimitTable, Override
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import KEY, Cluster, Node

pytestmark = pytest.mark.slow

ONE_EACH = TaskLimits(shared=(SharedLimit("account", concurrency_max=1, by=KEY),))
KEYS = range(40)
"""More keys than a node holds sleeping jobs for."""
LONG_S = 100.0
LEASE_S = 6.0
NOTICE_S = 1.1
"""The time in which a node notices a free permit, and starts the short jobs of all keys."""

on_any_broker = pytest.mark.parametrize("has_lanes", [True, False])


@pytest.fixture
def make():
    with ExitStack() as stack:

        def make_cluster(has_lanes=True):
            tasks = [TaskPolicy(name, limits=ONE_EACH) for name in "tu"]
            return stack.enter_context(closing(Cluster(tasks, 0, run_s=0.001, has_lanes=has_lanes)))

        yield make_cluster


def add_node(cluster, slots=2, **options):
    node = Node(cluster, slots=slots, lease_s=LEASE_S, prefetch_multiplier=1, **options)
    cluster.nodes.append(node)
    return node


def fill_keys(cluster, queue="q"):
    """Start a long call of `t` for each key, on a node that has no further slot, and return that node."""
    holder = add_node(cluster, slots=len(KEYS), run_s=LONG_S, queue=queue)
    cluster.send(KEYS, queue=queue)
    cluster.run(2)
    assert len(cluster.starts()) == len(KEYS)
    return holder


def count_starts(cluster):
    return len(cluster.starts(task="t")) + len(cluster.starts(task="u"))


@on_any_broker
@pytest.mark.parametrize("task", ["t", "u"])
def test_full_keys_cost_no_requests_and_their_calls_start_once_the_permits_are_free(make, task, has_lanes):
    cluster = make(has_lanes)
    holder = fill_keys(cluster)
    holder.queues = ["spare"]
    cluster.send(KEYS, task)
    waiters = [add_node(cluster) for _ in range(2)]
    cluster.run(65)

    requests, deliveries = cluster.requests, cluster.deliveries
    cluster.run(LONG_S - 68)
    assert cluster.requests - requests <= (0 if has_lanes else len(KEYS))  # a call may return to the other node
    assert cluster.deliveries - deliveries <= (0 if has_lanes else 2 * len(KEYS))
    assert not has_lanes or not any(node.state.limited for node in waiters)

    cluster.send(["open"], task)
    cluster.run(0.01)
    assert count_starts(cluster) == len(KEYS) + 1

    cluster.run(1 + NOTICE_S)
    assert count_starts(cluster) == 2 * len(KEYS) + 1


@pytest.mark.proof_variants("t-False|keys-t|key-u")
@on_any_broker
@pytest.mark.parametrize("task", ["t", "u"])
@pytest.mark.parametrize("cause", ["kill", "one key", "all keys"])
def test_sleeping_calls_notice_a_killed_holder_and_a_raised_limit(make, cause, task, has_lanes):
    cluster = make(has_lanes)
    holder = fill_keys(cluster, queue="other")
    cluster.send(KEYS, task)
    add_node(cluster)
    cluster.run(20)
    assert count_starts(cluster) == len(KEYS)

    if cause == "kill":
        holder.kill(keeps_permits=True)
        cluster.run(LEASE_S)
    else:
        digest = key_of(7, b"").digest if cause == "one key" else ""
        LimitTable(cluster.store.kv).change_override("account", digest, lambda _: Override(concurrency_max=2))
    cluster.run(NOTICE_S)
    assert count_starts(cluster) - len(KEYS) == (1 if cause == "one key" else len(KEYS))


@pytest.mark.parametrize("queue", ["q", "other"], ids=["another node", "the same node"])
def test_a_sleeping_call_keeps_its_turn_beside_the_backlog_of_another_task(make, queue):
    cluster = make()
    add_node(cluster, slots=2 * len(KEYS), run_s=10.0, queue="other")
    add_node(cluster, slots=2 * len(KEYS), run_s=10.0)
    cluster.send([*KEYS] * 5, queue="other")
    cluster.run(11)
    cluster.send(KEYS, "u", queue=queue)

    cluster.run(9 + NOTICE_S)
    assert len(cluster.starts(task="u")) == len(KEYS)
    assert len(cluster.starts(task="t")) == 2 * len(KEYS)


def test_a_new_call_does_not_take_a_free_permit_before_a_sleeping_call_has_noticed_it(make):
    cluster = make()
    fill_keys(cluster, queue="other")
    cluster.send(KEYS, "u")
    waiter = add_node(cluster, slots=len(KEYS), run_s=10.0)
    cluster.run(LONG_S - 2.5)

    waiter.flush_at = cluster.clock.monotonic() + 1  # the next read comes after the new calls
    cluster.run(0.6)
    assert not cluster.starts(task="u")
    cluster.send(KEYS)
    cluster.run(NOTICE_S)
    assert len(cluster.starts(task="u")) == len(KEYS)


@pytest.mark.parametrize("cause", ["kill", "purge"])
def test_the_turn_of_calls_that_have_gone_does_not_block_their_keys(make, cause):
    cluster = make()
    fill_keys(cluster, queue="other")
    cluster.send(KEYS, queue="other")
    cluster.send(KEYS, "u")
    waiter = add_node(cluster)
    cluster.run(40)

    if cause == "kill":
        waiter.kill(keeps_permits=True)
    else:
        cluster.broker.admin.purge("q")
    cluster.run(LONG_S - 42 + 4)
    assert len(cluster.starts()) == 2 * len(KEYS)


def test_a_node_forgets_the_full_keys_whose_calls_have_gone(make):
    cluster = make()
    add_node(cluster, slots=len(KEYS), run_s=1000.0)
    cluster.send([*KEYS] * 2)
    cluster.run(2)
    waiter = add_node(cluster)
    cluster.run(40)
    assert waiter.permits.is_watching

    cluster.broker.admin.purge("q")
    cluster.run(300)
    assert not waiter.permits.is_watching
    assert not waiter.state.limits.skipped
