"""Whole clusters under a fake clock: whatever goes wrong, the rules of safety and of promptness hold."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from celeriac._core.engine import plain
from simulation.seeds import FAILED
from simulation.simulator.cluster import simulate
from simulation.simulator.plan import MIXED_FROM, plan_of
from support.proof_size import sized

pytestmark = pytest.mark.slow

CHUNK = 100
"""Seeds per test: so many that the tests can be spread, so few that a failure names its neighbourhood."""


def assert_rules_hold(seeds) -> None:
    for seed in seeds:
        report = simulate(seed)
        assert not report.violations, report.text()


def _mostly_in_full_form(firsts):
    """The first range of seeds runs in `make test`, the others in `make proof`."""
    return [firsts[0], *(pytest.param(first, marks=pytest.mark.proof) for first in firsts[1:])]


@pytest.mark.parametrize("seed", sorted(FAILED))
def test_seeds_that_failed_before_now_pass(seed):
    assert_rules_hold([seed])


@pytest.mark.parametrize("first", _mostly_in_full_form(range(0, 1500, CHUNK)))
def test_a_cluster_loses_nothing_repeats_nothing_and_is_prompt(first):
    assert_rules_hold(range(first, first + CHUNK))


@pytest.mark.proof  # others test this on another store or pool
@pytest.mark.parametrize("first", _mostly_in_full_form(range(MIXED_FROM, MIXED_FROM + 500, CHUNK // 2)))
def test_a_cluster_with_several_pools_obeys_the_same_rules(first):
    assert_rules_hold(range(first, first + CHUNK // 2))


@pytest.mark.proof
@pytest.mark.parametrize("first", range(MIXED_FROM + 10_000, MIXED_FROM + 20_000, 250))
def test_ten_thousand_clusters_of_several_pools_lose_nothing(first):
    assert_rules_hold(range(first, first + sized(250, 50)))


@pytest.mark.proof
@pytest.mark.parametrize("first", range(10_000, 30_000, 500))
def test_twenty_thousand_clusters_lose_nothing(first):
    assert_rules_hold(range(first, first + sized(500, 100)))


@pytest.mark.parametrize("first", _mostly_in_full_form(range(MIXED_FROM, MIXED_FROM + 150, 15)))
def test_a_cluster_that_does_not_search_gives_up_only_promptness(first):
    costs = ("while a slot is idle", "was set aside for")
    for seed in range(first, first + 15):
        plan = plan_of(seed)
        report = simulate(seed, replace(plan, policy=replace(plan.policy, searches=False)))
        assert all(any(cost in violation for cost in costs) for violation in report.violations), report.text()


@pytest.mark.parametrize("first", _mostly_in_full_form(range(MIXED_FROM, MIXED_FROM + 1500, 50)))
def test_a_default_pool_that_starts_on_demand_gives_up_only_promptness(first):
    """A pool that is starting holds its first tasks, although another node may have a slot for them."""
    for seed in range(first, first + 50):
        plan = plan_of(seed)
        default, *others = plan.policy.pools
        if not others:
            continue
        pools = (replace(default, on_demand=True), *others)
        report = simulate(seed, replace(plan, policy=replace(plan.policy, pools=pools)))
        assert all("while a slot is idle" in violation for violation in report.violations), report.text()


def test_a_seed_always_gives_the_same_run():
    assert simulate(7).history == simulate(7).history


@pytest.mark.parametrize("seed", [*range(12), *range(MIXED_FROM, MIXED_FROM + 6)])
def test_a_cluster_has_the_same_history_without_batches(seed, monkeypatch):
    with_batches = simulate(seed).history
    monkeypatch.setattr(plain, "is_plain_task", lambda task: False)
    assert simulate(seed).history == with_batches


def test_the_simulated_clusters_cover_every_kind_of_fault():
    """The plans must not grow tame: each kind of trouble occurs in a handful of seeds."""
    seen = {fact.what for seed in range(60) for fact in simulate(seed).history}
    assert seen >= {
        "acked",
        "began",
        "buried",
        "cancelled",
        "child_died",
        "claimed",
        "concluding",
        "counted",
        "crashed",
        "cut",
        "exit",
        "interrupt",
        "kill",
        "knows_lost",
        "node_exited",
        "node_hung",
        "node_killed",
        "node_resumed",
        "recall",
        "requeued",
        "retire",
        "stale",
        "stop",
    }


@pytest.mark.proof  # others test this on another store or pool
def test_the_simulated_clusters_with_several_pools_cover_every_pool_event():
    seen = {fact.what for seed in range(MIXED_FROM, MIXED_FROM + 20) for fact in simulate(seed).history}
    assert seen >= {"aside", "concluding", "crashed", "interrupt", "resumes", "retire", "waits"}
