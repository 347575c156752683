"""The guarantees on RabbitMQ in full size: `make proof`. Small forms: ``tests/integration/adapters/amqp``."""

from __future__ import annotations

import random

import pytest

from celeriac_conformance.chaos.runner import ChaosPlan, as_json, run
from celeriac_conformance.proxy import FaultyProxy
from support.proof_size import sized
from support.scenarios import (
    clients,
    clusters,
    dead_letters,
    kills,
    leaks,
    leases,
    network_faults,
    promptness,
    shutdown,
)
from support.scenarios.network_faults import proxy
from support.scenarios.stage import Stage, on_rabbitmq, on_rabbitmq_with_redis
from support.servers.rabbit import Vhost
from support.servers.rabbit_cluster import cluster
from support.waiting import SCALE

__all__ = ["proxy"]

pytestmark = [pytest.mark.proof, pytest.mark.timeout(7200)]


@on_rabbitmq
def test_two_hundred_faults_of_network_and_server_lose_nothing_and_work_is_taken_up(stage: Stage, proxy: FaultyProxy):
    network_faults.network_faults_lose_nothing(stage, proxy, faults=sized(200, 5), longest_s=30.0, seed=221)


@pytest.mark.parametrize("how", ["killed", "stopped"])
def test_work_goes_on_while_each_server_of_a_cluster_is_down_in_turn(stage: Stage, how: str):
    with cluster(stage.folder) as members:
        clusters.work_goes_on_without_each_server(stage, members, losses=sized(6, 3), kills=how == "killed", delay_s=3)


@on_rabbitmq
def test_sending_to_a_dead_server_fails_in_time_dozens_of_times(stage: Stage):
    network_faults.sending_to_a_dead_server_fails_in_time(stage, calls=sized(30, 3), timeout_s=1.0)


@on_rabbitmq_with_redis
def test_confirmed_messages_survive_fifty_server_kills(stage: Stage):
    network_faults.confirmed_tasks_survive_the_death_of_the_server(stage, rounds=sized(50, 3), seed=222)


@on_rabbitmq_with_redis
def test_many_connection_cuts_before_acknowledgements_record_one_completion_each(stage: Stage, proxy: FaultyProxy):
    network_faults.a_cut_between_the_end_of_a_task_and_its_acknowledgement_counts_once(
        stage, proxy, rounds=sized(40, 3)
    )


@on_rabbitmq
def test_ten_thousand_waits_end_while_connections_are_dropped_at_random(stage: Stage, proxy: FaultyProxy):
    network_faults.every_wait_ends(stage, proxy, waits=sized(10_000, 300), threads=16, seed=223)


@on_rabbitmq
def test_a_hundred_random_kills_during_ten_thousand_tasks(stage: Stage):
    kills.random_kills_lose_nothing(stage, tasks=sized(10_000, 500), kills=sized(100, 10), run_s=0.03, seed=224)


@pytest.mark.proof_variants("tree-sqlite|node-redis|main")
@on_rabbitmq_with_redis
@pytest.mark.parametrize("victim", ["tree", "node", "main"])
def test_unstarted_tasks_of_a_dead_worker_start_elsewhere(stage: Stage, victim: str):
    kills.unstarted_tasks_of_the_dead_start_elsewhere(stage, tasks=60, within_s=10, victim=victim)


@on_rabbitmq_with_redis
def test_ten_thousand_future_tasks_survive_fifty_rolling_kills(stage: Stage):
    # Each goes through as many queues of the server as its delay has bits.
    kills.future_tasks_fire_once(stage, tasks=sized(10_000, 500), kills=sized(50, 3), due_in_s=max(10.0, sized(120)))


@on_rabbitmq
def test_ten_minute_tasks_run_once(stage: Stage):
    leases.long_tasks_run_once(stage, lease_s=5, task_s=max(6.0, sized(600)))


@on_rabbitmq_with_redis
def test_a_long_storm_of_stops_repeats_nothing(stage: Stage):
    shutdown.stop_storm_repeats_nothing(stage, tasks=sized(10_000, 300), stops=sized(100, 6), run_s=0.02, seed=226)


@on_rabbitmq_with_redis
def test_confirmed_messages_of_a_hundred_dying_clients_are_stored(stage: Stage):
    clients.confirmed_is_stored(stage, clients=sized(100, 5), chance=random.Random(227))


@on_rabbitmq
def test_forty_dead_letters_are_found_and_revived(stage: Stage):
    dead_letters.dead_letters_are_found_and_revived(stage, letters=sized(40, 3))


@on_rabbitmq_with_redis
def test_hundreds_of_tasks_cancelled_without_workers_never_run(stage: Stage):
    dead_letters.cancelled_tasks_never_run(stage, tasks=sized(500, 5), workers=10)


@on_rabbitmq
def test_no_task_waits_while_a_slot_is_free_over_many_rounds(stage: Stage):
    promptness.nobody_waits_while_a_slot_is_free(stage, rounds=sized(100, 5), seed=228)


@pytest.mark.parametrize("inspector", ["sqlite", "redis", "rabbitmq"], indirect=True)
def test_an_urgent_task_behind_a_million_others_is_the_next_one(stage: Stage):
    promptness.an_urgent_task_is_the_next_one(stage, others=sized(1_000_000, 3000))


@pytest.mark.parametrize("kept", [False, True], ids=["ignored", "kept"])
@pytest.mark.parametrize("inspector", ["rabbitmq with rpc"], indirect=True)
def test_a_million_calls_with_unread_results_leak_nothing(stage: Stage, kept: bool):
    leaks.calls_leave_nothing_on_rabbitmq(stage, calls=sized(1_000_000, 5_000), kept=kept, growth_kib_max=4096)


@pytest.mark.parametrize("kind", ["classic", "quorum"])
@pytest.mark.parametrize(
    ("pool", "tasks", "workers"), [("prefork", 50_000, 8), ("threads", 10_000, 4), ("mixed", 10_000, 4)]
)
def test_a_kill_each_second_loses_nothing(rabbit_vhost: Vhost, kind: str, pool: str, tasks: int, workers: int):
    plan = ChaosPlan(
        url=rabbit_vhost.url(),
        tasks=sized(tasks, 10_000),  # enough for a dozen kills, of which some must hit work
        workers=workers,
        pool=pool,
        kill_each_s=1.0,
        recovery_max_s=10.0 * SCALE,
        seed=229,
        settings={"task_default_queue_type": kind},
    )
    outcome = run(plan)
    print(as_json(outcome, plan))
    assert outcome.report.problems == ()
    assert outcome.report.kills_felt
    assert outcome.report.lost == 0
    assert outcome.report.succeeded + outcome.report.given_up == plan.tasks
