"""What a cancelled consumer of a quorum queue held is delivered again after its node has failed."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.errors import CONNECTION_FORCED, has_reply_code
from celeriac.adapters.amqp.codec import methods
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.model.attempts import Cause, cause_of
from celeriac.model.entities import Entities, Queue
from celeriac.model.errors import BrokerUnavailable
from celeriac.model.message import Ack, Delivery, Message, Settlement
from support.servers.rabbit import Vhost
from support.servers.rabbit_cluster import cluster
from support.servers.rabbit_relay import NodeRelay
from support.waiting import SCALE, eventually

Opener = Callable[..., AmqpBroker]
COPIED = "were sent again"


def take(worker: AmqpBroker) -> list[Delivery]:
    with suppress(BrokerUnavailable):
        return list(worker.take(["q"], 1, 0.1))
    return []


def next_delivery(worker: AmqpBroker, within_s: float = 10) -> Delivery:
    (delivery,) = eventually(lambda: take(worker), within_s, "a delivery")
    return delivery


def replace_consumer(worker: AmqpBroker) -> None:
    """Ask for more than the window holds."""
    assert not take(worker)


def become_busy(worker: AmqpBroker) -> None:
    """Stop listening with room in the window."""
    worker.wakeups.listen([])
    eventually(lambda: worker._push.feeds["q"].consumer is None)
    worker.wakeups.listen(["q"])


def fail(node: NodeRelay) -> None:
    node.keeps_deliveries = True
    node.stop_listening()
    node.disconnect_clients()


def start_task(open_broker: Opener, url: str, window: int = 1, **options: Any) -> tuple[AmqpBroker, Delivery]:
    """Return a worker and the one task that it holds."""
    worker = open_broker(url, queue_type="quorum", amqp_relay_s=1000.0, **options)
    worker._push.take(["q"], 0, window)
    worker.wakeups.listen(["q"])
    worker.publish([Message("a", "t", "q", b"{}", b"[]")])
    assert worker.consume_connection.endpoint == worker.address.endpoints[0]
    return worker, next_delivery(worker)


def assert_nothing_is_left(worker: AmqpBroker, delivery: Delivery) -> None:
    worker.settle([Settlement(delivery.receipt, Ack())])
    eventually(lambda: not worker._table.stranded)
    until = time.monotonic() + SCALE
    while time.monotonic() < until:
        assert not take(worker)


@pytest.mark.parametrize(("window", "cancel"), [(1, replace_consumer), (2, become_busy)])
def test_a_task_is_sent_again_if_its_node_has_failed(
    rabbit_vhost: Vhost,
    node: NodeRelay,
    open_broker: Opener,
    caplog: pytest.LogCaptureFixture,
    window: int,
    cancel: Callable[[AmqpBroker], None],
) -> None:
    worker, _ = start_task(open_broker, f"{rabbit_vhost.url(port=node.port)};{rabbit_vhost.url()}", window)
    cancel(worker)
    fail(node)

    again = next_delivery(worker)

    assert (again.message.id, again.crashes, cause_of(again.history)) == ("a", 0, Cause.REDELIVERED)
    assert_nothing_is_left(worker, again)
    assert COPIED in caplog.text


def test_a_task_is_sent_again_if_its_node_fails_during_its_settlement(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    worker, first = start_task(open_broker, f"{rabbit_vhost.url(port=node.port)};{rabbit_vhost.url()}")
    replace_consumer(worker)
    table = worker._table
    with table.lock:
        held = table.find(first.receipt)
        table.remove(held)
    fail(node)
    eventually(lambda: held.inbound.is_closed)

    with table.lock:
        table.restore(held)

    assert next_delivery(worker).message.id == "a"


def test_with_a_state_store_one_url_is_enough_and_the_original_is_discarded(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener, tmp_path: Path
) -> None:
    state = SqliteBackend(f"sqlite:///{tmp_path}/state.db", {})
    worker, _ = start_task(open_broker, rabbit_vhost.url(port=node.port), state=state)
    replace_consumer(worker)
    node.keeps_deliveries = True
    node.disconnect_clients()
    again = next_delivery(worker)
    worker.settle([Settlement(again.receipt, Ack())])
    worker.close()
    other = open_broker(rabbit_vhost.url(), queue_type="quorum", state=state)
    other.wakeups.listen(["q"])

    node.close()

    assert again.message.id == "a"
    eventually(lambda: take(other) or other._push.feeds["q"].inbound.tags._low > 1, what="the original arrives")
    assert not other._table.held


@pytest.mark.parametrize(("fault", "has_store"), [("connection", False), ("connection", True), ("shutdown", False)])
def test_a_task_that_the_server_requeues_is_delivered_once(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener, tmp_path: Path, fault: str, has_store: bool
) -> None:
    state = SqliteBackend(f"sqlite:///{tmp_path}/state.db", {}) if has_store else None
    url = f"{rabbit_vhost.url(port=node.port)};{rabbit_vhost.url()}"
    worker, _ = start_task(open_broker, url, state=state)
    replace_consumer(worker)
    other = open_broker(rabbit_vhost.url(), queue_type="quorum", state=state)
    # The original must not return to the first worker, which would then have nothing to decide.
    worker._push.paused = frozenset({"q"})
    worker._node._pauses_at = float("inf")

    if fault == "connection":
        node.disconnect_clients()
    else:
        node.shut_down()
    eventually(lambda: worker.consume_connection.epoch > 1 and not worker._table.held and not worker._table.stranded)

    other.wakeups.listen(["q"])
    assert_nothing_is_left(other, next_delivery(other))


def test_a_worker_that_stops_sends_what_is_left(rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener) -> None:
    worker, _ = start_task(open_broker, f"{rabbit_vhost.url(port=node.port)};{rabbit_vhost.url()}")
    replace_consumer(worker)
    worker._node.stop()
    fail(node)
    eventually(lambda: not worker.consume_connection.heartbeat_tick())
    worker.consume_connection.open()
    with worker._table.lock:
        worker._push.process_incoming()

    worker.close()

    eventually(lambda: rabbit_vhost.look("q"))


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
    assert has_reply_code(channel.error, CONNECTION_FORCED)


@pytest.mark.parametrize(("arguments", "is_warned"), [({}, True), ({"x-queue-type": "quorum"}, False)])
def test_a_worker_on_a_cluster_warns_if_it_cannot_learn_the_type_of_a_queue(
    rabbit_vhost: Vhost,
    open_broker: Opener,
    caplog: pytest.LogCaptureFixture,
    arguments: dict[str, str],
    is_warned: bool,
) -> None:
    server, user = rabbit_vhost.server, f"reader-{rabbit_vhost.name}"
    rabbit_vhost.declare("q", x_queue_type="quorum")
    server.make_user(user)
    try:
        server.allow(user, rabbit_vhost.name, configure="^$")
        url = rabbit_vhost.url(user=user)
        entities = Entities(queues=(Queue("q", queue_arguments=arguments),))
        worker = open_broker(f"{url};{url.replace('127.0.0.1', 'localhost')}", entities=entities)
        worker.wakeups.listen(["q"])
        worker.close()
    finally:
        server.drop_user(user)

    assert caplog.text.count("is taken for a classic queue") == is_warned


@pytest.mark.proof
@pytest.mark.timeout(600)
def test_a_task_is_sent_again_if_a_real_node_is_killed(open_broker: Opener, tmp_path: Path) -> None:
    with cluster(tmp_path) as members:
        worker, _ = start_task(open_broker, ";".join(member.url() for member in members))
        replace_consumer(worker)
        worker.sync_acks(10.0)

        members[0].kill()

        assert next_delivery(worker, 60).message.id == "a"
        worker.close()
