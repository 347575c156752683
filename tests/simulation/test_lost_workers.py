"""Clusters whose store knows of running tasks only from reports, and in which timers and wakeups get lost."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from celeriac._core.engine import arrivals
from celeriac._core.model.calls.policy import EnginePolicy, PoolPolicy
from simulation.simulator.cluster import Cluster, Report, simulate
from simulation.simulator.plan import MIXED_FROM, Fault, Plan, TaskPlan, plan_of
from simulation.simulator.promptness import READY_WAIT_S, WAKEUP_BOUND_S

pytestmark = pytest.mark.slow

POOLS = {"prefork": PoolPolicy("prefork", 4), "threads": PoolPolicy("threads", 1, 8, kills=False)}


def make_plan(seed: int, policy: EnginePolicy, tasks: list[TaskPlan], **changes) -> Plan:
    plan = Plan(seed, policy, 1, tuple(tasks), (), 6.0, deaths_are_seen=True, max_tasks_per_child=None, crowded=False)
    return replace(plan, **changes)


def simulate_killer(seed: int, pool: str = "prefork", crash_limit: int = 3) -> Report:
    """Send a task that kills its node while one neighbour has been reported as running, and another has not."""
    policy = EnginePolicy((POOLS[pool],), reports_runs=True, crash_limit=crash_limit)
    tasks = [
        TaskPlan("old", "late", 0.5, 4.0),
        TaskPlan("young", "late", 3.0, 1.5),
        TaskPlan("killer", "late", 3.0, 0.05, course="kill_node"),
    ]
    return simulate(seed, make_plan(seed, policy, tasks, nodes=1 + seed % 2))


def tasks_of(report: Report, what: str) -> list[str]:
    return [fact.task for fact in report.history if fact.what == what]


@pytest.mark.parametrize("crash_limit", [2, 3, 5])
@pytest.mark.parametrize("pool", POOLS)
def test_a_task_that_kills_nodes_at_once_becomes_a_dead_letter(pool, crash_limit):
    for seed in range(6):
        report = simulate_killer(seed, pool, crash_limit)
        assert not report.violations, report.text()
        assert "killer" in tasks_of(report, "buried")
        assert tasks_of(report, "began").count("killer") == crash_limit + 1


def test_without_start_records_such_a_task_kills_node_after_node(monkeypatch):
    monkeypatch.setattr(arrivals, "is_from_lost_worker", lambda _history: False)
    assert tasks_of(simulate_killer(0), "began").count("killer") > 7


def test_tasks_that_had_not_started_do_not_become_dead_letters_with_it():
    policy = EnginePolicy((PoolPolicy("prefork", 1),), reports_runs=True, prefetch_multiplier=4)
    waiting = [TaskPlan(f"waiting{number}", "late", 0.6, 1.5) for number in range(3)]
    tasks = [TaskPlan("killer", "late", 0.5, 0.3, course="kill_node"), *waiting]

    report = simulate(1, make_plan(1, policy, tasks))

    assert not report.violations, report.text()
    assert tasks_of(report, "buried") == ["killer"]


@pytest.mark.parametrize("pool", POOLS)
def test_tasks_that_two_deploys_have_killed_run_together_again(pool):
    kills = (Fault(3.0, "kill_all", 0, 0.0), Fault(9.0, "kill_all", 0, 0.0))
    policy = EnginePolicy((POOLS[pool],), reports_runs=True)
    tasks = [TaskPlan(f"long{number}", "late", 0.5, 8.0) for number in range(4)]

    report = simulate(1, make_plan(1, policy, tasks, faults=kills))

    assert not report.violations, report.text()
    assert len(tasks_of(report, "began")) == 3 * len(tasks)
    ends = [fact.at for fact in report.history if fact.what == "ended"]
    assert len(ends) == len(tasks)
    assert max(ends) - min(ends) < 1.0


def simulate_timers(seed: int, lost_wakeups: float) -> tuple[Report, float]:
    """Return a run of sparse countdowns in which nodes die, and the longest time from due to claimed."""
    chance = random.Random(seed)
    tasks = [
        TaskPlan(f"t{number}", "late", 1.0 + 4 * number, 0.01, delay_s=chance.uniform(0.5, 1)) for number in range(4)
    ]
    kills = tuple(Fault(task.at + 0.4, "kill_node", chance.randrange(3), 0.0) for task in tasks[:3])
    report = simulate(seed, make_plan(seed, EnginePolicy(), tasks, nodes=3, faults=kills, lost_wakeups=lost_wakeups))
    claimed_at = {fact.task: fact.at for fact in report.history if fact.what == "claimed"}
    return report, max(claimed_at.get(task.id, report.ended_at) - task.at - task.delay_s for task in tasks)


@pytest.mark.parametrize("lost_wakeups", [0.0, 1.0], ids=["dead timers", "lost wakeups"])
def test_a_task_that_nobody_wakes_up_for_is_late_by_at_most_the_bound(lost_wakeups):
    reports, delays_s = zip(*(simulate_timers(seed, lost_wakeups) for seed in range(10)), strict=True)
    assert [report.text() for report in reports if report.violations] == []
    assert READY_WAIT_S < max(delays_s) <= WAKEUP_BOUND_S


def test_the_checkers_notice_if_nobody_looks_for_missed_tasks(monkeypatch):
    monkeypatch.setattr(Cluster, "_look_for_missed", lambda _cluster, _node: None)
    assert any(simulate_timers(seed, lost_wakeups=1.0)[0].violations for seed in range(10))


@pytest.mark.parametrize("first", [0, MIXED_FROM])
@pytest.mark.parametrize("count", [25, pytest.param(400, marks=pytest.mark.proof)])
def test_all_rules_hold_with_reports_and_lost_wakeups(first, count):
    for seed in range(first, first + count):
        plan = plan_of(seed)
        kills = (Fault(1.2, "kill_all", 0, 0.0), Fault(4.0, "kill_all", 0, 0.0))
        policy = replace(plan.policy, reports_runs=True)
        report = simulate(seed, replace(plan, policy=policy, faults=plan.faults + kills, lost_wakeups=0.1))
        assert not report.violations, report.text()
