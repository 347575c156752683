"""Memory that ends, clocks that jump, and death in every place."""

from __future__ import annotations

import pytest

from support.scenarios import faults
from support.scenarios.stage import Stage, empty_stage, inspector
from support.waiting import SCALE

pytestmark = pytest.mark.slow

__all__ = ["empty_stage", "inspector"]


@pytest.mark.never_rerun
def test_a_leaking_task_that_the_kernel_kills_is_buried_alone(stage: Stage) -> None:
    faults.the_kernel_kills_the_leaking_child(stage, room_mb=150)


@pytest.mark.never_rerun
def test_a_leaking_task_that_a_watcher_kills_is_buried_alone(stage: Stage) -> None:
    faults.a_watcher_kills_the_leaking_child(stage, size_mb=150)


def test_a_task_that_hits_a_memory_limit_is_buried_alone(stage: Stage) -> None:
    faults.a_task_over_the_memory_limit_is_buried(stage, room_mb=100)


def test_jumps_of_the_wall_clock_do_not_end_a_lease(stage: Stage) -> None:
    # No stall outlasts this lease. On the wall clock it would end at the jump, and two sweeps fit into a task.
    faults.clock_jumps_do_no_harm(stage, jumps=[7200, -7200], lease_s=60, task_s=3)


@pytest.mark.proof
def test_leases_are_renewed_across_jumps_of_the_wall_clock(stage: Stage) -> None:
    faults.clock_jumps_do_no_harm(stage, jumps=[7200, -7200, 43200], lease_s=1, task_s=1.5 * SCALE)


@pytest.mark.proof_variants("idle|all")
@pytest.mark.never_rerun
@pytest.mark.parametrize("loaded", [False, True], ids=["idle", "loaded"])
@pytest.mark.parametrize("victim", ["child", "node", "main", "all"])
def test_any_death_at_any_moment_is_survived(stage: Stage, victim: str, loaded: bool) -> None:
    faults.any_death_at_any_moment(stage, victim=victim, loaded=loaded)
