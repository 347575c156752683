"""The shipped proof in full size; the small form is ``tests/integration/chaos/test_chaos.py``."""

from __future__ import annotations

import pytest

from celeriac_conformance.chaos.runner import ChaosPlan, as_json, run
from support.proof_size import sized
from support.waiting import SCALE

pytestmark = [pytest.mark.proof, pytest.mark.timeout(3600)]


@pytest.mark.parametrize(
    ("pool", "tasks", "workers"),
    [("prefork", 50_000, 8), ("threads", 10_000, 4), ("asyncio", 10_000, 4), ("mixed", 10_000, 4)],
)
@pytest.mark.parametrize("store", ["sqlite", "redis"])
def test_a_kill_each_second_loses_and_repeats_nothing(
    store: str, pool: str, tasks: int, workers: int, request: pytest.FixtureRequest
) -> None:
    """Mixed pools on Redis miss the bound on recovery, because they reorder a backlog. The guide to pools says so."""
    plan = ChaosPlan(
        url="" if store == "sqlite" else request.getfixturevalue("redis_url"),
        tasks=sized(tasks, 1_000 * workers),  # enough for several kills
        workers=workers,
        pool=pool,
        kill_each_s=1.0,
        recovery_max_s=10.0 * SCALE,
        seed=51,
    )
    outcome = run(plan)
    print(as_json(outcome, plan))
    assert (outcome.report.lost, outcome.report.doubled) == (0, 0)
    assert outcome.report.succeeded + outcome.report.given_up == plan.tasks
    assert outcome.report.problems == ()
