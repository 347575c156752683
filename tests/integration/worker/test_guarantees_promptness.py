"""Nobody waits in vain."""

from __future__ import annotations

import pytest

from support.scenarios import footprint, promptness
from support.scenarios.stage import Stage, empty_stage, inspector, on_all_stores

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "inspector"]


@pytest.mark.proof
@on_all_stores
def test_no_task_waits_while_a_slot_is_free(stage: Stage) -> None:
    promptness.nobody_waits_while_a_slot_is_free(stage, rounds=6, seed=8)


def test_a_slow_import_is_waited_for_however_children_start(stage: Stage) -> None:
    footprint.slow_imports_start_fine(stage, import_s=1.5)
