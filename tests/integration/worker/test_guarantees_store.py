"""State that outlives every process lies in the store, and weighs nothing in workers."""

from __future__ import annotations

import pytest

from support.scenarios import dead_letters, footprint
from support.scenarios.stage import Stage, empty_stage, inspector, on_all_stores

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "inspector"]


@pytest.mark.proof_variants("sqlite")
@on_all_stores
def test_dead_letters_are_found_and_revived_one_by_one_and_in_bulk(stage: Stage) -> None:
    dead_letters.dead_letters_are_found_and_revived(stage, letters=4)


@pytest.mark.proof_variants("sqlite")
@on_all_stores
def test_tasks_cancelled_without_workers_never_run(stage: Stage) -> None:
    dead_letters.cancelled_tasks_never_run(stage, tasks=5, workers=3)


@pytest.mark.proof
@on_all_stores
def test_tasks_due_next_week_use_no_worker_memory(stage: Stage) -> None:
    footprint.delayed_tasks_use_no_worker_memory(stage, tasks=20_000, watched_s=1.5, growth_kib_max=4096)
