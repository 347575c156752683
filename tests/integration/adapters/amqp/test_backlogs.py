"""Interrupted tasks overtake a backlog, and tasks that never started count no crash."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial

import pytest

from celeriac._core.model.message import Ack, Bury, Delivery, Message, Requeue, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import FRAME_MAX_DEFAULT
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.consumer.front_queues import FRONT_S
from support.servers.rabbit import Vhost
from support.waiting import SCALE, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("slow_holds")]
Opened = Callable[..., AmqpBroker]
FRONT = "celeriac.front.q"
BACKLOG = [f"m{number}" for number in range(300)]
TASK_S = 0.05 * SCALE


@pytest.fixture(params=["classic", "quorum"])
def opened(
    request: pytest.FixtureRequest, rabbit_url: str, open_broker: Opened, monkeypatch: pytest.MonkeyPatch
) -> Opened:
    for module in ("front_queues", "hold_queues"):
        monkeypatch.setattr(f"celeriac.adapters.amqp.consumer.{module}.FRONT_S", FRONT_S * SCALE)
    return partial(open_broker, rabbit_url, queue_type=request.param, amqp_hold_ttl_s=2 * FRONT_S * SCALE)


def send(broker: AmqpBroker, names: Sequence[str]) -> None:
    broker.publish([Message(name, "t", "q", b"{}", b"[]") for name in names])


def taken(node: AmqpBroker, count: int = 1) -> list[Delivery]:
    """Consume `count` messages, and then stop listening."""
    deliveries: list[Delivery] = []

    def are_all() -> bool:
        deliveries.extend(node.take(["q"], count - len(deliveries), 0.1))
        return len(deliveries) == count

    node.wakeups.listen(["q"])
    eventually(are_all, 15)
    node.wakeups.listen([])
    return deliveries


def busy_with_a_backlog(opened: Opened) -> tuple[AmqpBroker, Delivery]:
    """Return a node that has detected a backlog, and the delivery that it holds."""
    node = opened()
    send(node, ["first", *BACKLOG])
    (delivery,) = taken(node)
    eventually(lambda: node._table.backlogs, 15)
    return node, delivery


def add_busy_consumer(broker: AmqpBroker) -> None:
    """Hold the next message in a consumer that takes no more. The only consumer of a quorum queue keeps its surplus."""
    channel = broker.publish_connection.open_channel()
    channel.call(methods.basic_qos(channel.number, 1), spec.Basic.QosOk)
    channel.call(methods.basic_consume(channel.number, "q", "busy"), spec.Basic.ConsumeOk)


def found_before_the_end(node: AmqpBroker, name: str) -> Delivery:
    for _ in BACKLOG[:-50]:
        (delivery,) = taken(node)
        if delivery.message.id == name:
            return delivery
        time.sleep(TASK_S)
        node.settle([Settlement(delivery.receipt, Ack())])
    raise AssertionError(f"{name} waits behind the backlog")


def die(node: AmqpBroker) -> None:
    """Close a node's connection without releasing its deliveries."""
    node._node.stop()
    node.sync_acks()
    node.consume_connection.close()


@pytest.mark.parametrize("after_s", [0.0, 1.0])
def test_the_task_of_a_dead_child_passes_the_backlog(opened: Opened, after_s: float) -> None:
    node, delivery = busy_with_a_backlog(opened)
    due_at = time.time() + after_s
    node.settle([Settlement(delivery.receipt, Requeue(after_s, crashed=True))])
    assert found_before_the_end(node, "first").crashes == 1
    assert time.time() >= due_at


def test_the_task_of_a_dead_node_passes_the_backlog(opened: Opened) -> None:
    node, delivery = busy_with_a_backlog(opened)
    assert not node.record_start([delivery.receipt])
    die(node)
    assert found_before_the_end(opened(), "first").crashes == 1


@pytest.mark.never_rerun
@pytest.mark.parametrize("is_deleted", [False, True], ids=["nobody looks", "it was deleted"])
def test_a_crashed_message_is_not_lost_when_the_front_queue_is_unconsumed_or_deleted(
    opened: Opened, rabbit_vhost: Vhost, is_deleted: bool
) -> None:
    node, delivery = busy_with_a_backlog(opened)
    node._node.stop()
    assert FRONT in rabbit_vhost.names()
    if is_deleted:
        rabbit_vhost.delete(FRONT)
    assert not node.settle([Settlement(delivery.receipt, Requeue(crashed=True))]).stale
    node.close()
    other = opened()
    eventually(lambda: other.admin.depth(["q"])[0].ready == 1 + len(BACKLOG), 15)
    assert {queued.properties["correlation_id"] for queued in rabbit_vhost.take("q")} == {"first", *BACKLOG}


@pytest.mark.proof_variants("quorum")
@pytest.mark.never_rerun
def test_only_the_redelivery_that_was_started_counts_a_crash_when_its_node_dies(opened: Opened) -> None:
    first, second = opened(), opened()
    send(first, "abc")
    taken(first, 3)
    die(first)
    ran, *_ = redelivered = taken(second, 3)
    assert all(each.needs_start_record for each in redelivered)
    assert not second.record_start([ran.receipt])
    die(second)
    assert {delivery.message.id: delivery.crashes for delivery in taken(opened(), 3) if delivery.crashes} == {
        ran.message.id: 1
    }


