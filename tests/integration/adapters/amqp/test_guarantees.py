"""No task is lost on RabbitMQ in network faults and server crashes. See also `test_guarantees_workers`."""

from __future__ import annotations

import pytest

from celeriac_conformance.proxy import FaultyProxy
from support.scenarios import network_faults
from support.scenarios.network_faults import proxy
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

__all__ = ["empty_stage", "folder", "inspector", "jobs", "proxy"]


@pytest.mark.proof
@on_rabbitmq
def test_no_task_is_lost_in_network_and_server_faults_and_workers_resume(stage: Stage, proxy: FaultyProxy):
    network_faults.network_faults_lose_nothing(stage, proxy, faults=20, longest_s=3.0, seed=21)


@pytest.mark.proof
@on_rabbitmq_with_rpc
def test_sending_to_a_dead_server_fails_in_time_every_time(stage: Stage):
    network_faults.sending_to_a_dead_server_fails_in_time(stage, calls=3, timeout_s=1.0)


@pytest.mark.proof
@on_rabbitmq_with_redis
def test_no_confirmed_message_is_lost_when_the_server_is_killed_during_a_burst(stage: Stage):
    network_faults.confirmed_tasks_survive_the_death_of_the_server(stage, rounds=2, seed=22)


@on_rabbitmq_with_redis
def test_a_completion_is_recorded_once_if_the_connection_is_cut_before_the_ack(stage: Stage, proxy: FaultyProxy):
    network_faults.a_cut_between_the_end_of_a_task_and_its_acknowledgement_counts_once(stage, proxy, rounds=4)


@pytest.mark.proof
@on_rabbitmq
def test_every_wait_ends_while_connections_are_dropped_at_random(stage: Stage, proxy: FaultyProxy):
    network_faults.every_wait_ends(stage, proxy, waits=200, threads=8, seed=23)


@on_rabbitmq_with_redis
def test_a_task_whose_worker_dies_four_times_is_a_dead_letter_and_others_run_once(stage: Stage):
    # A crash soon after the first delivery goes uncounted, so it takes four instead of three.
    network_faults.a_node_that_dies_with_its_task_again_and_again_is_given_up(stage, lease_s=1.5, deaths=4)
