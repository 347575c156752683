"""Ending workers costs nothing."""

from __future__ import annotations

import pytest

from support.scenarios import shutdown
from support.scenarios.stage import Stage, empty_stage, inspector, on_all_stores

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "inspector"]


@pytest.mark.proof
@on_all_stores
def test_a_storm_of_stops_loses_and_repeats_nothing(stage: Stage) -> None:
    shutdown.stop_storm_repeats_nothing(stage, tasks=300, stops=8, run_s=0.02, seed=11)


@pytest.mark.proof
@on_all_stores
def test_tasks_that_fit_in_the_grace_period_finish_and_the_rest_are_requeued(stage: Stage) -> None:
    shutdown.stopping_finishes_what_fits(stage, grace_s=1.0, rounds=4)
