"""Limits that several tasks and keys share, in a cluster of engines with a virtual clock."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import ExitStack, closing
from itertools import accumulate

import pytest

from celeriac._core.limits.keys import key_of
from celeriac._core.limits.table import LimitTable, Override
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import FAIR, KEY, ORDERED, Cluster, Node

pytestmark = pytest.mark.slow

RATE = SharedLimit("provider", interval_s=0.1)
SLOW_RATE = SharedLimit("provider", interval_s=6.0)
PERMITS = SharedLimit("provider", concurrency_max=2)
EACH_RATE = SharedLimit("customer", interval_s=1.0, by=KEY)
EACH_PERMIT = SharedLimit("customer", concurrency_max=1, by=KEY)
EACH_LOOSE = SharedLimit("customer", interval_s=0.001, by=KEY)
JITTER_S = 0.08
"""How much closer than its interval two starts of a rate may be."""

on_any_broker = pytest.mark.parametrize("has_lanes", [True, False])


@pytest.fixture
def make():
    with ExitStack() as stack:

        def make_cluster(nodes=1, run_s=0.2, lane=None, options=None, **limits_of_tasks):
            tasks = [
                TaskPolicy(name, limits=TaskLimits(shared=tuple(limits)), lane=lane)
                for name, limits in limits_of_tasks.items()
            ]
            return stack.enter_context(closing(Cluster(tasks, nodes, run_s, **(options or {}))))

        yield make_cluster


def assert_holds(cluster, limit):
    """Check a limit over all the tasks that have it."""
    tasks = {name for name, task in cluster.tasks.items() if task.limits and limit in task.limits.shared}
    by_key = {}
    for t, what, task, key, _ in cluster.log:
        if task in tasks:
            by_key.setdefault(key if limit.by else None, []).append((t, what))
    assert by_key
    for entries in by_key.values():
        if limit.concurrency_max:
            assert max(accumulate(1 if what == "+" else -1 for _, what in entries)) <= limit.concurrency_max
        earliest = 0.0
        for at in (t for t, what in entries if what == "+"):
            assert at >= earliest - JITTER_S
            earliest = max(earliest, at) + limit.interval_s


@pytest.mark.proof_variants("1-False|3-True")
@on_any_broker
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("limit", [RATE, PERMITS])
def test_two_tasks_share_one_limit_and_use_all_of_it(make, limit, nodes, has_lanes):
    cluster = make(nodes, options={"has_lanes": has_lanes}, t=[limit], u=[limit])
    cluster.send("a" * 150, "t")
    cluster.send("a" * 150, "u")
    cluster.run(15)
    assert_holds(cluster, limit)
    counts = [len(cluster.starts(task=task)) for task in "tu"]
    assert sum(counts) >= (135 if has_lanes else 120)
    assert min(counts) >= 40


@pytest.mark.parametrize("limit", [RATE, PERMITS])
@pytest.mark.parametrize("others", [[], [EACH_LOOSE]])
def test_a_task_on_another_worker_gets_to_start_beside_a_backlog(make, limit, others):
    cluster = make(t=[limit], u=[limit, *others])
    cluster.nodes.append(Node(cluster, queue="other"))
    cluster.send("a" * 300, "t")
    cluster.run(3)
    cluster.send("a" * 5, "u", queue="other")
    cluster.run(5)
    assert len(cluster.starts(task="u")) == 5
    assert len(cluster.starts()) >= 65
    assert_holds(cluster, limit)


@pytest.mark.proof_variants("^2-.*(1-True|1-False|3-True)|^20-total0-each0-(1|3-False)")
@pytest.mark.proof_variants("^20-total(1-each1-(3|1-False)|2-each2-(1|3-False))")
@on_any_broker
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(("total", "each"), [(RATE, EACH_RATE), (PERMITS, EACH_RATE), (RATE, EACH_PERMIT)])
@pytest.mark.parametrize("customers", [2, 20])
def test_a_limit_for_each_customer_holds_together_with_one_for_all(make, total, each, customers, nodes, has_lanes):
    cluster = make(nodes, run_s=0.5 if each.concurrency_max else 0.2, options={"has_lanes": has_lanes}, t=[total, each])
    cluster.send(key for key in range(customers) for _ in range(30))
    cluster.run(15)
    assert_holds(cluster, total)
    assert_holds(cluster, each)
    per_s = 2 if each.concurrency_max else 1
    assert len(cluster.starts()) >= (0.85 if has_lanes else 0.75) * 15 * min(10, customers * per_s)
    assert all(len(cluster.starts(key)) >= 3 for key in range(customers))


@pytest.mark.parametrize("wanted", [RATE, SharedLimit("provider", concurrency_max=1)])
@pytest.mark.parametrize(
    "other", [SharedLimit("other", interval_s=0.9), SharedLimit("other", interval_s=60.0)], ids=["near", "far"]
)
def test_a_task_that_waits_for_one_limit_holds_nothing_of_another(make, wanted, other):
    cluster = make(2, run_s=0.1, t=[wanted, other], u=[wanted])
    cluster.send("a" * 50, "t")
    cluster.send("a" * 200, "u")
    cluster.run(10)
    assert cluster.starts()
    assert len(cluster.starts()) + len(cluster.starts(task="u")) >= 90
    assert_holds(cluster, wanted)
    assert_holds(cluster, other)


def test_customers_that_wait_for_their_own_limit_do_not_hold_up_a_new_one(make):
    cluster = make(run_s=0.01, t=[RATE, SharedLimit("customer", interval_s=3600.0, by=KEY)])
    cluster.send(key for key in range(100) for _ in range(3))
    cluster.run(12)
    assert len(cluster.starts()) == 100
    cluster.send(["new"])
    cluster.run(0.2)
    assert cluster.starts("new")


@pytest.mark.proof_variants("total1")
@pytest.mark.parametrize(("total", "per_s"), [(RATE, 10), (PERMITS, 10), (SLOW_RATE, 1 / 6)])
def test_many_customers_take_turns_at_one_limit_and_wait_in_the_store(make, total, per_s):
    customers = 150 if per_s > 1 else 60
    cluster = make(t=[total, EACH_LOOSE])
    cluster.send(key for key in range(customers) for _ in range(4))
    cluster.run(customers / per_s)
    before = Counter(starts=len(cluster.starts()), deliveries=cluster.deliveries, requests=cluster.requests)
    cluster.run(customers / per_s)
    starts = len(cluster.starts()) - before["starts"]
    assert starts >= 0.9 * customers
    assert cluster.deliveries - before["deliveries"] <= 3 * starts
    assert len(cluster.nodes[0].state.limited) <= 40
    assert len({key for _, what, _, key, _ in cluster.log if what == "+"}) == customers
    if total.interval_s:
        assert cluster.requests - before["requests"] <= 2 * starts
    assert_holds(cluster, total)


@pytest.mark.parametrize("lane", [FAIR, ORDERED])
def test_named_limits_go_with_fair_shares_and_order(make, lane):
    cluster = make(2, lane=lane, t=[RATE, EACH_RATE])
    cluster.send("abc" * 6)
    cluster.run(8)
    assert_holds(cluster, RATE)
    assert_holds(cluster, EACH_RATE)
    for key in "abc":
        numbers = [n for _, n in cluster.starts(key)]
        assert len(numbers) == 6
        assert numbers == sorted(numbers) or lane is FAIR


def override(cluster, name, key=None, **values):
    digest = "" if key is None else key_of(key, b"").digest
    LimitTable(cluster.store.kv).change_override(name, digest, lambda _: Override(**values) if values else None)


@pytest.mark.parametrize(("has_lanes", "within_s"), [(True, 2), (False, 14)])
@pytest.mark.parametrize("key", ["a", None])
@pytest.mark.parametrize("other_changes", [0, 150])
def test_a_raised_rate_reaches_the_tasks_that_wait(make, key, has_lanes, within_s, other_changes):
    hourly = SharedLimit("customer", interval_s=3600.0, by=KEY)
    cluster = make(2, run_s=0.01, options={"has_lanes": has_lanes}, t=[hourly])
    cluster.send("ab" * 10)
    cluster.run(60)
    override(cluster, "customer", key, rate="100/s")
    for number in range(other_changes):
        override(cluster, "customer", number, rate="1/s")
    cluster.run(within_s)
    assert [len(cluster.starts(each)) for each in "ab"] == [10, 1 if key else 10]


def test_a_concurrency_can_be_added_changed_and_reset(make):
    cluster = make(2, run_s=1.0, t=[SharedLimit("provider", interval_s=0.2)])
    cluster.send("a" * 200)
    for values, per_s in [({"concurrency_max": 1}, 1), ({"concurrency_max": 3}, 3), ({}, 5)]:
        override(cluster, "provider", **values)
        cluster.run(2)
        before = len(cluster.starts())
        cluster.run(10)
        assert len(cluster.starts()) - before == pytest.approx(10 * per_s, rel=0.15)


def test_nodes_with_two_definitions_of_a_limit_stay_within_the_wider_one(make):
    wider = SharedLimit("provider", concurrency_max=4)
    cluster = make(t=[PERMITS, EACH_LOOSE])
    cluster.tasks = {"t": TaskPolicy("t", limits=TaskLimits(shared=(wider,)))}
    cluster.nodes.append(Node(cluster))
    cluster.send("abc" * 40)
    cluster.run(60)
    assert len(cluster.starts()) == 120
    assert_holds(cluster, wider)


@pytest.mark.proof_variants("[024]-False|[135]-True")
@on_any_broker
@pytest.mark.parametrize("seed", range(6))
def test_limits_hold_and_every_task_runs_although_nodes_are_killed(make, seed, has_lanes):
    chance = random.Random(seed)
    total = SharedLimit("provider", interval_s=0.05, concurrency_max=4)
    each = (EACH_RATE, EACH_PERMIT)[seed % 2]
    options = {"crash_limit": 1000, "lease_s": 3.0}
    run_s = chance.choice((0.01, 0.7))
    cluster = make(3, run_s, options={**options, "has_lanes": has_lanes}, t=[total, each], u=[total], v=[each])
    for _ in range(12):
        for task in "tuv":
            cluster.send([chance.randrange(8) for _ in range(3)], task, knows_lanes=seed < 3)
        cluster.run(chance.random() * 2)
        if chance.random() < 0.5:
            chance.choice(cluster.nodes).kill(keeps_permits=True)
            cluster.nodes.append(Node(cluster, **options))
    cluster.run(90)
    assert len({n for _, what, _, _, n in cluster.log if what == "-"}) == 108
    assert_holds(cluster, total)
    assert_holds(cluster, each)
    assert not any(node.state.limits.permits or node.state.limits.suspended for node in cluster.nodes)
