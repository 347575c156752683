"""A slow or unanswered command does not block other channels and queues."""

from __future__ import annotations

import select
import time
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from celeriac._core.model.message import Ack, Delivery, Message, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.channel import ChannelEvent
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.consumer.dispatch import HOLD_PREFIX, hold_queue_name
from celeriac.adapters.base.errors import StoreUnavailable
from support.servers.rabbit import PATIENT, RabbitServer, Vhost
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

OPTIONS = {"amqp_hold_ttl_s": 1.0}
SHORT_S = 2.0 * SCALE
"""A short command timeout that a healthy server still meets."""


@pytest.fixture
def opened(vhost: Vhost, open_broker: Callable[..., AmqpBroker]) -> Callable[..., AmqpBroker]:
    return partial(open_broker, vhost.url(), **OPTIONS)


def ignore_event(_: ChannelEvent) -> None:
    """An event handler for channels that expect no events."""


def message(name: str, queue: str = "q") -> Message:
    return Message(name, "t", queue, b"{}", b"[]")


def heard(broker: AmqpBroker, count: int, queues: Sequence[str] = ("q",)) -> list[Delivery]:
    """Consume at least `count` messages as a node does, by polling the wakeup descriptor."""
    wakeup_fd = broker.wakeups.listen(queues)
    deliveries: list[Delivery] = []

    def enough() -> bool:
        deliveries.extend(broker.take(queues, count, 0.0))
        if len(deliveries) < count:
            select.select([wakeup_fd], [], [], 0.1)
            broker.wakeups.drain_wakeups()
        return len(deliveries) >= count

    eventually(enough, 10, f"{count} are heard")
    assert not broker.record_start([delivery.receipt for delivery in deliveries if delivery.needs_start_record])
    return deliveries


@pytest.mark.proof
def test_an_unanswered_command_times_out_without_closing_a_live_connection(
    rabbit_of_stages: RabbitServer, vhost: Vhost
) -> None:
    vhost.declare("dead", x_queue_type="quorum")
    rabbit_of_stages.orphan(vhost.name, "dead")
    link = SharedAmqpConnection(AmqpAddress.parse(vhost.url(), {**PATIENT, "timeout_s": SHORT_S}), "test of patience")
    held, channel = link.open_channel(ignore_event), link.open_channel(ignore_event)

    with pytest.raises(StoreUnavailable, match=f"did not answer within {SHORT_S:.3g} s"):
        channel.call(methods.basic_consume(channel.number, "dead", "c"), spec.Basic.ConsumeOk)

    assert link.is_open
    assert (link.epoch, held.is_open) == (1, True)
    held.call(methods.queue_declare(held.number, "q", exclusive=True), spec.Queue.DeclareOk)
    link.close()


@pytest.mark.proof
def test_a_hold_queue_without_a_leader_is_replaced(
    rabbit_of_stages: RabbitServer, vhost: Vhost, opened: Callable[..., AmqpBroker]
) -> None:
    broker = opened()
    holds = broker._relay.holds
    # Simulate a server crash during the declaration of this node's hold queue.
    dead = hold_queue_name(broker._push.dispatcher.instance, "q")
    holds._declare(dead, "q")
    rabbit_of_stages.orphan(vhost.name, dead)
    broker.publish([message("a"), message("b")])
    # Peeking marks the messages as redelivered, which makes them count as maybe started.
    eventually(lambda: len(vhost.look("q")) == 2)

    deliveries = heard(broker, 2)

    assert {delivery.message.id for delivery in deliveries} == {"a", "b"}
    assert not broker.settle([Settlement(delivery.receipt, Ack()) for delivery in deliveries]).stale
    broker.close()
    eventually(
        lambda: not [name for name in vhost.names() if name.startswith(HOLD_PREFIX)], 15, "no hold queue is left"
    )
    assert not vhost.look("q")


@pytest.mark.proof
def test_a_task_queue_without_a_leader_does_not_block_other_queues(
    rabbit_of_stages: RabbitServer, vhost: Vhost, opened: Callable[..., AmqpBroker]
) -> None:
    vhost.declare("dead", x_queue_type="quorum")
    rabbit_of_stages.orphan(vhost.name, "dead")
    opened().publish([message("a")])
    broker = opened(timeout_s=SHORT_S)

    (delivery,) = heard(broker, 1, ("dead", "q"))

    assert delivery.message.id == "a"
    assert broker.consume_connection.epoch == 1


@pytest.mark.never_rerun
def test_acknowledged_messages_are_not_delivered_twice_after_the_broker_closes(
    vhost: Vhost, opened: Callable[..., AmqpBroker]
) -> None:
    other = opened()
    for number in range(10):
        other.publish([message(f"{number}.{index}") for index in range(20)])
        eventually(lambda: len(vhost.look("q")) == 20)
        broker = opened()
        deliveries = heard(broker, 20)
        broker.settle([Settlement(delivery.receipt, Ack()) for delivery in deliveries])
        broker.close()
        time.sleep(0.05)
        assert not vhost.look("q"), f"in round {number}"
