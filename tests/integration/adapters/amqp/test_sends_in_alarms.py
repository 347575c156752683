"""A send from a task waits for the end of a resource alarm, and each of its messages is then stored once."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from celeriac.exceptions import BrokerUnavailable, SoftTimeLimitExceeded, TimeLimitExceeded
from celeriac.result import AsyncResult
from support.paths import APPS
from support.servers.rabbit import RabbitServer, Vhost
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

proof = pytest.mark.proof
TIMEOUT_S = 1.0 * SCALE
WAITS = "Tasks that send tasks wait"


@pytest.fixture
def site(vhost: Vhost, redis_url: str, tmp_path: Path) -> Iterator[Site]:
    environment = {"TIMEOUT_S": str(TIMEOUT_S)}
    with closing(Site(tmp_path, APPS / "alarm_senders.py", vhost.url(), redis_url, environment=environment)) as site:
        yield site
        print(site.logs())


def await_starts(site: Site, count: int) -> None:
    eventually(lambda: len(site.lines("starts")) >= count, WAIT_S)


def assert_succeed(results: list[AsyncResult[Any]]) -> None:
    for result in results:
        result.get(timeout=WAIT_S)


@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(pool, marks=proof) for pool in ("threads", "asyncio", "gevent"))]
)
def test_sends_of_tasks_wait_and_are_stored_once_unless_a_time_limit_ends_them(
    site: Site, vhost: Vhost, rabbit_of_stages: RabbitServer, pool: str
) -> None:
    site.start_worker("-P", pool, "-c", "8")
    results = [site.send("parent", how, how) for how in ("delay", "countdown", "group", "large", "batch")]
    results.append(site.send("async_parent", "adelay"))
    await_starts(site, 6)
    limit_s = 3 * TIMEOUT_S + 2
    soft = site.send("parent", "limited", soft_time_limit=limit_s)
    hard = site.send("async_parent", "limited", time_limit=limit_s)
    await_starts(site, 8)

    with rabbit_of_stages.short_of_memory():
        site.release("send")
        with pytest.raises(BrokerUnavailable, match="alarm"):  # outside a task
            site.send("child", "limited")
        with pytest.raises(SoftTimeLimitExceeded):
            soft.get(timeout=WAIT_S)
        with pytest.raises(TimeLimitExceeded):
            hard.get(timeout=WAIT_S)
        eventually(lambda: WAITS in site.worker.output(), WAIT_S)
        assert not any(result.ready() for result in results)

    def children() -> list[str]:
        # The message of an interrupted send may have been written.
        return sorted(name for name in site.lines("children") if name != "limited")

    assert_succeed(results)
    expected = ["adelay", "countdown", "delay", "group-1", "group-2", "large"]
    eventually(lambda: set(children()) == set(expected), WAIT_S)
    assert site.worker.stop() == 0
    assert children() == expected
    assert len(site.lines("starts")) == 8
    assert len(vhost.take("unread", 2000)) == 1100


@proof
def test_a_task_whose_send_waits_runs_again_if_its_worker_is_stopped(
    site: Site, rabbit_of_stages: RabbitServer
) -> None:
    site.start_worker("-c", "1")
    result = site.send("parent", "delay")
    await_starts(site, 1)

    with rabbit_of_stages.short_of_memory():
        site.release("send")
        eventually(lambda: WAITS in site.worker.output(), WAIT_S)
        time.sleep(5)  # more than two heartbeat intervals
        assert site.worker.output().count(WAITS) == 1
        assert site.worker.stop() == 0

    assert not result.ready()
    site.start_worker("-c", "1")
    assert_succeed([result])
    eventually(lambda: site.lines("children"), WAIT_S)


def test_the_first_revocation_during_an_alarm_returns_and_is_stored(site: Site, rabbit_of_stages: RabbitServer) -> None:
    site.send("child", "earlier").revoke()  # creates the revocation queue
    unwanted = site.send("child", "unwanted")

    with rabbit_of_stages.short_of_memory():
        unwanted.revoke()

    with site.app.connection() as connection:
        assert connection.broker.admin.revoked_at(unwanted.id) is not None
