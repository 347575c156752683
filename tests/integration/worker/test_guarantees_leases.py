"""A claim stays valid while its owner lives, and completions count once."""

from __future__ import annotations

import pytest

from support.scenarios import leases
from support.scenarios.stage import Stage, empty_stage, inspector, on_all_stores

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "inspector"]


@pytest.mark.proof_variants("sqlite")
@on_all_stores
def test_long_tasks_run_once_under_a_short_lease(stage: Stage) -> None:
    leases.long_tasks_run_once(stage, lease_s=1, task_s=4)


@pytest.mark.proof_variants("sqlite")
@on_all_stores
def test_a_completion_is_recorded_once_when_its_node_stops_before_acknowledging(stage: Stage) -> None:
    leases.late_outcomes_of_a_stopped_node_are_dropped(stage, rounds=2, lease_s=1, seed=1)
