"""Limits and order in a cluster of engines, on the memory broker and a virtual clock."""

from __future__ import annotations

import random
from collections import defaultdict
from contextlib import ExitStack, closing
from itertools import pairwise
from math import inf

import pytest

from celeriac._core.engine import events as ev
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import FAIR, IDLE_POOL, KEY, ORDERED, SLOTS, Cluster, Node

pytestmark = pytest.mark.slow


def shared(by=(), **amounts):
    """Return the limits of the task `t`, with one that holds for all nodes."""
    return TaskLimits(by=by, shared=(SharedLimit("t", by=by, **amounts),))


@pytest.fixture(params=["one pool", "two pools"])
def make(request):
    idle_pools = (IDLE_POOL,) if request.param == "two pools" else ()
    with ExitStack() as stack:

        def make_cluster(limits=None, lane=None, nodes=1, run_s=0.01, acks_late=None, **policy):
            task = TaskPolicy("t", limits=limits, lane=lane, acks_late=acks_late)
            return stack.enter_context(closing(Cluster([task], nodes, run_s, idle_pools=idle_pools, **policy)))

        yield make_cluster


@pytest.mark.proof_variants("one pool-limits[1345]|two pools-limits[06]")
@pytest.mark.proof_variants("^one pool.*-3$|^two pools.*-1$|^two pools-limits2")
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    ("limits", "run_s", "for_s", "starts_per_key"),
    [
        (shared(concurrency_max=1, by=KEY), 0.05, 10, 200),
        (shared(concurrency_max=4, by=KEY), 0.2, 10, 200),
        (shared(concurrency_max=1, by=KEY), 6.0, 240, 40),
        (TaskLimits(0.1, by=KEY), 0.01, 20, 200),
        (TaskLimits(60.0, by=KEY), 0.01, 6000, 100),
        (shared(interval_s=0.1, by=KEY), 0.01, 30, 300),
        (shared(interval_s=5.0, by=KEY), 0.01, 500, 100),
    ],
)
def test_a_limited_backlog_stays_in_the_store_and_another_key_starts_at_once(
    make, nodes, limits, run_s, for_s, starts_per_key
):
    cluster = make(limits, nodes=nodes, run_s=run_s)
    cluster.send("ab" * 1000)
    cluster.run(for_s - 0.005)
    expected = starts_per_key * (1 if limits.shared else nodes)
    assert [len(cluster.starts(key)) for key in "ab"] == pytest.approx([expected] * 2, rel=0.1)
    first_claims = nodes * sum(pool.slots for pool in cluster.idle_pools)
    assert cluster.deliveries - first_claims < 2 * len(cluster.starts())
    assert cluster.most_at_once() <= min((limit.concurrency_max or inf for limit in limits.shared), default=inf)

    cluster.send("c")
    cluster.run(min(run_s, 0.2))
    assert cluster.starts("c")


@pytest.mark.proof_variants("one pool.*limits1|limits0-1")
@pytest.mark.proof_variants("two pools-300-limits0")
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("limits", [shared(concurrency_max=1, by=KEY), TaskLimits(60.0, by=KEY)])
@pytest.mark.parametrize("keys", [300, pytest.param(10_000, marks=pytest.mark.proof)])
def test_many_keys_cost_fewer_than_two_deliveries_per_start(make, nodes, limits, keys):
    cluster = make(limits, nodes=nodes, run_s=0.001)
    cluster.send(key for key in range(keys) for _ in range(4))
    cluster.run(300)
    assert len(cluster.starts()) == 4 * keys
    assert cluster.deliveries < 2 * 4 * keys
    assert not any(node.state.limits.skipped for node in cluster.nodes)


@pytest.mark.proof_variants("two pools")
def test_a_new_node_asks_once_for_each_key_that_waits_long_and_holds_none_of_their_calls(make):
    keys = 300
    cluster = make(shared(interval_s=3600.0, by=KEY), run_s=0.001)
    cluster.send(key for key in range(keys) for _ in range(2))
    cluster.run(10)
    cluster.nodes[0].kill()
    requests, deliveries = cluster.requests, cluster.deliveries

    cluster.nodes.append(node := Node(cluster))
    cluster.run(1)
    assert (len(node.state.limited), len(node.state.limits.skipped)) == (0, keys)

    claims = cluster.claims
    cluster.run(3500)
    assert (cluster.requests - requests, cluster.deliveries - deliveries, cluster.claims - claims) == (keys, keys, 0)

    cluster.run(100)
    gaps_s = [second - first for (first, _), (second, _) in map(cluster.starts, range(keys))]
    assert 3600 - 0.01 <= min(gaps_s) <= max(gaps_s) < 3601


