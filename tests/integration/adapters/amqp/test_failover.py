"""Clients replace a stalled channel, connection or cluster node, even if it is reachable."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.message import Message
from celeriac._core.model.stores.entities import Entities
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.declaring import DeclarationLock
from celeriac.adapters.amqp.client.probe import PROBE_QUEUE
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.rpc.listener import RpcResultListener
from celeriac.adapters.base.errors import StoreUnavailable
from support.interrupts import interrupted_everywhere
from support.servers.rabbit import Rabbit, Vhost
from support.servers.rabbit_relay import NodeRelay
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

Opener = Callable[..., AmqpBroker]
SHORT_S = 0.5 * SCALE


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
    lock = DeclarationLock(open_broker(rabbit_vhost.url(), timeout_s=0.05).publish_connection)

    with ThreadPoolExecutor(1) as threads, pytest.raises(StoreUnavailable, match="in use by other threads"):
        lock.run(lambda: threads.submit(lock.run, print).result())


def test_a_keyboard_interrupt_in_a_declaration_or_a_broadcast_leaves_no_lock_behind(
    rabbit_vhost: Vhost, open_broker: Opener
) -> None:
    client = open_broker(rabbit_vhost.url())

    def send() -> bool:
        client.topology.forget(["q"])
        client.publish([Message("a", "t", "q", b"{}", b"[]")])
        client.bus.publish_topic("topic", b"{}")
        return True

    def interrupted() -> None:
        with suppress(StoreUnavailable):
            send()

    def later() -> bool:
        with suppress(StoreUnavailable):  # an interrupt in the middle of a write ends the connection
            return send()
        return send()

    send()
    assert interrupted_everywhere(interrupted, later) > 100


def test_threads_do_not_wait_in_turn_for_a_declaration_that_times_out(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    client = open_broker(rabbit_vhost.url(port=node.port), timeout_s=2 * SHORT_S)
    eventually(lambda: sends(client))
    node.endless_queue = b"new"

    with ThreadPoolExecutor(3) as threads:
        calls = [threads.submit(client.publish, [Message("a", "t", "new", b"{}", b"[]")]) for _ in range(3)]

    assert sum("another thread failed" in str(call.exception()) for call in calls) == 2


def test_a_slow_server_gets_more_than_one_timeout_for_the_declarations_of_all_threads(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    client = open_broker(rabbit_vhost.url(port=node.port), timeout_s=2 * SHORT_S)
    eventually(lambda: sends(client))
    node.declaration_s = SHORT_S / 2
    messages = [Message("a", "t", f"new-{number}", b"{}", b"[]") for number in range(5)]

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(client.publish, [messages] * 2))

    assert [len(rabbit_vhost.look(message.queue)) for message in messages] == [2] * 5


def test_a_delayed_task_goes_to_its_queue_if_the_delay_queues_are_not_created_in_time(
    rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener
) -> None:
    client = open_broker(rabbit_vhost.url(port=node.port), timeout_s=2 * SHORT_S)
    eventually(lambda: sends(client))
    node.endless_queue = b"celery_delayed_"

    client.publish([Message("later", "t", "q", b"{}", b"[]", eta_at=time.time() + 3600)])

    assert rabbit_vhost.look("q")[-1].properties["correlation_id"] == "later"


def test_a_send_does_not_need_the_scratch_queue(rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener) -> None:
    rabbit_vhost.declare("q", x_queue_type="quorum")
    url = rabbit_vhost.url(port=node.port)
    client = open_broker(url, timeout_s=2 * SHORT_S, entities=Entities(missing_kind="quorum"))
    node.endless_queue = b"celeriac.scratch."

    assert sends(client)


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
    # A different timeout keeps the client from sharing the worker's cluster state, as if in another process.
    client = open_broker(url, timeout_s=1.1 * SHORT_S)
    node.is_in_minority = True

    eventually(lambda: sends(client), 30)
    eventually(lambda: receives(worker), 30)

    assert f"{node.port} confirms no messages" in caplog.text


def test_a_starting_worker_creates_the_probe_queue(rabbit_vhost: Vhost, node: NodeRelay, open_broker: Opener) -> None:
    worker = open_broker(f"{rabbit_vhost.url()};{rabbit_vhost.url(port=node.port)}", timeout_s=1000.0)

    worker.wakeups.listen(["q"])

    eventually(lambda: PROBE_QUEUE in rabbit_vhost.names())


def test_results_go_to_the_latest_consumer_while_the_server_still_has_an_earlier_one(rabbit_vhost: Vhost) -> None:
    address = AmqpAddress.parse(rabbit_vhost.url(), {})
    with closing(RpcResultListener(address, None, {}, print, is_replicated=True)) as listener:
        for _ in range(2):
            assert listener.connect(10 * SCALE)

        for _ in range(4):
            rabbit_vhost.put(listener.queue, b"")

        def count_received() -> int:
            listener.connection.poll_events()
            return len(listener._events)

        eventually(lambda: count_received() == 4)
        assert {event.consumer_tag for _, event in listener._events} == {"results-2"}


def test_a_worker_keeps_its_connection_while_all_nodes_are_in_a_minority(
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
    # Both URLs lead to the same node, so there is no reason to fail over.
    first = rabbit_vhost.url(port=node.port)
    worker = open_broker(f"{first};{first.replace('127.0.0.1', 'localhost')}", timeout_s=SHORT_S)
    eventually(lambda: sends(worker))
    worker.consume_topology.declare_for_consuming("q")
    node.is_electing = True
    worker.wakeups.listen(["q"])
    node.is_electing = False

    eventually(lambda: receives(worker), 30)
