"""A channel, connection or node that does not serve is left, even if it is reachable."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.declaring import DeclarationLock
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.model.errors import BrokerUnavailable
from celeriac.model.message import Message
from support.servers.rabbit import Rabbit, Vhost
from support.servers.rabbit_relay import NodeRelay
from support.waiting import SCALE, eventually

Opener = Callable[..., AmqpBroker]
SHORT_S = 0.5 * SCALE


@pytest.fixture
def node(rabbit_server: Rabbit) -> Iterator[NodeRelay]:
    with closing(NodeRelay(rabbit_server.port)) as made:
        yield made


def sends(broker: AmqpBroker, queue: str = "q") -> bool:
    with suppress(StoreUnavailable):
        broker.publish([Message("a", "t", queue, b"{}", b"[]")])
        return True
    return False


def receives(broker: AmqpBroker) -> bool:
    with suppress(BrokerUnavailable):
        return bool(broker.take(["q"], 1, 0.1))
    return False


@pytest.mark.parametrize("queue", ["q", "undeclared"])
def test_a_channel_that_stalls_during_an_election_is_replaced(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener, queue: str
) -> None:
    client = open_broker(rabbit_vhost.url(port=node.port), timeout_s=SHORT_S)
    eventually(lambda: sends(client))
    node.is_electing = True
    assert not sends(client, queue)
    node.is_electing = False

    eventually(lambda: sends(client, queue))

    assert node.accepted == 1


def test_a_thread_gives_up_waiting_for_the_declarations_of_another(rabbit_vhost: Vhost, open_broker: Opener) -> None:
    lock = DeclarationLock(open_broker(rabbit_vhost.url(), timeout_s=SHORT_S).publish_connection)

    with lock, ThreadPoolExecutor(1) as threads, pytest.raises(StoreUnavailable, match="waiting for other threads"):
        threads.submit(lock.__enter__).result()


def test_a_publisher_with_one_url_reconnects_if_no_channel_confirms(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    client = open_broker(rabbit_vhost.url(port=node.port), timeout_s=SHORT_S)
    eventually(lambda: sends(client))
    node.is_in_minority = True

    assert not any(sends(client) for _ in range(3))

    assert not client.publish_connection.is_open


def test_clients_and_idle_workers_leave_a_node_in_the_minority(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"{rabbit_vhost.url(port=node.port)};{rabbit_vhost.url()}"
    worker = open_broker(url, timeout_s=SHORT_S)
    worker.wakeups.listen(["q"])
    # Another timeout, so that it shares no knowledge with the worker, like another process.
    client = open_broker(url, timeout_s=1.1 * SHORT_S)
    node.is_in_minority = True

    eventually(lambda: sends(client), 30)
    eventually(lambda: receives(worker), 30)

    assert f"{node.port} confirms no messages" in caplog.text


def test_a_worker_stays_while_no_node_serves(
    rabbit_server: Rabbit, rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    with closing(NodeRelay(rabbit_server.port)) as other:
        node.is_in_minority = True
        other.is_in_minority = True
        worker = open_broker(
            f"{rabbit_vhost.url(port=node.port)};{rabbit_vhost.url(port=other.port)}", timeout_s=SHORT_S
        )
        worker.wakeups.listen(["q"])

        eventually(lambda: other.accepted >= 2, 30, "the other node is probed twice")

        assert worker.consume_connection.is_open
        assert worker.consume_connection.epoch == 1
        worker.close()


def test_a_consumer_that_stalls_during_an_election_gets_a_new_channel(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    # The second name is of the same node, so the connection has no reason to move.
    first = rabbit_vhost.url(port=node.port)
    worker = open_broker(f"{first};{first.replace('127.0.0.1', 'localhost')}", timeout_s=SHORT_S)
    eventually(lambda: sends(worker))
    worker.consume_topology.declare_for_consuming("q")
    node.is_electing = True
    worker.wakeups.listen(["q"])
    node.is_electing = False

    eventually(lambda: receives(worker), 30)