def test_a_lane_that_opens_and_closes_beside_many_skipped_ones_does_no_work_for_those(make):
    keys = 3000
    cluster = make(TaskLimits(3600.0, by=KEY), run_s=0.001)
    cluster.send(key for key in range(keys) for _ in range(2))
    cluster.run(10)
    lane_changes = cluster.lane_changes

    cluster.send(["other"] * 2)
    cluster.run(0.1)
    limits = cluster.nodes[0].state.limits
    assert (len(limits.skipped), cluster.lane_changes - lane_changes) == (keys + 1, 1)
    assert limits.sweep_at > cluster.clock.monotonic() + 2


@pytest.mark.proof_variants("one pool-limits1|two pools-limits[02]")
@pytest.mark.parametrize("limits", [TaskLimits(0.5), TaskLimits(0.02), shared(concurrency_max=1)])
def test_a_limit_without_a_key_moves_each_message_once_and_keeps_their_order(make, limits):
    cluster = make(limits)
    cluster.send("a" * 200)
    cluster.send("a", "free")
    cluster.run(0.2)
    assert cluster.starts(task="free")
    for _ in range(100):
        cluster.send("a")
        cluster.run(0.03)
    cluster.run(160)
    numbers = [n for _, n in cluster.starts()]
    assert numbers == sorted(numbers)
    assert len(numbers) == 300
    assert cluster.deliveries <= 2.1 * 300
    assert all(b - a >= limits.interval_s - 0.002 for (a, _), (b, _) in pairwise(cluster.starts()))


def test_the_tasks_behind_a_purged_flood_start_at_their_rate(make):
    cluster = make(TaskLimits(0.1))
    cluster.send("a" * 2000)
    cluster.run(1)
    cluster.broker.admin.purge("q")
    cluster.send("b" * 30)
    cluster.run(2 + 3.1)  # those in line, and then these
    assert len(cluster.starts("b")) == 30


def test_a_raised_rate_reaches_a_skipped_lane_at_once(make):
    cluster = make(TaskLimits(3600.0))
    cluster.send("a" * 20)
    cluster.run(10)
    cluster.nodes[0].events.append(ev.RateLimitChanged("t", 0.0))
    cluster.run(0.1)
    assert len(cluster.starts()) == 20


@pytest.mark.parametrize("limits", [TaskLimits(0.5), shared(concurrency_max=1)])
def test_tenants_take_turns_under_a_shared_limit_which_holds_up_none_of_their_other_tasks(make, limits):
    cluster = make(limits, FAIR, run_s=0.5)
    cluster.send("a" * 500)
    cluster.run(5)
    cluster.send("b" * 3)
    cluster.send("a", "fair")
    cluster.run(0.6)
    assert cluster.starts(task="fair")
    cluster.run(6)
    assert len(cluster.starts("b")) == 3


@pytest.mark.proof_variants(r"-([3-57]|1\d)$")
@pytest.mark.parametrize("seed", range(12))
def test_an_order_survives_limits_prefetch_and_killed_nodes(make, seed):
    chance = random.Random(seed)
    limits = (None, TaskLimits(0.2), shared(concurrency_max=3))[seed % 3]
    policy = {"prefetch_multiplier": (None, 4)[seed % 2], "crash_limit": 1000}
    cluster = make(limits, ORDERED, nodes=3, run_s=chance.choice((0.01, 0.3)), **policy)
    for _ in range(20):
        cluster.send([chance.randrange(40) for _ in range(15)], knows_lanes=seed < 6)
        cluster.run(chance.random())
        if chance.random() < 0.3:
            chance.choice(cluster.nodes).kill()
            cluster.nodes.append(Node(cluster, **policy))
    cluster.run(100)
    ended = defaultdict(list)
    for _, what, _, key, n in cluster.log:
        if what == "-":
            ended[key].append(n)
    assert sum(map(len, ended.values())) == 300
    assert all(numbers == sorted(numbers) for numbers in ended.values())
    assert cluster.most_at_once() == 1


def test_tenants_get_equal_shares_of_a_full_pool_and_few_of_their_messages_are_handed_back(make):
    cluster = make(lane=FAIR, run_s=0.5)
    cluster.send("abc" * 700)
    cluster.run(3)
    cluster.deliveries = 0
    cluster.log.clear()
    for key in "defgh":
        cluster.send(key)
        cluster.run(0.7)
        assert cluster.starts(key)
    cluster.run(20)
    shares = [len(cluster.starts(key)) for key in "abc"]
    assert max(shares) - min(shares) <= 2
    assert cluster.deliveries < 2 * len(cluster.starts())


def test_an_ordered_message_is_not_acknowledged_early(make):
    cluster = make(lane=ORDERED, acks_late=False, run_s=1.0)
    cluster.send("aa")
    cluster.run(1.5)
    assert [t for t, _ in cluster.starts()] == [0.0, 1.0]


