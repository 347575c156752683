"""An idle node does not poll, and each event after which a task can start wakes it.

The app turns off the node's periodic wakeups. Each test waits until the node sleeps, and then causes one event.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.declare import Declarer
from celeriac_conformance.proxy import FaultyProxy
from support.paths import APPS
from support.servers.rabbit import PATIENT, Vhost
from support.servers.rabbit_cluster import cluster
from support.servers.redis import RedisServer
from support.waiting import WAIT_S, eventually
from support.workers import Site, require_proc

pytestmark = pytest.mark.slow

APP = APPS / "sleeping_jobs.py"
QUEUE = "celery"
_ASLEEP_S = 0.3
"""Longer than several polls."""


@pytest.fixture
def site(rabbit_vhost: Vhost, tmp_path: Path) -> Iterator[Site]:
    with closing(Site(tmp_path, APP, rabbit_vhost.url(), f"sqlite:///{tmp_path}/state.db")) as site:
        yield site
        print(site.logs())


@pytest.fixture
def store(redis_server: RedisServer, redis_url: str, site: Site) -> Iterator[FaultyProxy]:
    """A proxy through which the worker reaches Redis, which then is the site's result store and state store."""
    with FaultyProxy(("127.0.0.1", redis_server.port)) as proxy:
        site.app.conf.result_backend = redis_url
        site.environment["CELERY_RESULT_BACKEND"] = f"redis://127.0.0.1:{proxy.port}/0"
        yield proxy
        proxy.heal()


@pytest.fixture
def other(rabbit_vhost: Vhost) -> Iterator[SharedAmqpConnection]:
    """The connection of another consumer."""
    with closing(SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(), PATIENT), "other")) as connection:
        yield connection


def start_worker(site: Site) -> None:
    """Start a worker with one slot, and wait until it has run a task and sleeps."""
    site.start_worker("-c", "1", "--without-mingle")
    site.send("start", "first").get(timeout=WAIT_S)
    await_sleep(site)


def await_sleep(site: Site) -> None:
    """Wait until the thread of the node's loop has not run for a while."""
    require_proc()
    status = Path(f"/proc/{site.worker.node}/status")

    def switches() -> list[str]:
        return [line for line in status.read_text().splitlines() if "ctxt_switches" in line]

    def has_slept() -> bool:
        before = switches()
        time.sleep(_ASLEEP_S)
        return switches() == before

    eventually(has_slept, what="the node sleeps")


def await_start(site: Site, name: str, count: int = 1) -> None:
    eventually(lambda: site.lines("starts").count(name) == count, what=f"{name} starts")


def await_no_consumers(connection: SharedAmqpConnection) -> None:
    declarer = Declarer(connection)
    eventually(lambda: not declarer.counts([QUEUE])[0].consumers, what="the node cancels its consumers")


def send_to_sleeping_node(site: Site, **options: object) -> None:
    """Send the task "waiting", which cannot start yet, and wait until the node sleeps."""
    site.send("start", "waiting", **options)
    await_sleep(site)
    assert "waiting" not in site.lines("starts")


# The server sends something.


def test_a_delivery_wakes_the_node(site: Site) -> None:
    start_worker(site)

    site.send("start", "next")

    await_start(site, "next")


def test_a_redelivery_starts_once_the_state_store_has_answered(
    site: Site, store: FaultyProxy, other: SharedAmqpConnection
) -> None:
    site.send("start", "redelivered", ignore_result=True)
    channel = other.open_channel()
    channel.call(methods.basic_get(channel.number, QUEUE), spec.Basic.GetOk)
    start_worker(site)
    store.stall()
    channel.close()
    eventually(lambda: not Declarer(other).counts([QUEUE])[0].messages, what="the node receives it")
    await_sleep(site)
    assert "redelivered" not in site.lines("starts")

    store.heal()

    await_start(site, "redelivered")


def test_a_deleted_queue_is_consumed_again(site: Site, rabbit_vhost: Vhost) -> None:
    start_worker(site)

    rabbit_vhost.delete(QUEUE)
    eventually(lambda: QUEUE in rabbit_vhost.names(), what="the worker declares the queue")
    site.send("start", "next")

    await_start(site, "next")


@pytest.mark.parametrize("is_down", [False, True], ids=["reset", "outage"])
def test_a_task_starts_after_a_reconnection(site: Site, rabbit_vhost: Vhost, proxy: FaultyProxy, is_down: bool) -> None:
    site.environment["CELERY_BROKER_URL"] = rabbit_vhost.url(port=proxy.port)
    start_worker(site)

    if is_down:
        proxy.refuse()
    proxy.reset()
    site.send("start", "next")
    if is_down:
        eventually(lambda: "the broker does not answer" in site.worker.output())
        proxy.heal()

    await_start(site, "next")


