"""Nothing is lost on Redis: links that break, servers that die, clients that leave nothing behind."""

from __future__ import annotations

import random

import pytest

from celeriac_conformance.proxy import FaultyProxy
from support.scenarios import leaks, network_faults
from support.scenarios.inspectors import RedisInspector
from support.scenarios.network_faults import proxy
from support.scenarios.stage import Stage, empty_stage, inspector, on_redis
from support.workers import folder, jobs

__all__ = ["empty_stage", "folder", "inspector", "jobs", "proxy"]

pytestmark = [pytest.mark.slow, on_redis, pytest.mark.never_rerun]


@pytest.mark.proof
def test_faults_of_every_kind_of_network_and_server_lose_nothing_and_work_is_taken_up(stage: Stage, proxy: FaultyProxy):
    network_faults.network_faults_lose_nothing(stage, proxy, faults=20, longest_s=3.0, seed=21)


@pytest.mark.proof
def test_sending_to_a_dead_server_fails_in_time_every_time(stage: Stage):
    network_faults.sending_to_a_dead_server_fails_in_time(stage, calls=3, timeout_s=1.0)


@pytest.mark.proof
def test_confirmed_messages_survive_a_server_kill_during_a_burst(stage: Stage):
    network_faults.confirmed_tasks_survive_the_death_of_the_server(stage, rounds=3, seed=22)


def test_confirmed_tasks_run_once_after_their_server_was_killed(stage: Stage, inspector: RedisInspector):
    ids = [stage.jobs.trace.delay().id for _ in range(20)]
    inspector.server.kill()
    inspector.server.start()
    stage.start("-c", "1")
    stage.await_final(ids, 20)
    assert {task_id: len(runs) for task_id, runs in stage.runs().items()} == dict.fromkeys(ids, 1)


def test_a_connection_cut_before_the_acknowledgement_records_one_completion(stage: Stage, proxy: FaultyProxy):
    network_faults.a_cut_between_the_end_of_a_task_and_its_acknowledgement_counts_once(stage, proxy, rounds=4)


@pytest.mark.proof
def test_every_wait_ends_while_connections_are_dropped_at_random(stage: Stage, proxy: FaultyProxy):
    network_faults.every_wait_ends(stage, proxy, waits=300, threads=8, seed=23)


def test_a_task_that_kills_its_worker_is_given_up_after_three_crashes(stage: Stage):
    network_faults.a_node_that_dies_with_its_task_again_and_again_is_given_up(stage, lease_s=1.5)


@pytest.mark.proof
@pytest.mark.parametrize("kept", [False, True], ids=["ignored", "kept"])
def test_calls_with_unread_results_leak_nothing(stage: Stage, kept: bool):
    leaks.calls_that_nobody_waits_for_leave_nothing(stage, calls=10_000, kept=kept, growth_kib_max=2048)


@pytest.mark.proof
def test_programs_that_are_killed_while_they_ask_leave_nothing_behind(stage: Stage):
    leaks.requesters_that_die_leave_nothing(stage, askers=12, within_s=30, chance=random.Random(24))