def test_a_requeued_maybe_started_message_still_needs_a_start_record(opened: Opened) -> None:
    first, second = opened(), opened()
    send(second, ["held"])
    add_busy_consumer(second)
    send(first, "a")
    taken(first)
    die(first)
    second.settle([Settlement(delivery.receipt, Requeue()) for delivery in taken(second)])
    eventually(lambda: second.admin.depth(["q"])[0].ready == 1, 15)
    assert [(delivery.needs_start_record, delivery.crashes) for delivery in taken(second)] == [(True, 0)]


def test_released_surplus_messages_stay_on_the_node_only_while_the_queue_has_a_backlog(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.adapters.amqp.consumer.prefetch.BACKLOG_WAIT_S", 600.0)
    node, _ = busy_with_a_backlog(opened)
    surplus = taken(node, 5)
    node.settle([Settlement(delivery.receipt, Requeue()) for delivery in surplus])
    time.sleep(0.5)
    assert all(delivery.receipt.key in node._table.deliveries for delivery in surplus)
    assert {delivery.message.id for delivery in taken(opened(), len(BACKLOG))} == set(BACKLOG)


def test_a_node_that_stays_busy_returns_its_surplus_messages_despite_a_backlog(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.adapters.amqp.consumer.prefetch.LAST_POSITION_WAIT_S", 1.0)
    node, running = busy_with_a_backlog(opened)
    add_busy_consumer(opened())
    node.settle([Settlement(delivery.receipt, Requeue()) for delivery in taken(node, 5)])
    eventually(lambda: list(node._table.deliveries) == [running.receipt.key], 15)


def test_surplus_messages_of_a_priority_queue_are_requeued(rabbit_vhost: Vhost, open_broker: Opened) -> None:
    rabbit_vhost.declare("q", x_max_priority=10)
    node, running = busy_with_a_backlog(partial(open_broker, rabbit_vhost.url()))
    node.settle([Settlement(delivery.receipt, Requeue()) for delivery in taken(node, 5)])
    eventually(lambda: list(node._table.deliveries) == [running.receipt.key], 15)


@pytest.mark.never_rerun
def test_an_unusable_front_queue_is_logged_and_crashed_messages_are_still_redelivered(
    opened: Opened, rabbit_vhost: Vhost, caplog: pytest.LogCaptureFixture
) -> None:
    rabbit_vhost.declare(FRONT)  # without a TTL or a dead-letter exchange
    node = opened()
    send(node, ["first", *BACKLOG[:20]])
    (running,) = taken(node)
    eventually(lambda: f"{FRONT} cannot be used" in caplog.text, 15)
    node.settle([Settlement(running.receipt, Requeue(crashed=True))])
    assert {delivery.message.id for delivery in taken(node, 21) if delivery.crashes} == {"first"}


def test_a_node_that_settles_nothing_is_sent_little_more_than_it_asks_for(opened: Opened) -> None:
    node = opened(amqp_relay_s=600.0)
    send(node, BACKLOG)
    node.wakeups.listen(["q"])
    deliveries: list[Delivery] = []
    while len(deliveries) < 100:
        deliveries += node.take(["q"], 10, 0.01)
        assert len(node._table.deliveries) <= len(deliveries) + 2 * 10
        time.sleep(0.02)


@pytest.mark.never_rerun
def test_an_unstarted_message_is_not_lost_after_more_node_deaths_than_the_delivery_limit(
    rabbit_vhost: Vhost, open_broker: Opened
) -> None:
    """RabbitMQ 4 has a default delivery limit of 20. This queue's limit is 10."""
    rabbit_vhost.declare("q", x_queue_type="quorum", x_delivery_limit=10)
    opened = partial(open_broker, rabbit_vhost.url(), queue_type="quorum", amqp_hold_ttl_s=1.0 * SCALE)
    send(opened(), "a")
    for _ in range(13):
        node = opened()
        assert [(delivery.message.id, delivery.crashes) for delivery in taken(node)] == [("a", 0)]
        node.record_start([])  # as the node does before it starts another task
        die(node)


def test_a_task_whose_headers_fill_a_frame_is_counted_and_buried_as_any_other(opened: Opened) -> None:
    """The server adds headers of its own and sends a frame that is too large; a copy needs room for the count."""

    def properties(fill_bytes: int) -> bytes:
        table = {"id": "full", "task": "t", "tenant": "kept", "fill": "x" * fill_bytes}
        return encode_properties(Properties(headers=encode_table(table), delivery_mode=2))

    node = opened(amqp_hold_ttl_s=1.0 * SCALE)
    send(node, ["before"])
    full = properties(FRAME_MAX_DEFAULT - 20 - len(properties(0)))
    with closing(AmqpPublisher(SharedAmqpConnection(node.publish_connection.address, "stranger"))) as stranger:
        stranger.publish([Outgoing("", "q", full, b"[[1], {}, {}]")])
    node.settle([Settlement(taken(node, 2)[0].receipt, Ack())])
    for crashes in range(2):
        die(node)
        node = opened(amqp_hold_ttl_s=1.0 * SCALE)
        (delivery,) = taken(node)
        assert (delivery.message.id, delivery.crashes) == ("full", crashes)
        assert not node.record_start([delivery.receipt])
    node.settle([Settlement(delivery.receipt, Bury("it kills", crashed=True))])
    (letter,) = eventually(lambda: node.admin.dead("q", 10), 15)
    assert (letter.message.id, letter.message.body, letter.reason) == ("full", delivery.message.body, "it kills")
    assert b"kept" in letter.message.headers