@pytest.mark.proof_variants("one pool-limits0|two pools-limits1")
@pytest.mark.parametrize("limits", [TaskLimits(0.5, by=KEY), shared(concurrency_max=1, by=KEY)])
def test_small_claims_for_a_limit_do_not_slow_other_tasks(make, limits):
    cluster = make(limits)
    cluster.send("a" * 1000)
    for n in range(20):
        cluster.run(0.173)
        cluster.send([n], "free")
        cluster.run(0)
        assert cluster.starts(n, "free")
    cluster.claims = 0
    cluster.send(["many"] * 1400, "free")
    cluster.run(2.1)  # 7 of the 8 slots suffice
    assert len(cluster.starts("many", "free")) == 1400
    assert cluster.claims < 140


@pytest.mark.proof_variants("two pools-limits1")
@pytest.mark.parametrize(("limits", "run_s"), [(TaskLimits(0.1), 8.0), (shared(concurrency_max=1), 40.0)])
def test_jobs_that_are_held_for_too_long_stay_ahead_of_the_backlog(make, limits, run_s):
    cluster = make(limits, run_s=run_s)
    for size in (1, 1, 60):
        cluster.send("a" * size)
        cluster.run(0.05)
    cluster.run(65 * run_s)
    assert [n for _, n in cluster.starts()] == list(range(62))


@pytest.mark.parametrize("knows_lanes", [True, False])
def test_nodes_that_differ_in_limit_by_do_not_pass_a_backlog_to_and_fro(make, knows_lanes):
    cluster = make(TaskLimits(10.0))
    cluster.tasks = {"t": TaskPolicy("t", limits=TaskLimits(10.0, by=KEY))}
    cluster.nodes.append(Node(cluster))
    cluster.send("ab" * 20, knows_lanes=knows_lanes)
    cluster.run(5)
    assert cluster.deliveries < 200
    cluster.run(300)
    assert len(cluster.starts()) == 40


@pytest.mark.parametrize(("answer_s", "rate_min"), [(0.002, 49), (0.05, 46)], ids=["near store", "distant store"])
def test_ten_nodes_without_lanes_use_a_global_rate_without_a_pause(answer_s, rate_min):
    task = TaskPolicy("t", limits=shared(interval_s=1 / 50))
    with closing(Cluster([task], 10, run_s=0.001, has_lanes=False, slots=1, answer_s=answer_s)) as cluster:
        cluster.send("a" * 1000)
        cluster.run(30)
        times = [t for t, _ in cluster.starts()]

    assert len(times) == 1000
    assert rate_min <= 999 / (times[-1] - times[0]) <= 50.1
    assert max(b - a for a, b in pairwise(times)) < 0.4
    assert cluster.deliveries < 6 * 1000


def test_a_worker_that_is_slower_than_the_rate_keeps_the_order(make):
    cluster = make(TaskLimits(0.02), run_s=1.0)
    for _ in range(5):
        cluster.send("a" * 18)
        cluster.run(0.01)
    cluster.run(15)
    assert [n for _, n in cluster.starts()] == list(range(90))


@pytest.mark.proof_variants("one pool-[37]")
@pytest.mark.proof_variants("two pools-[03]")
@pytest.mark.parametrize("run_s", [0.7, 3.0, 7.0])
def test_a_busy_worker_does_not_waste_the_tokens_of_a_global_rate(make, run_s):
    cluster = make(shared(interval_s=20.0, by=KEY), run_s=run_s)
    cluster.send("a" * 20)
    cluster.send(["many"] * int(SLOTS * 210 / run_s), "free")
    cluster.run(200)
    times = [t for t, _ in cluster.starts()]
    assert len(times) >= 200 // (20 + 2 * run_s)
    assert all(b - a >= 19.75 for a, b in pairwise(times))


@pytest.mark.parametrize("has_lanes", [True, False])
@pytest.mark.parametrize("run_s", [0.01, 0.2])
@pytest.mark.parametrize(
    "limits",
    [
        shared(concurrency_max=50),
        TaskLimits(0.01, by=KEY),
        shared(interval_s=0.01, by=KEY),
        shared(concurrency_max=1, by=KEY),
    ],
)
def test_a_search_for_coroutines_does_not_favour_the_limited_tasks_that_it_finds(limits, run_s, has_lanes):
    task = TaskPolicy("t", limits=limits)
    with closing(Cluster([task], 0, run_s, has_lanes=has_lanes, idle_pools=(IDLE_POOL,))) as cluster:
        for key in range(20):
            cluster.send([key], "free")
            cluster.send([key], knows_lanes=False)  # so that the broker delivers the two tasks alternately
        cluster.nodes.append(Node(cluster, slots=1))
        cluster.run(19.5 * run_s)
        assert len(cluster.starts(task="free")) == pytest.approx(10, abs=3)
        cluster.run(22 * run_s)
        assert [number for _, number in cluster.starts()] == list(range(1, 40, 2))