@pytest.mark.proof
@pytest.mark.parametrize("lost", [0, 1], ids=["leader", "own node"])
def test_a_task_starts_after_a_failover_of_its_queue(tmp_path: Path, lost: int) -> None:
    with cluster(tmp_path) as members:
        vhost = members[0].make_vhost()
        vhost.declare(QUEUE, x_queue_type="quorum")  # its leader is on the node that declares it
        urls = [member.url(vhost.name) for member in members]
        with closing(Site(tmp_path, APP, urls[2], f"sqlite:///{tmp_path}/state.db")) as site:
            site.environment["CELERY_BROKER_URL"] = f"{urls[1]};{urls[2]}"
            start_worker(site)

            members[lost].stop()
            site.send("start", "next")

            await_start(site, "next")


# A time comes, or something is tried again.


@pytest.mark.parametrize("countdown_s", [0.8, 2.5], ids=["kept in the node", "through the delay queues"])
def test_a_delayed_task_starts_when_it_is_due(site: Site, countdown_s: float) -> None:
    start_worker(site)

    site.send("start", "delayed", countdown=countdown_s)

    await_start(site, "delayed")


def test_a_task_starts_when_its_rate_limit_allows(site: Site) -> None:
    start_worker(site)

    for _ in range(3):
        site.send("limited", "limited")

    await_start(site, "limited", 3)


def test_a_refused_consumer_is_tried_again(site: Site, rabbit_vhost: Vhost, other: SharedAmqpConnection) -> None:
    rabbit_vhost.declare("exclusive")
    channel = other.open_channel(lambda _event: None)
    channel.call(methods.basic_consume(channel.number, "exclusive", "other", exclusive=True), spec.Basic.ConsumeOk)
    start_worker(site)
    site.app.control.add_consumer("exclusive")
    eventually(lambda: "cannot be consumed now" in site.worker.output())
    await_sleep(site)

    other.close()
    site.send("start", "next", queue="exclusive")

    await_start(site, "next")


def test_a_task_starts_when_its_result_store_is_back(site: Site, store: FaultyProxy) -> None:
    start_worker(site)
    store.refuse()
    store.reset()
    site.send("start", "waiting")
    site.send("start", "without a result", ignore_result=True)
    await_start(site, "without a result")
    assert "waiting" not in site.lines("starts")

    store.heal()

    await_start(site, "waiting")


# An operator acts.


def test_a_resumed_queue_is_consumed_again(site: Site, other: SharedAmqpConnection) -> None:
    start_worker(site)
    with site.app.connection() as connection:
        admin = connection.broker.admin
        admin.pause(QUEUE, True)
        await_no_consumers(other)
        send_to_sleeping_node(site)

        admin.pause(QUEUE, False)

    await_start(site, "waiting")


def test_a_queue_is_consumed_when_its_cancelled_consumer_is_added_again(
    site: Site, other: SharedAmqpConnection
) -> None:
    start_worker(site)
    site.app.control.cancel_consumer(QUEUE)
    await_no_consumers(other)
    send_to_sleeping_node(site)

    site.app.control.add_consumer(QUEUE)

    await_start(site, "waiting")


def test_a_resumed_task_starts(site: Site) -> None:
    start_worker(site)
    queues = site.app.operations.queues
    queues.pause_task("sleeping_jobs.start")
    site.app.control.ping(limit=1, timeout=WAIT_S)  # it is answered after the command that announces the pause
    send_to_sleeping_node(site)

    queues.resume_task("sleeping_jobs.start")

    await_start(site, "waiting")


# The worker gets room.


@pytest.mark.parametrize("event", ["task ends", "pool grows", "task is terminated", "child dies"])
def test_a_waiting_task_starts_when_a_slot_becomes_free(site: Site, event: str) -> None:
    start_worker(site)
    running = site.send("hold", "running")
    await_start(site, "running")
    send_to_sleeping_node(site)

    if event == "task ends":
        site.release("running")
    elif event == "pool grows":
        site.app.control.pool_grow()
    elif event == "task is terminated":
        running.revoke(terminate=True)
    else:
        (child,) = site.worker.children
        os.kill(child, signal.SIGSTOP)
        site.release("running")  # for its next attempt
        os.kill(child, signal.SIGKILL)

    await_start(site, "waiting")


def test_tasks_that_a_busy_node_has_returned_start_when_it_has_room(site: Site, other: SharedAmqpConnection) -> None:
    site.environment["RETURNS_DELIVERIES"] = "1"
    start_worker(site)
    with site.app.batch():  # short tasks widen the prefetch window
        results = [site.send("start", "short") for _ in range(50)]
    for result in results:
        result.get(timeout=WAIT_S)
    site.send("hold", "running")
    await_start(site, "running")
    for _ in range(3):
        site.send("start", "returned")
    await_no_consumers(other)
    await_sleep(site)

    site.release("running")

    await_start(site, "returned", 3)


# The worker stops.


@pytest.mark.parametrize("request_by", ["signal", "command"])
def test_a_sleeping_node_shuts_down(site: Site, request_by: str) -> None:
    start_worker(site)

    if request_by == "signal":
        site.worker.process.send_signal(signal.SIGTERM)
    else:
        site.app.control.shutdown()

    assert site.worker.process.wait(WAIT_S) == 0
    assert "did not end in time" not in site.worker.output()
