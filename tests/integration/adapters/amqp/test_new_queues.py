"""Confirmed messages survive a server kill right after their quorum queue was declared."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import pytest

from celeriac._core.model.message import Bury, Delivery, Message, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from support.servers.rabbit import RabbitServer, Vhost
from support.waiting import SCALE, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("slow_holds")]
Opened = Callable[..., AmqpBroker]
MESSAGE = Message("a", "t", "q", b"{}", b"[]")


@pytest.fixture
def server(make_rabbit: Callable[..., RabbitServer]) -> RabbitServer:
    """A server for each test, because RabbitMQ 3.10 cannot create delay queues after some were deleted in recovery.

    A message that expires during startup may not be routable yet, so dead-lettering is retried after 3 s, not 3
    minutes.
    """
    return make_rabbit(advanced="[{rabbit, [{dead_letter_worker_publisher_confirm_timeout, 3000}]}].")


@pytest.fixture
def vhost(server: RabbitServer) -> Vhost:
    return server.make_vhost()


@pytest.fixture
def opened(vhost: Vhost, open_broker: Opened) -> Opened:
    return partial(open_broker, vhost.url(), queue_type="quorum")


def taken(broker: AmqpBroker) -> Delivery:
    (delivery,) = broker.take(["q"], 1, 15.0 * SCALE)
    return delivery


def kill_both(server: RabbitServer, broker: AmqpBroker) -> None:
    server.kill()
    broker.close()
    server.start()


@pytest.mark.never_rerun
def test_the_first_task_of_a_queue_is_not_lost(server: RabbitServer, opened: Opened) -> None:
    client = opened()
    client.publish([MESSAGE])
    kill_both(server, client)
    assert taken(opened()).message.id == "a"


@pytest.mark.never_rerun
@pytest.mark.proof
def test_the_first_task_is_not_lost_if_the_user_may_declare_only_its_queue(
    server: RabbitServer, vhost: Vhost, open_broker: Opened, opened: Opened
) -> None:
    server.make_user("narrow")
    server.allow("narrow", vhost.name, configure="^q$")
    client = open_broker(server.url(vhost.name, "narrow"), queue_type="quorum")
    client.publish([MESSAGE])
    kill_both(server, client)
    assert taken(opened()).message.id == "a"


@pytest.mark.never_rerun
@pytest.mark.proof
def test_the_first_task_of_a_hold_queue_is_not_lost(server: RabbitServer, opened: Opened) -> None:
    node = opened()
    node.publish([MESSAGE])
    node.wakeups.listen(["q"])
    assert not node.record_start([taken(node).receipt])
    kill_both(server, node)
    other = opened()
    # The original may be there as well, if the server has not stored its acknowledgement.
    eventually(lambda: taken(other).crashes == 1, 30)


@pytest.mark.never_rerun
@pytest.mark.proof
def test_the_first_dead_letter_is_not_lost(server: RabbitServer, opened: Opened) -> None:
    node = opened()
    node.publish([MESSAGE])
    node.settle([Settlement(taken(node).receipt, Bury("no good"))])
    kill_both(server, node)
    other = opened()
    eventually(lambda: [letter.message.id for letter in other.admin.dead("q", 10)] == ["a"], 15)


@pytest.mark.never_rerun
@pytest.mark.proof
def test_the_first_delayed_task_is_not_lost(server: RabbitServer, opened: Opened) -> None:
    client = opened()
    client.publish([Message("a", "t", "q", b"{}", b"[]", eta_at=time.time() + 1.9)])
    kill_both(server, client)
    assert taken(opened()).message.id == "a"


@pytest.mark.proof
def test_the_first_publish_leaves_no_helper_queue_behind(vhost: Vhost, opened: Opened) -> None:
    opened().publish([MESSAGE])
    assert vhost.names() == {"q"}
