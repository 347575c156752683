"""Workers keep within the server's limits on the consumers of a channel, and on the channels of a connection."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac._core.model.message import Ack, Delivery, Message, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.consumer.channel_limits import CONSUMERS_MAX
from celeriac.exceptions import ImproperlyConfigured
from support.paths import APPS
from support.servers.rabbit import Vhost
from support.servers.rabbit_relay import NodeRelay
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

CHANNELS_FOR_THREE_QUEUES = 14


def message(task_id: str, queue: str) -> Message:
    return Message(task_id, "t", queue, b"{}", b"[]")


def take_one(broker: AmqpBroker, queue: str) -> Delivery:
    (delivery,) = eventually(lambda: broker.take([queue], 1, 1.0), WAIT_S)
    return delivery


def acknowledge(broker: AmqpBroker, deliveries: list[Delivery]) -> None:
    assert not broker.settle([Settlement(one.receipt, Ack()) for one in deliveries]).stale
    broker.sync_acks()


@pytest.fixture
def broker(rabbit_vhost: Vhost, node: NodeRelay, open_broker: Callable[..., AmqpBroker]) -> AmqpBroker:
    return open_broker(rabbit_vhost.url(port=node.port))


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_a_window_grows_by_single_tasks_far_beyond_the_consumers_of_a_channel(
    rabbit_vhost: Vhost, node: NodeRelay, broker: AmqpBroker, kind: str
) -> None:
    rabbit_vhost.declare("q", x_queue_type=kind)
    held = []
    for number in range(50):
        broker.publish([message(str(number), "q")])
        held.append(take_one(broker, "q"))

    assert [(one.message.id, one.redelivered) for one in held] == [(str(number), False) for number in range(50)]
    assert node.most_consumers == CONSUMERS_MAX
    acknowledge(broker, held)
    broker.close()
    assert rabbit_vhost.take("q") == []


@pytest.mark.usefixtures("slow_holds")
def test_hold_queues_take_a_further_channel_also_after_a_lost_connection(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Callable[..., AmqpBroker]
) -> None:
    # A short time to live saves the front queues.
    broker = open_broker(rabbit_vhost.url(port=node.port), amqp_hold_ttl_s=3.9)
    queues = [f"q{number}" for number in range(CONSUMERS_MAX + 1)]
    broker.publish([message(queue, queue) for queue in queues])
    held = [take_one(broker, queue) for queue in queues]

    def consumers_by_channel() -> list[int]:
        return [len(inbound.consumers) for inbound in broker._relay.holds.inbound_channels if inbound.is_open]

    unacked = list(broker._table.deliveries.values())
    broker._relay.move(unacked, is_running=False)
    eventually(lambda: all(one.consumer.feed.is_hold for one in unacked), WAIT_S)
    assert consumers_by_channel() == [CONSUMERS_MAX, 1]
    acknowledge(broker, held)

    epoch = broker.consume_connection.epoch
    node.disconnect_clients()
    eventually(lambda: broker.consume_connection.epoch > epoch and consumers_by_channel() == [CONSUMERS_MAX, 1], WAIT_S)
    assert node.most_consumers == CONSUMERS_MAX


def test_queues_that_come_and_go_do_not_use_up_the_channels(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Callable[..., AmqpBroker]
) -> None:
    node.channels_max = CHANNELS_FOR_THREE_QUEUES
    broker = open_broker(rabbit_vhost.url(port=node.port))

    for number in range(2 * CHANNELS_FOR_THREE_QUEUES):
        queue = f"q{number % 20}"
        broker.check_capacity(["other", queue])
        broker.publish([message(str(number), queue)])
        delivery = take_one(broker, queue)
        assert (delivery.message.id, delivery.message.queue) == (str(number), queue)
        acknowledge(broker, [delivery])
        broker.stop_consuming([queue])


def test_a_queue_that_was_given_up_counts_until_its_tasks_have_ended(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Callable[..., AmqpBroker]
) -> None:
    node.channels_max = CHANNELS_FOR_THREE_QUEUES
    broker = open_broker(rabbit_vhost.url(port=node.port))
    broker.publish([message("running", "old")])
    running = take_one(broker, "old")
    broker.stop_consuming(["old"])

    with pytest.raises(ImproperlyConfigured, match="channel_max"):
        broker.check_capacity(["a", "b", "c"])
    acknowledge(broker, [running])
    broker.check_capacity(["a", "b", "c"])


@pytest.fixture
def site(rabbit_vhost: Vhost, node: NodeRelay, tmp_path: Path) -> Iterator[Site]:
    """A site whose workers have channels for three queues."""
    node.channels_max = CHANNELS_FOR_THREE_QUEUES
    with closing(Site(tmp_path, APPS / "window_jobs.py", rabbit_vhost.url())) as site:
        site.environment["CELERY_BROKER_URL"] = rabbit_vhost.url(port=node.port)
        yield site


@pytest.mark.clean_store("it counts the worker's queues")
def test_a_worker_with_too_many_queues_is_refused_at_its_start(site: Site) -> None:
    worker = site.start_worker("-c", "1", "-Q", "a,b,c,d", is_awaited=False)

    assert worker.process.wait(WAIT_S) != 0
    assert f"needs 15 channels for 4 queues, but the server's channel_max is {CHANNELS_FOR_THREE_QUEUES}" in site.logs()


@pytest.mark.clean_store("it counts the worker's queues")
def test_add_consumer_is_refused_at_the_limit_and_the_worker_serves_its_other_queues(site: Site) -> None:
    site.start_worker("-c", "1", "-Q", "a,b", "-n", "w@here")

    def add_consumer(queue: str) -> dict[str, str]:
        (reply,) = site.app.control.add_consumer(queue, destination=["w@here"], reply=True, timeout=WAIT_S)
        return reply["w@here"]

    assert add_consumer("c") == {"ok": "add consumer c"}
    assert "channel_max" in add_consumer("d")["error"]
    assert [site.send("double", 2, queue=queue).get(timeout=WAIT_S) for queue in "abc"] == [4, 4, 4]
