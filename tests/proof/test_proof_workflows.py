"""What is promised of workflows, in full size: `make proof`. The small forms are in ``tests/integration/canvas``."""

from __future__ import annotations

import pytest

from support.proof_size import sized
from support.scenarios import chords
from support.workflows import flows, folder, on_stores, start

__all__ = ["flows", "folder", "start"]

pytestmark = [pytest.mark.proof, pytest.mark.timeout(7200)]


@on_stores
def test_ten_thousand_chords_of_a_hundred_fire_once_each(flows, start, folder) -> None:
    chords.every_chord_fires_once(flows, start, folder, chords=sized(10_000, 20), width=100, kills=sized(200, 4))


@on_stores
def test_a_chord_of_a_hundred_thousand_takes_time_and_memory_linear_in_its_width(flows, start) -> None:
    chords.a_wide_chord_costs_as_much_per_task_as_a_narrow_one(flows, start("-c", "1"), sized(100_000, 1_000))
