"""What one worker does at once."""

from __future__ import annotations

import pytest

from support.scenarios import concurrency
from support.scenarios.stage import Stage, empty_stage, inspector

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "inspector"]


@pytest.mark.proof
def test_two_thousand_waits_of_a_second_are_done_by_one_worker_at_once(stage: Stage) -> None:
    concurrency.many_waits_at_once(stage, tasks=2_000, wait_s=1.0, within_s=4)
