"""Calls that wait for a limit on a broker without lanes, where each returns to a worker from time to time."""

from __future__ import annotations

from contextlib import ExitStack, closing
from datetime import datetime, timezone
from functools import partial
from itertools import pairwise

import pytest

from celeriac._core.engine.events import PausesChanged
from celeriac._core.limits.buckets import corrected
from celeriac._core.limits.keys import key_of
from celeriac._core.limits.table import LimitTable, Override
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import KEY, Cluster, Node

pytestmark = pytest.mark.slow

ROUND_S = 300
"""The time in which a call that waits long returns about once, and a changed limit takes effect."""
LATE_MAX_S = 1.0
"""How long a token may go unused while nodes queue up for it."""


def rate(interval_s, **more):
    return TaskLimits(shared=(SharedLimit(f"each {interval_s}", interval_s=interval_s, by=KEY, **more),))


HOURLY = rate(3600.0)


@pytest.fixture
def make():
    with ExitStack() as stack:

        def make_cluster(nodes=1, **limits_of_tasks):
            tasks = [TaskPolicy(name, limits=limits) for name, limits in limits_of_tasks.items()]
            cluster = Cluster(tasks, nodes, run_s=0.01, has_lanes=False, defers_cheaply=False, lease_s=3.0)
            return stack.enter_context(closing(cluster))

        yield make_cluster


def arrive(cluster, tenants, calls=2, task="t"):
    """Send the calls of 400 tenants a second, as a real client does."""
    for first in range(0, tenants, 20):
        cluster.send((key for key in range(first, min(tenants, first + 20)) for _ in range(calls)), task)
        cluster.run(0.05)


def deliveries_in(cluster, for_s):
    before = cluster.deliveries
    cluster.run(for_s)
    return cluster.deliveries - before


def assert_on_time(cluster, keys, interval_s, count, task="t"):
    """Check that each key has had at least `count` starts, none of them early or late."""
    times = {key: [] for key in keys}
    for at, what, name, key, _ in cluster.log:
        if (what, name) == ("+", task):
            times[key].append(at)

    assert min(len(starts) for starts in times.values()) >= count
    gaps = [later - earlier for starts in times.values() for earlier, later in pairwise(starts)]
    assert interval_s - 0.08 <= min(gaps) <= max(gaps) <= interval_s + LATE_MAX_S


@pytest.mark.proof_variants("20000")
@pytest.mark.parametrize("tenants", [500, 2000, 20_000])
def test_tenants_that_wait_long_return_once_in_five_minutes_and_in_batches(make, tenants):
    cluster = make(t=HOURLY)
    arrive(cluster, tenants)
    cluster.run(20)
    transfers = cluster.transfers()
    assert deliveries_in(cluster, 2 * ROUND_S - 30) == 2 * tenants
    assert cluster.transfers() - transfers <= 2 * tenants / 4
    assert len(cluster.starts()) == tenants


def test_several_nodes_count_the_waiting_calls_that_have_gone_to_the_others(make):
    cluster = make(3, t=HOURLY)
    arrive(cluster, 900)
    # Each node also has to ask once for each key, which costs a delivery.
    assert deliveries_in(cluster, 3 * ROUND_S) <= 12 * 900


def test_a_node_that_knows_nothing_learns_of_the_long_waits_in_one_round(make):
    cluster = make(t=HOURLY)
    arrive(cluster, 600)
    cluster.run(30)
    cluster.nodes[0].kill()
    cluster.nodes.append(Node(cluster))
    assert deliveries_in(cluster, ROUND_S) <= 3 * 600
    assert deliveries_in(cluster, ROUND_S - 20) <= 600
    assert len(cluster.starts()) == 600


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("interval_s", [5.0, 60.0])
def test_a_long_line_of_one_key_returns_rarely_and_misses_no_token(make, interval_s, nodes):
    cluster = make(nodes, t=rate(interval_s))
    cluster.send("a" * 2000)
    cluster.run(ROUND_S + 2)
    assert deliveries_in(cluster, ROUND_S) <= 2 * 2000
    assert_on_time(cluster, "a", interval_s, count=0.95 * 2 * ROUND_S / interval_s)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_call_that_has_been_away_for_minutes_starts_with_its_token(make, nodes):
    cluster = make(nodes, t=rate(400.0))
    arrive(cluster, 600)
    cluster.run(402)
    assert_on_time(cluster, range(600), 400.0, count=2)


def test_calls_that_expire_before_their_token_do_not_keep_a_later_one_away(make):
    cluster = make(t=rate(60.0))
    cluster.send("a" * 600, expires=datetime.fromtimestamp(cluster.clock.wall() + 50, timezone.utc))
    cluster.send("a" * 2)
    cluster.run(122)
    assert_on_time(cluster, "a", 60.0, count=3)


@pytest.mark.parametrize("nodes", [1, 3])
def test_calls_that_wait_briefly_keep_their_rate_beside_those_that_wait_long(make, nodes):
    cluster = make(nodes, t=rate(0.1), u=HOURLY)
    arrive(cluster, 2000, task="u")
    cluster.send("a" * 300)
    cluster.run(32)
    assert_on_time(cluster, "a", 0.1, count=300)


