"""No task stays with a cancelled consumer, whose deliveries a quorum queue keeps when their node is lost."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.message import Ack, Delivery, Message, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.errors import CONNECTION_FORCED
from celeriac.adapters.amqp.codec import methods
from celeriac.adapters.sqlite.backend import SqliteBackend
from support.servers.rabbit import Vhost
from support.servers.rabbit_cluster import cluster
from support.servers.rabbit_relay import NodeRelay
from support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("slow_holds"), pytest.mark.never_rerun]
Opener = Callable[..., AmqpBroker]
_FORWARDS_AFTER_LOSS = (3, 12)
_RETRY_SOON = "application:set_env(rabbit, dead_letter_worker_publisher_confirm_timeout, 3000)."


def send(broker: AmqpBroker, queue: str, *names: str) -> None:
    broker.publish([Message(name, "t", queue, b"{}", b"[]") for name in names])


def start_task(worker: AmqpBroker, queue: str) -> Delivery:
    """Take one task, and leave the worker busy with a window that has room."""
    worker.wakeups.listen([queue])
    send(worker, queue, "running")
    (delivery,) = eventually(lambda: worker.take([queue], 1, 0.1))
    assert not worker.take([queue], 5, 0.0)
    worker.wakeups.listen([])
    return delivery


def receive_surplus(worker: AmqpBroker, queue: str) -> None:
    send(worker, queue, "first", "second", "third")


def stop_slowly(worker: AmqpBroker, queue: str) -> None:
    worker.stop_consuming([queue])
    run_for_long(worker, queue)


def pause(worker: AmqpBroker, queue: str) -> None:
    worker.admin.pause(queue, True)


def run_for_long(worker: AmqpBroker, _queue: str) -> None:
    worker._node.relay_s = 1.0


def await_hold_queue(worker: AmqpBroker, delivery: Delivery) -> None:
    """Wait until the server holds the task for an active consumer of the hold queue, and for no other."""
    unacked = worker._table.find(delivery.receipt)
    eventually(lambda: unacked.consumer.feed.is_hold, 20)
    queue = delivery.message.queue
    # A quorum queue counts a cancelled consumer for as long as that has a delivery.
    eventually(lambda: not worker.admin._browser.counts([queue])[queue].consumers)


@pytest.mark.parametrize("narrow", [receive_surplus, stop_slowly, pause, run_for_long])
def test_narrowing_moves_a_running_task_to_the_hold_queue(
    rabbit_url: str, open_broker: Opener, tmp_path: Path, narrow: Callable[[AmqpBroker, str], None]
) -> None:
    worker = open_broker(rabbit_url, queue_type="quorum", state=SqliteBackend(f"sqlite:///{tmp_path}/state.db", {}))
    delivery = start_task(worker, "q")

    narrow(worker, "q")

    await_hold_queue(worker, delivery)
    assert not worker.settle([Settlement(delivery.receipt, Ack())]).stale


def test_a_queue_whose_type_cannot_be_learned_is_protected_too(rabbit_vhost: Vhost, open_broker: Opener) -> None:
    server = rabbit_vhost.server
    user = f"reader-{rabbit_vhost.name}"
    rabbit_vhost.declare("q", x_queue_type="quorum")
    server.make_user(user)
    try:
        server.allow(user, rabbit_vhost.name, configure=r"^celeriac\.")
        worker = open_broker(rabbit_vhost.url(user=user))
        delivery = start_task(worker, "q")
        receive_surplus(worker, "q")
        await_hold_queue(worker, delivery)
        worker.close()
    finally:
        server.drop_user(user)


@pytest.mark.parametrize("urls", [1, 3])
def test_a_cluster_that_is_too_old_gets_a_notice(rabbit_vhost: Vhost, open_broker: Opener, urls: int) -> None:
    notices = open_broker(";".join([rabbit_vhost.url()] * urls)).notices()
    is_old_cluster = urls > 1 and rabbit_vhost.server.version() < _FORWARDS_AFTER_LOSS
    assert any("upgrade to RabbitMQ 4" in notice for notice in notices) == is_old_cluster


@pytest.mark.proof
@pytest.mark.timeout(600)
def test_running_tasks_return_when_their_workers_are_lost_with_a_real_node(open_broker: Opener, tmp_path: Path) -> None:
    """Each worker has one URL and no state store, so that it can do nothing after the loss."""
    narrowings = {"steady": None, "surplus": receive_surplus, "stopping": stop_slowly, "long": run_for_long}
    with cluster(tmp_path) as (lost, other, third):
        may_hold_back = lost.version() < _FORWARDS_AFTER_LOSS
        if may_hold_back:
            for member in (other, third):
                member.evaluate(_RETRY_SOON)
        for queue, narrow in narrowings.items():
            worker = open_broker(lost.url(), queue_type="quorum")
            delivery = start_task(worker, queue)
            if narrow is not None:
                narrow(worker, queue)
                await_hold_queue(worker, delivery)

        lost.kill()

        survivor = open_broker(other.url(), queue_type="quorum")
        missing = set(narrowings)

        def have_all_returned() -> bool:
            with suppress(BrokerUnavailable):
                deliveries = survivor.take(list(narrowings), 10, 0.5)
                missing.difference_update(one.message.queue for one in deliveries if one.message.id == "running")
            return not missing

        try:
            eventually(have_all_returned, 60)
        except pytest.fail.Exception:
            if not may_hold_back or "steady" in missing:
                raise
            lost.start()
            eventually(have_all_returned, 60)
            survivor.close()
            pytest.xfail("RabbitMQ 3.10 kept a task until the node was back; see docs/stores/failover.md")
        survivor.close()


def test_the_reason_of_a_server_that_closes_the_socket_at_once_is_kept(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    """RabbitMQ 4.2 does not wait for the reply when it shuts down."""
    connection = open_broker(rabbit_vhost.url(port=node.port)).consume_connection
    channel = connection.open_channel()
    connection.has_reader = True

    node.shut_down()

    with suppress(BrokerUnavailable):
        channel.send(methods.HEARTBEAT_FRAME)
    eventually(lambda: not connection.heartbeat_tick() and channel.error)
    assert f"(server reply: {CONNECTION_FORCED} " in str(channel.error)
