"""No task is lost on RabbitMQ when workers and clients are killed or stopped, and urgent tasks start promptly."""

from __future__ import annotations

import random

import pytest

from support.scenarios import clients, dead_letters, kills, leases, promptness, shutdown
from support.scenarios.stage import (
    Stage,
    empty_stage,
    inspector,
    on_rabbitmq,
    on_rabbitmq_with_redis,
    on_rabbitmq_with_rpc,
)
from support.workers import folder, jobs

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "folder", "inspector", "jobs"]


@pytest.mark.proof
@on_rabbitmq
def test_no_task_is_lost_in_random_kills(stage: Stage):
    kills.random_kills_lose_nothing(stage, tasks=300, kills=6, run_s=0.03, seed=24)


@pytest.mark.proof
@on_rabbitmq_with_redis
@pytest.mark.parametrize("victim", ["tree", "node"])
def test_unstarted_tasks_of_a_dead_worker_start_elsewhere(stage: Stage, victim: str):
    kills.unstarted_tasks_of_the_dead_start_elsewhere(stage, tasks=30, within_s=10, victim=victim)


@pytest.mark.proof  # test_delayed_tasks_stay_in_the_store_and_survive_restarts kills at a chosen point
@pytest.mark.proof
@on_rabbitmq_with_redis
def test_future_tasks_survive_rolling_kills_and_fire_once(stage: Stage):
    kills.future_tasks_fire_once(stage, tasks=60, kills=3, due_in_s=8)


@on_rabbitmq_with_rpc
def test_long_tasks_run_once(stage: Stage):
    leases.long_tasks_run_once(stage, lease_s=1, task_s=4)


@pytest.mark.proof
@on_rabbitmq_with_redis
def test_a_storm_of_stops_loses_and_repeats_nothing(stage: Stage):
    shutdown.stop_storm_repeats_nothing(stage, tasks=300, stops=5, run_s=0.02, seed=26)


@pytest.mark.proof
@on_rabbitmq_with_redis
def test_no_confirmed_message_is_lost_when_the_client_is_killed(stage: Stage):
    clients.confirmed_is_stored(stage, clients=5, chance=random.Random(27))


@pytest.mark.proof  # others test this on another store or pool
@on_rabbitmq_with_redis
def test_dead_letters_are_found_and_revived_one_by_one_and_in_bulk(stage: Stage):
    dead_letters.dead_letters_are_found_and_revived(stage, letters=3)


@on_rabbitmq_with_redis
def test_tasks_cancelled_without_workers_never_run(stage: Stage):
    dead_letters.cancelled_tasks_never_run(stage, tasks=5, workers=3)


@pytest.mark.proof
@on_rabbitmq_with_redis
def test_an_urgent_task_behind_thousands_of_others_is_the_next_one(stage: Stage):
    promptness.an_urgent_task_is_the_next_one(stage, others=3000)


@pytest.mark.proof
@on_rabbitmq_with_rpc
def test_no_task_waits_while_a_slot_is_free(stage: Stage):
    promptness.nobody_waits_while_a_slot_is_free(stage, rounds=3, seed=28)
