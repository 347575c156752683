"""The guarantees on Redis in full size: `make proof`. Small forms: ``tests/integration/adapters/redis``."""

from __future__ import annotations

import random

import pytest

from celeriac_conformance.proxy import FaultyProxy
from support.proof_size import sized
from support.scenarios import leaks, network_faults
from support.scenarios.network_faults import proxy
from support.scenarios.stage import Stage, on_redis

__all__ = ["proxy"]

pytestmark = [pytest.mark.proof, pytest.mark.timeout(7200), on_redis]


def test_two_hundred_faults_of_network_and_server_lose_nothing_and_work_is_taken_up(stage: Stage, proxy: FaultyProxy):
    network_faults.network_faults_lose_nothing(stage, proxy, faults=sized(200, 5), longest_s=30.0, seed=121)


def test_sending_to_a_dead_server_fails_in_time_dozens_of_times(stage: Stage):
    network_faults.sending_to_a_dead_server_fails_in_time(stage, calls=sized(30, 3), timeout_s=5.0)


def test_a_send_to_a_dead_server_fails_within_a_one_second_timeout(stage: Stage):
    network_faults.sending_to_a_dead_server_fails_in_time(stage, calls=sized(30, 3), timeout_s=1.0, late_s=0.2)


def test_confirmed_messages_survive_fifty_server_kills(stage: Stage):
    network_faults.confirmed_tasks_survive_the_death_of_the_server(stage, rounds=sized(50, 3), seed=122)


def test_many_connection_cuts_before_acknowledgements_record_one_completion_each(stage: Stage, proxy: FaultyProxy):
    network_faults.a_cut_between_the_end_of_a_task_and_its_acknowledgement_counts_once(
        stage, proxy, rounds=sized(40, 3)
    )


def test_ten_thousand_waits_end_while_connections_are_dropped_at_random(stage: Stage, proxy: FaultyProxy):
    network_faults.every_wait_ends(stage, proxy, waits=sized(10_000, 300), threads=16, seed=123)


def test_a_task_that_takes_its_worker_down_is_given_up_under_the_usual_lease(stage: Stage):
    network_faults.a_node_that_dies_with_its_task_again_and_again_is_given_up(stage, lease_s=6.0)


@pytest.mark.parametrize("kept", [False, True], ids=["ignored", "kept"])
def test_a_million_calls_with_unread_results_leak_nothing(stage: Stage, kept: bool):
    leaks.calls_that_nobody_waits_for_leave_nothing(
        stage, calls=sized(1_000_000, 20_000), kept=kept, growth_kib_max=4096
    )


def test_a_thousand_programs_that_are_killed_while_they_ask_leave_nothing_behind(stage: Stage):
    leaks.requesters_that_die_leave_nothing(stage, askers=sized(1000, 16), within_s=60, chance=random.Random(124))
