"""One test for each fault in the guide "High availability"."""

from __future__ import annotations

import time

import pytest

from hosts.network import Network
from hosts.servers import MySql, Postgres, RabbitMq, Valkey
from hosts.workload import Workload

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1200)]  # the first run installs the servers

_CALL_S_MAX = 9.0
"""A call that is retried may take twice `broker_connection_timeout`."""


@pytest.fixture(params=[60, 15], ids=["default", "net_ticktime"])
def rabbitmq(request: pytest.FixtureRequest, network: Network) -> RabbitMq:
    """A cluster with the default settings, and one with those of the guide."""
    return RabbitMq(network, net_ticktime_s=request.param)


def test_postgresql_goes_on_with_the_promoted_standby(network: Network, workload: Workload):
    servers = Postgres(network)
    workload.start(servers)
    servers.primary.silence()
    workload.fault_began()
    servers.promote()
    recovery = workload.await_recovery(since=time.monotonic())
    newcomer = network.add("newcomer")
    workload.start_client(newcomer)
    workload.await_new_task("finished", newcomer)
    workload.finish()
    assert recovery.sending_s < 15
    assert recovery.workers_s < 15


def test_mysql_gives_the_tasks_of_a_vanished_worker_to_another(network: Network, workload: Workload):
    server = MySql(network)
    workload.start(server)
    lost = workload.workers.pop()
    server.catch_in_transaction(lost)
    lost.power_off()
    workload.fault_began()
    recovery = workload.await_recovery(since=workload.fault_at)
    workload.finish()
    assert recovery.all_results_s < 30


def test_redis_cluster_goes_on_when_the_only_node_in_the_url_dies(network: Network, workload: Workload):
    servers = Valkey(network)
    workload.start(servers)
    servers.primary.power_off()
    workload.fault_began()
    servers.await_election()
    recovery = workload.await_recovery(since=time.monotonic())
    workload.finish()
    assert recovery.sending_s < 15
    assert recovery.workers_s < 15


def test_redis_cluster_is_followed_away_from_a_primary_in_the_minority(network: Network, workload: Workload):
    servers = Valkey(network)
    workload.start(servers)
    network.cut(servers.primary, servers.hosts)
    workload.fault_began()
    recovery = workload.await_recovery(since=workload.fault_at)
    network.heal()
    workload.finish()
    assert recovery.sending_s < 40
    assert recovery.workers_s < 40


def test_rabbitmq_goes_on_when_the_leader_of_the_queue_is_silent(workload: Workload, rabbitmq: RabbitMq):
    workload.start(rabbitmq)
    rabbitmq.leader_of("celery").silence()
    workload.fault_began()
    recovery = workload.await_recovery(since=workload.fault_at)
    workload.finish()
    assert recovery.sending_s < 25
    assert recovery.results_s < 40


def test_rabbitmq_is_followed_away_from_a_node_in_the_minority(
    network: Network, workload: Workload, rabbitmq: RabbitMq
):
    workload.start(rabbitmq)
    network.cut(rabbitmq.leader_of("celery"), rabbitmq.hosts)
    workload.fault_began()
    recovery = workload.await_recovery(since=workload.fault_at)
    network.heal()
    workload.finish()
    assert recovery.sending_s < 40
    assert recovery.workers_s < 40


def test_rabbitmq_calls_keep_their_timeout_while_they_create_quorum_queues(
    network: Network, workload: Workload, rabbitmq: RabbitMq
):
    workload.start(rabbitmq)
    rabbitmq.hosts[-1].silence()
    workload.fault_began()
    # It needs a reply queue and, as the first with a countdown, the delay queues.
    newcomer = network.add("newcomer")
    workload.start_client(newcomer, countdown_s=1)
    workload.report("sending_s", round(workload.await_new_task("confirmed", newcomer) - workload.fault_at, 1))
    workload.report("results_s", round(workload.await_new_task("finished", newcomer) - workload.fault_at, 1))
    workload.finish()
    assert workload.longest_call_s() < _CALL_S_MAX


def test_a_worker_whose_clock_is_ahead_answers_and_ignores_stale_commands(network: Network, workload: Workload):
    _, ahead = workload.workers
    ahead.set_clock_ahead(seconds=5)
    workload.start(Valkey(network))
    workload.fault_began()
    workload.await_recovery(since=workload.fault_at)
    everyone = "['celery@worker1', 'celery@worker2']"
    assert workload.evaluate("sorted(name for reply in app.control.ping(timeout=1) for name in reply)") == everyone
    assert workload.evaluate("sorted(app.control.inspect(timeout=1).active_queues())") == everyone
    ahead.signal("STOP")
    workload.evaluate("app.control.cancel_consumer('celery', destination=['celery@worker2'], reply=True, timeout=0.1)")
    time.sleep(3)  # a command is accepted for two seconds after it has expired
    ahead.signal("CONT")
    workload.finish()
    assert workload.evaluate("len(app.control.inspect(timeout=1).active_queues()['celery@worker2'])") == "1"
    assert "clock" in ahead.output()