@pytest.mark.parametrize(
    "limits", [rate(0.0, concurrency_max=1), rate(0.5, concurrency_max=1)], ids=["alone", "with a rate"]
)
def test_a_permit_that_comes_free_after_a_long_run_is_used_by_a_long_line(make, limits):
    cluster = make(2, t=limits)
    cluster.run_s = 60.0
    cluster.send("a" * 700)
    cluster.run(59)
    cluster.run_s = 0.5
    cluster.run(31)
    assert len(cluster.starts()) >= 40
    assert cluster.most_at_once() == 1


def test_a_refunded_cost_is_used_soon_beside_calls_that_wait_long(make):
    (budget,) = rate(1.0, cost=KEY[0]).shared
    cluster = make(t=TaskLimits(shared=(budget,)), u=HOURLY)
    arrive(cluster, 600, task="u")
    cluster.send([3600, 3600])
    cluster.run(30)
    assert len(cluster.starts()) == 1

    refund = partial(corrected, difference=-3599)
    LimitTable(cluster.store.kv).adjust_bucket(budget, key_of(3600, b"").digest, refund, cluster.clock.wall())
    cluster.run(12)
    assert len(cluster.starts()) == 2


def test_a_call_moves_up_within_five_minutes_if_those_ahead_of_it_are_gone(make):
    cluster = make(t=rate(5.0))
    cluster.send("a" * 600)
    cluster.run(21)
    cluster.nodes[0].kill()
    cluster.run(200)
    ahead = cluster.broker.take(["q"], 600, 0)
    assert 0 < len(ahead) < 590

    started_count = len(cluster.starts())
    cluster.nodes.append(Node(cluster))
    cluster.run(ROUND_S - 200)
    assert len(cluster.starts()) > started_count


def test_a_rate_for_each_worker_is_used_soon_by_a_further_worker(make):
    cluster = make(t=TaskLimits(3600.0, by=KEY))
    arrive(cluster, 600)
    cluster.run(30)
    cluster.nodes.append(Node(cluster))
    cluster.run(21)
    assert len(cluster.starts()) > 600 + 200


@pytest.mark.parametrize(("tenants", "within_s"), [(499, 12), (2000, ROUND_S)])
def test_a_raised_limit_takes_effect_within_the_stated_time(make, tenants, within_s):
    cluster = make(t=HOURLY)
    arrive(cluster, tenants)
    cluster.run(10)
    LimitTable(cluster.store.kv).change_override(HOURLY.shared[0].name, "", lambda _: Override(rate="100/s"))
    cluster.run(within_s)
    assert len(cluster.starts()) == 2 * tenants


@pytest.mark.proof_variants("20000")
@pytest.mark.parametrize(
    ("calls", "returns_max", "within_s"), [(499, 1000, 11), (2000, 0, ROUND_S), (20_000, 0, ROUND_S)]
)
def test_a_resumed_task_runs_within_the_stated_time(make, calls, returns_max, within_s):
    cluster = make(t=None)
    (node,) = cluster.nodes
    node.events.append(PausesChanged(frozenset("t")))
    cluster.send("a" * calls)
    cluster.run(11)
    assert deliveries_in(cluster, 20) <= returns_max

    node.events.append(PausesChanged(frozenset()))
    cluster.run(within_s)
    assert len(cluster.starts()) == calls


def test_changes_are_prompt_again_once_few_calls_wait(make):
    cluster = make(t=HOURLY, u=rate(100.0))
    arrive(cluster, 600, task="u")
    cluster.run(110)
    cluster.send("aa")
    cluster.run(20)
    LimitTable(cluster.store.kv).change_override(HOURLY.shared[0].name, "", lambda _: Override(rate="100/s"))
    cluster.run(12)
    assert len(cluster.starts()) == 2


def test_a_burst_that_passes_quickly_does_not_send_a_few_long_waits_away(make):
    cluster = make(t=HOURLY, fast=rate(0.02))
    arrive(cluster, 300)
    cluster.send("a" * 900, "fast")
    cluster.run(30)
    assert len(cluster.starts(task="fast")) == 900
    assert deliveries_in(cluster, 10) >= 300


@pytest.mark.parametrize(("calls", "expires_s", "held_s"), [(20, 8, 2), (700, 120, 26), (700, 120, 110), (2000, 40, 5)])
@pytest.mark.parametrize("obstacle", ["pause", "rate"])
def test_calls_that_stay_away_return_in_time_to_run_before_they_expire(make, obstacle, calls, expires_s, held_s):
    cluster = make(t=None if obstacle == "pause" else HOURLY)
    (node,) = cluster.nodes
    if obstacle == "pause":
        node.events.append(PausesChanged(frozenset("t")))
    cluster.send("a" * calls, expires=datetime.fromtimestamp(cluster.clock.wall() + expires_s, timezone.utc))
    cluster.run(held_s)
    assert len(cluster.starts()) <= 1

    if obstacle == "pause":
        node.events.append(PausesChanged(frozenset()))
    else:
        LimitTable(cluster.store.kv).change_override(HOURLY.shared[0].name, "", lambda _: Override(rate="1000/s"))
    cluster.run(expires_s - held_s)
    assert len(cluster.starts()) == calls
