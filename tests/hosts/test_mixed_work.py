"""Countdowns, retries, a rate limit and long tasks on a RabbitMQ cluster, through maintenance and a partition."""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from hosts.network import Network
from hosts.servers import RabbitMq
from support.waiting import eventually
from support.workers import lines

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1200)]  # the first run installs the servers

_WAIT_S = 150.0
_LAST_WAIT_S = 400.0
"""A delay queue repeats an unconfirmed message after three minutes."""
_CALLS_PER_PHASE = 40
_PARTITION_S = 30.0
"""Twice the time after which the other nodes give one up."""


def test_mixed_work_through_a_rolling_drain_and_a_partition_has_no_loss_and_no_unmarked_repeat(
    network: Network, record_property
):
    def ledger(name: str) -> list:
        return [json.loads(line) for line in lines(network.folder / name)]

    def await_more_work() -> None:
        enough = len(ledger("ended")) + _CALLS_PER_PHASE
        eventually(lambda: len(ledger("ended")) >= enough, _WAIT_S, f"tasks end; see {network.folder}")

    rabbitmq = RabbitMq(network, net_ticktime_s=15)
    shutil.copy(Path(__file__).with_name("mixed_shop.py"), network.folder)
    workers = [network.add("worker1"), network.add("worker2")]
    client = network.add("client")
    for host in (*workers, client):
        host.environment["SHOP_BROKER"] = rabbitmq.url
    for worker in workers:
        worker.start(sys.executable, "-m", "celeriac", "-A", "mixed_shop", "worker", "-c", 4)
        eventually(lambda worker=worker: " ready" in worker.output(), _WAIT_S, f"ready in {worker.log}")
    client.start(sys.executable, "mixed_shop.py")
    await_more_work()

    for node in rabbitmq.hosts:
        node.run("rabbitmq-upgrade", "drain")
        await_more_work()
        node.run("rabbitmq-upgrade", "revive")
    network.cut(rabbitmq.leader_of("celery"), rabbitmq.hosts)
    time.sleep(_PARTITION_S)
    network.heal()
    await_more_work()

    (network.folder / "stop").touch()
    eventually((network.folder / "stopped").exists, _WAIT_S, "the client stops")
    confirmed = set(ledger("confirmed"))
    eventually(lambda: confirmed <= set(ledger("ended")), _LAST_WAIT_S, f"every task ends; see {network.folder}")
    starts = ledger("starts")
    unmarked = Counter((start["id"], start["retries"]) for start in starts if start["attempt"] == 1)
    record_property("confirmed", len(confirmed))
    record_property("repeats", len(starts) - len({(start["id"], start["retries"]) for start in starts}))
    assert [run for run, count in unmarked.items() if count > 1] == []
