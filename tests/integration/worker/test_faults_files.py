"""Disks that fill and files that break, under running workers."""

from __future__ import annotations

import pytest

from support.scenarios import faults
from support.scenarios.stage import Stage, empty_stage, inspector

pytestmark = pytest.mark.slow

__all__ = ["empty_stage", "inspector"]


@pytest.mark.clean_store("removes the disk")
def test_a_full_disk_is_logged_and_work_resumes_when_space_is_free(stage: Stage) -> None:
    faults.a_full_disk_is_waited_out(stage, room_kib=8192, tasks=4)


def test_work_resumes_after_a_file_size_limit_is_lifted(stage: Stage) -> None:
    faults.a_file_size_limit_is_waited_out(stage, tasks=20)


@pytest.mark.never_rerun
@pytest.mark.clean_store("damages the store")
def test_a_running_worker_logs_database_damage_and_survives_it(stage: Stage) -> None:
    faults.damage_under_a_running_worker_is_logged(stage)


@pytest.mark.clean_store("damages the store")
def test_a_damaged_database_file_is_reported_at_start(stage: Stage) -> None:
    faults.a_damaged_file_at_start_is_reported(stage)
