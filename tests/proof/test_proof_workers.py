"""The guarantees in full size: `make proof`. Each has its small form in ``tests/integration/worker``."""

from __future__ import annotations

import random

import pytest

from support.proof_size import SIZE, sized
from support.scenarios import clients, dead_letters, faults, footprint, kills, leases, promptness, shutdown
from support.scenarios.stage import Stage, on_all_stores
from support.waiting import SCALE

pytestmark = [pytest.mark.proof, pytest.mark.timeout(3600)]


@on_all_stores
def test_ten_minute_tasks_run_once_under_a_lease_of_five_seconds(stage: Stage) -> None:
    leases.long_tasks_run_once(stage, lease_s=5, task_s=max(6.0, 600 * SIZE))


@on_all_stores
def test_completions_are_recorded_once_when_nodes_stop_before_acknowledging(stage: Stage) -> None:
    leases.late_outcomes_of_a_stopped_node_are_dropped(stage, rounds=sized(20, 2), lease_s=2, seed=41)


@on_all_stores
def test_a_hundred_random_kills_during_ten_thousand_tasks(stage: Stage) -> None:
    kills.random_kills_lose_nothing(stage, tasks=sized(10_000, 500), kills=sized(100, 10), run_s=0.03, seed=42)


@on_all_stores
@pytest.mark.parametrize("victim", ["tree", "node", "main"])
def test_hundreds_of_unstarted_tasks_of_a_dead_worker_start_elsewhere(stage: Stage, victim: str) -> None:
    kills.unstarted_tasks_of_the_dead_start_elsewhere(stage, tasks=60, within_s=10, victim=victim)


@on_all_stores
def test_a_hundred_thousand_future_tasks_survive_fifty_rolling_kills(stage: Stage) -> None:
    kills.future_tasks_fire_once(stage, tasks=sized(100_000, 500), kills=sized(50, 3), due_in_s=max(10.0, 120 * SIZE))


@on_all_stores
def test_a_long_storm_of_stops_repeats_nothing(stage: Stage) -> None:
    shutdown.stop_storm_repeats_nothing(stage, tasks=sized(10_000, 300), stops=sized(100, 6), run_s=0.02, seed=44)


@on_all_stores
def test_tasks_that_fit_in_a_long_grace_period_finish_over_many_stops(stage: Stage) -> None:
    shutdown.stopping_finishes_what_fits(stage, grace_s=max(1.0, 10 * SIZE), rounds=sized(10, 4))


@on_all_stores
def test_confirmed_messages_of_a_hundred_dying_clients_are_stored(stage: Stage) -> None:
    clients.confirmed_is_stored(stage, clients=sized(100, 5), chance=random.Random(45))


@on_all_stores
def test_clients_die_while_they_wait(stage: Stage) -> None:
    clients.clients_die_anywhere(stage, rounds=sized(50, 3), chance=random.Random(46))


@pytest.mark.parametrize("fault", sorted(clients.FAULTS))
def test_sends_fail_in_time_while_the_store_is_down_for_a_minute(stage: Stage, fault: str) -> None:
    clients.sending_without_a_store_fails_in_time(stage, fault=fault, calls=sized(30, 3), absent_s=max(3.0, 60 * SIZE))


def test_ten_thousand_waits_end_while_the_database_is_locked_at_random(stage: Stage) -> None:
    clients.every_wait_ends(stage, waits=sized(10_000, 200), threads=16, seed=47)


@on_all_stores
def test_forty_dead_letters_are_found_and_revived(stage: Stage) -> None:
    dead_letters.dead_letters_are_found_and_revived(stage, letters=sized(40, 3))


@on_all_stores
def test_hundreds_of_tasks_cancelled_without_workers_never_run(stage: Stage) -> None:
    dead_letters.cancelled_tasks_never_run(stage, tasks=sized(500, 5), workers=10)


@on_all_stores
def test_no_child_idles_during_a_million_tasks(stage: Stage) -> None:
    kills.no_child_idles_while_work_waits(
        stage, tasks=sized(1_000_000, 10_000), kills=sized(1000, 3), import_s=1.0, idle_max_s=10, seed=48
    )


def test_a_minute_of_import_starts_fine(stage: Stage) -> None:
    footprint.slow_imports_start_fine(stage, import_s=max(2.0, 60 * SIZE))


@on_all_stores
def test_a_million_tasks_due_next_week_use_no_worker_memory(stage: Stage) -> None:
    footprint.delayed_tasks_use_no_worker_memory(
        stage, tasks=sized(1_000_000, 10_000), watched_s=max(2.0, 60 * SIZE), growth_kib_max=4096
    )


@on_all_stores
def test_no_task_waits_while_a_slot_is_free_over_many_rounds(stage: Stage) -> None:
    promptness.nobody_waits_while_a_slot_is_free(stage, rounds=sized(100, 5), seed=49)


def test_leases_survive_a_hundred_jumps_of_the_wall_clock(stage: Stage) -> None:
    chance = random.Random(50)
    jumps = [chance.randint(-40_000, 40_000) for _ in range(sized(100, 3))]
    faults.clock_jumps_do_no_harm(stage, jumps=jumps, lease_s=1, task_s=1.5 * SCALE)


def test_work_resumes_after_a_large_disk_was_full(stage: Stage) -> None:
    faults.a_full_disk_is_waited_out(stage, room_kib=sized(65_536, 8192), tasks=8)
