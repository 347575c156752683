"""The order of limited calls in a cluster of engines: priority first, then the turns of fair keys, then age."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from celeriac._core.limits.table import LimitTable
from celeriac._core.model.calls.policy import KeyArgument, SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import FAIR, KEY, ORDERED, Cluster, Node

pytestmark = pytest.mark.slow

NUMBER = (KeyArgument("number", 1),)
"""Each call has its own key under a limit by this argument, like the many accounts of one tenant."""

RATE = SharedLimit("provider", interval_s=0.1)
SLOW_RATE = SharedLimit("provider", interval_s=3.0)
FAST_RATE = SharedLimit("provider", interval_s=0.005)
PERMITS = SharedLimit("provider", concurrency_max=2)
ONE_PERMIT = SharedLimit("provider", concurrency_max=1)
LOCK = SharedLimit("lock", concurrency_max=1, by=KEY)
LOOSE = SharedLimit("each", concurrency_max=50, by=KEY)
ACCOUNT = SharedLimit("account", concurrency_max=1, by=NUMBER)
PRIORITIES = ("low", None, "high")


def shared(*limits):
    return TaskLimits(shared=limits)


# The limits of a task, the time of a run, and the starts in a second that they allow.
SCARCE = {
    "worker's rate": (TaskLimits(0.1), 0.01, 10),
    "rate": (shared(RATE), 0.01, 10),
    "slow rate": (shared(SLOW_RATE), 0.01, 1 / 3),
    "permits": (shared(PERMITS), 0.2, 10),
    "long runs": (shared(ONE_PERMIT), 3.0, 1 / 3),
    "rate and keys": (shared(RATE, LOOSE), 0.01, 10),
    "rate and locks": (shared(RATE, LOCK), 0.01, 10),
    "slow rate and locks": (shared(SLOW_RATE, LOCK), 0.01, 1 / 3),
    "permits and keys": (shared(PERMITS, LOOSE), 0.2, 10),
    "rate and accounts": (shared(RATE, ACCOUNT), 0.01, 10),
}


@pytest.fixture
def make():
    with ExitStack() as stack:

        def make_cluster(limits, run_s, nodes=1, lane=None, **options):
            tasks = [TaskPolicy(name, limits=limits, lane=lane) for name in "tu"]
            return stack.enter_context(closing(Cluster(tasks, nodes, run_s, **options)))

        yield make_cluster


def started(cluster):
    """Return the numbers of the calls in the order of their starts."""
    return [number for _, what, _, _, number in cluster.log if what == "+"]


def passed_by(cluster, key, wait_s, task="t"):
    """Send an urgent call, and return how many other calls start before it."""
    before = len(started(cluster))
    cluster.send([key], task, priority="high")
    number = next(cluster.ids) - 1
    cluster.run(wait_s)
    return started(cluster)[before:].index(number)


def assert_nothing_is_left(cluster):
    for node in cluster.nodes:
        limits = node.state.limits
        assert not any((node.state.limited, limits.permits, limits.suspended, limits.skipped))

    wanted = [(limit, "") for limit in cluster.tasks["t"].limits.shared if not limit.by]
    assert not any(bucket.record.running for bucket in LimitTable(cluster.store.kv).read_buckets(wanted))


@pytest.mark.parametrize("lane", [None, pytest.param(FAIR, marks=pytest.mark.proof)], ids=["plain", "fair"])
@pytest.mark.parametrize("kind", SCARCE)
def test_an_urgent_call_starts_next_whether_its_key_waits_or_not(make, kind, lane):
    limits, run_s, per_s = SCARCE[kind]
    cluster = make(limits, run_s, lane=lane)
    cluster.send([key for _ in range(3) for key in range(60)], priority="low")
    cluster.run(10.37 / per_s)

    passed = [passed_by(cluster, key, 6.37 / per_s) for key in (59, "new", 0, 30, "other")]

    assert max(passed) == 0


@pytest.mark.proof_variants("slow|long|keys|accounts")
@pytest.mark.parametrize("kind", [kind for kind in SCARCE if kind != "worker's rate"])
def test_an_urgent_call_passes_the_backlog_of_another_task_on_several_nodes(make, kind):
    limits, run_s, per_s = SCARCE[kind]
    cluster = make(limits, run_s, nodes=3)
    cluster.send([key for _ in range(3) for key in range(60)], priority="low")
    cluster.run(10.37 / per_s)

    passed = [passed_by(cluster, key, 12.37 / per_s, task="u") for key in ("a", "b", "c")]

    assert max(passed) <= (1 if "rate" in kind else 8)  # a node that waits for a permit polls


@pytest.mark.parametrize("kind", ["worker's rate", "rate", "permits", "rate and locks"])
def test_without_lanes_an_urgent_call_passes_those_that_the_node_holds_or_has_deferred(make, kind):
    limits, run_s, per_s = SCARCE[kind]
    cluster = make(limits, run_s, has_lanes=False)
    cluster.send([key for _ in range(5) for key in range(100)], priority="low")
    cluster.run(3.037)

    assert [passed_by(cluster, key, 6.37 / per_s) for key in (99, "new")] == [0, 0]


@pytest.mark.parametrize("run_s", [0.3, 3.0])
@pytest.mark.parametrize("other_task", ["t", "u"])
def test_urgent_calls_get_a_lock_before_the_backlog_of_its_key(make, run_s, other_task):
    cluster = make(shared(LOCK), run_s)
    cluster.send("a" * 10, priority="low")
    cluster.run(2.5 * run_s)
    cluster.send("a" * 3, other_task, priority="high")
    cluster.run(12 * run_s)

    assert started(cluster) == [0, 1, 2, 10, 11, 12, *range(3, 10)]


@pytest.mark.parametrize("run_s", [0.3, 3.0])
@pytest.mark.parametrize("limit", [LOCK, ONE_PERMIT], ids=["lock", "one permit"])
def test_an_urgent_call_gets_a_permit_that_another_node_keeps_using(make, limit, run_s):
    cluster = make(shared(limit), run_s)
    cluster.send("a" * 200, priority="low")
    cluster.run(2.5 * run_s)
    cluster.nodes.insert(0, Node(cluster, answer_s=0.01))  # it claims first, and asks later
    cluster.run(run_s)

    assert max(passed_by(cluster, "a", 8.3 * run_s) for _ in range(4)) <= 1 + 0.5 / run_s


def test_an_urgent_call_gets_the_next_slot_of_a_busy_node(make):
    cluster = make(shared(RATE, LOOSE), 1.0, slots=2)
    cluster.send("abc" * 30, priority="low")
    cluster.run(3.37)

    assert max(passed_by(cluster, key, 3.21) for key in "axbyc") <= 2  # it is claimed once the slots have come free


def test_an_urgent_call_that_waits_for_its_own_limit_leaves_the_shared_one_to_others(make):
    cluster = make(shared(RATE, SharedLimit("each", interval_s=1.0, by=KEY)), 0.01)
    cluster.send("a" * 50, priority="high")
    cluster.send([key for key in range(50) for _ in range(3)], priority="low")
    cluster.run(10)

    assert len(cluster.starts("a")) >= 9
    assert len(cluster.starts()) >= 98


def test_an_ordered_call_has_the_default_priority(make):
    cluster = make(shared(RATE), 0.01, nodes=0)
    cluster.tasks["u"] = TaskPolicy("u", limits=shared(RATE), lane=ORDERED)
    cluster.nodes.append(Node(cluster, default_priority="low"))
    cluster.send("abc" * 30, "u")
    cluster.send("a" * 90, "t", priority="low")
    cluster.run(4)

    assert len(cluster.starts(task="t")) >= 9


def play(cluster, chance, per_s, keys, kills=False):
    """Send bursts of calls. Return when each was sent, its priority and its key, by its number."""
    calls = {}
    for _ in range(12):
        priority = chance.choice(PRIORITIES)
        burst = [chance.randrange(keys) for _ in range(chance.choice((1, 3, 25)))]
        calls |= {
            len(calls) + index: (cluster.clock.monotonic(), PRIORITIES.index(priority), key)
            for index, key in enumerate(burst)
        }
        cluster.send(burst, priority=priority, knows_lanes=chance.random() < 0.7)
        cluster.run(chance.random() * 6 / per_s)

        if kills and chance.random() < 0.3:
            chance.choice(cluster.nodes).kill(keeps_permits=True)
            cluster.nodes.append(Node(cluster, crash_limit=1000, lease_s=3.0))

    cluster.run(len(calls) * 1.2 / per_s + 40)
    return calls


@pytest.mark.proof_variants(r"-([1-9]|\d\d)$|long runs")
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("kind", [kind for kind in SCARCE if kind != "slow rate and locks"])
def test_no_call_starts_while_a_more_urgent_one_waits_for_the_same_limit(make, kind, seed):
    limits, run_s, per_s = SCARCE[kind]
    chance = random.Random(seed)
    cluster = make(limits, run_s, lane=chance.choice((None, FAIR)))
    calls = play(cluster, chance, per_s, keys=chance.choice((1, 5, 80)))

    start_times = {number: at for at, number in cluster.starts()}
    assert start_times.keys() == calls.keys()
    for number, at in start_times.items():
        # A permit is granted up to 20 ms before its start.
        waiting = [other for other, (sent_at, _, _) in calls.items() if sent_at < at - 0.03 and start_times[other] > at]
        assert all(calls[other][1] <= calls[number][1] for other in waiting), f"call {number} at {at} s"
    assert_nothing_is_left(cluster)


@pytest.mark.proof_variants(r"-([1-9]|\d\d)$")
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("kind", ["worker's rate", "rate", "permits", "rate and locks"])
def test_the_calls_of_one_key_and_priority_keep_their_order(make, kind, seed):
    limits, run_s, per_s = SCARCE[kind]
    chance = random.Random(seed)
    cluster = make(limits, run_s, lane=FAIR)
    send = cluster.send
    cluster.send = lambda burst, priority, knows_lanes: send(burst, priority=priority)
    calls = play(cluster, chance, per_s, keys=3)

    for line in {call[1:] for call in calls.values()}:
        numbers = [number for number in started(cluster) if calls[number][1:] == line]
        assert numbers == sorted(numbers)


@pytest.mark.proof_variants(r"-([1-9]|\d\d)$")
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("has_lanes", [True, False])
@pytest.mark.parametrize("kind", ["permits and keys", "rate and locks"])
def test_every_call_runs_and_no_permit_is_left_although_nodes_are_killed(make, kind, has_lanes, seed):
    limits, run_s, per_s = SCARCE[kind]
    chance = random.Random(seed)
    cluster = make(limits, run_s, nodes=3, has_lanes=has_lanes, crash_limit=1000, lease_s=3.0)
    calls = play(cluster, chance, per_s, keys=chance.choice((1, 5, 80)), kills=True)

    assert {number for _, what, _, _, number in cluster.log if what == "-"} == calls.keys()
    assert_nothing_is_left(cluster)


def test_no_key_starves_within_a_priority_while_urgent_calls_keep_arriving(make):
    cluster = make(shared(RATE, LOCK), 0.01)
    cluster.send([key for key in range(60) for _ in range(5)], priority="low")
    for second in range(26):
        cluster.send([f"urgent {second} {index}" for index in range(5)], priority="high")
        cluster.run(1)

    counts = [len(cluster.starts(key)) for key in range(60)]
    assert min(counts) >= 1
    assert max(counts) <= 3


def shares_of(cluster, tenants, weights, starts, per_s):
    """Return the starts of each tenant, while all of them have a backlog."""
    for node in cluster.nodes:
        node.weigh(weights)
    total = sum(weights.get(tenant, 1) for tenant in range(tenants))
    for tenant in range(tenants):
        cluster.send([tenant] * int(2 * starts * weights.get(tenant, 1) / total + 10))

    cluster.run(0.4 * starts / per_s)
    cluster.log.clear()
    cluster.run(starts / per_s)
    return Counter(key for _, what, _, key, _ in cluster.log if what == "+")


@pytest.mark.proof_variants("-2$|^(worker's rate|permits|permits and keys|rate and accounts|fast)-40")
@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("tenants", [3, 40])
@pytest.mark.parametrize(
    "kind",
    ["worker's rate", "rate", "permits", "rate and locks", "permits and keys", "rate and accounts", "fast", "slots"],
)
def test_weights_hold_under_a_limit(make, kind, tenants, nodes):
    kinds = SCARCE | {"fast": (shared(FAST_RATE, LOOSE), 0.001, 200), "slots": (shared(LOOSE), 0.8, 10 * nodes)}
    limits, run_s, per_s = kinds[kind]
    cluster = make(limits, run_s, nodes=nodes, lane=FAIR)
    per_s *= nodes if kind == "worker's rate" else 1

    starts = 10 * (tenants + 2) * (5 if kind == "fast" else 1)  # there, a grant has up to five permits
    starts = max(starts, 150)

    shares = shares_of(cluster, tenants, {0: 3}, starts, per_s)

    assert shares.total() >= 0.93 * starts
    others = (shares.total() - shares[0]) / (tenants - 1)
    assert shares[0] / others == pytest.approx(3, rel=0.1), shares


@pytest.mark.proof_variants("-2$")
@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("limits", [shared(FAST_RATE), shared(FAST_RATE, LOOSE)], ids=["one line", "keys"])
def test_many_tenants_get_their_shares_of_a_high_rate_within_a_thousand_starts(make, limits, nodes):
    cluster = make(limits, 0.001, nodes=nodes, lane=FAIR)

    shares = shares_of(cluster, 40, {0: 3}, 1008, 200)

    assert shares.total() >= 1000
    # Each node has its own turns, so the window can cut a turn on each.
    assert shares[0] / shares.total() == pytest.approx(3 / 42, rel=0.05 * nodes), shares
    assert min(shares[tenant] for tenant in range(40)) >= (23 if nodes == 1 else 15), shares


@pytest.mark.parametrize("accounts", [20, 300])
def test_a_tenant_with_many_accounts_gets_one_share_of_a_limit(make, accounts):
    cluster = make(shared(RATE, ACCOUNT), 0.01, lane=FAIR)
    cluster.send(["big"] * accounts)
    cluster.run(0.5)
    cluster.log.clear()
    cluster.send(["small"] * 5)
    cluster.run(1.3)

    assert len(cluster.starts("small")) == 5
    assert len(cluster.starts("big")) >= 5
