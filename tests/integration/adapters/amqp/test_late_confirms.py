"""Without a state store, a confirm that is late or lost leaves no second message that passes for a first run."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from celeriac._core.model.marks.attempts import attempt_of
from celeriac._core.model.message import Bury, Message, Requeue, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.dead_letters import PARKED
from celeriac.adapters.amqp.messages.marks import NO_MARKS, parse_app_id
from celeriac.exceptions import BrokerUnavailable
from celeriac_conformance.proxy import FaultyProxy, ProxiedConnection
from support.servers.rabbit import Vhost
from support.waiting import SCALE, eventually

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

MESSAGE = Message("a", "t", "q", b'{"task":"t","id":"a"}', b"[]")
PARK = Bury("unknown", parked=True)


@pytest.fixture
def broker(rabbit_vhost: Vhost, open_broker, proxy: FaultyProxy) -> AmqpBroker:
    """A broker behind the proxy that has parked one message, and so has declared all that it needs."""
    broker = open_broker(rabbit_vhost.url(port=proxy.port), timeout_s=1.0 * SCALE)
    broker.publish([MESSAGE])
    (delivery,) = eventually(lambda: broker.take(["q"], 1, 0.1))
    broker.settle([Settlement(delivery.receipt, PARK)])
    broker.sync_acks()
    return broker


@pytest.fixture
def publishing(broker: AmqpBroker, proxy: FaultyProxy) -> Iterator[ProxiedConnection]:
    """The connection on which that broker publishes. It came first, and the consumers have opened another."""
    yield proxy.pairs[0]
    proxy.heal()


def attempts_in(vhost: Vhost, queue: str) -> list[int]:
    """Empty a queue, and return the number of the attempt as which each of its messages would run."""
    app_ids = [message.properties.get("app_id", "") for message in vhost.take(queue)]
    return sorted(attempt_of((parse_app_id(app_id) or (NO_MARKS,))[0].history) for app_id in app_ids)


@pytest.mark.parametrize("verdict", [PARK, Requeue(after_s=0.001)], ids=["parked", "returned"])
def test_a_copy_that_is_published_again_is_marked_as_a_repeat(broker, publishing, rabbit_vhost, verdict):
    rabbit_vhost.take(PARKED)
    broker.publish([MESSAGE])
    (delivery,) = eventually(lambda: broker.take(["q"], 1, 0.1))
    broker.stop_consuming(["q"])
    settlements = [Settlement(delivery.receipt, verdict)]

    publishing.stall("to_client")
    with pytest.raises(BrokerUnavailable):
        broker.settle(settlements)
    publishing.heal()
    assert not broker.settle(settlements).stale

    broker.admin.revive(parked_tasks=["t"])
    attempts: list[int] = []
    eventually(lambda: attempts.extend(attempts_in(rabbit_vhost, "q")) or len(attempts) >= 2)
    assert sorted(attempts) == [1, 2]


@pytest.mark.parametrize("is_lost", [False, True], ids=["late", "lost"])
def test_a_parked_task_is_revived_once_or_with_a_mark(broker, publishing, rabbit_vhost, is_lost):
    broker.stop_consuming(["q"])
    publisher = broker.publisher
    probe = publisher.probe

    def withhold_confirms_after_probe() -> None:
        probe()
        publishing.stall("to_client")
        if not is_lost:
            threading.Timer(0.3 * SCALE, publishing.heal).start()

    publisher.probe = withhold_confirms_after_probe
    assert broker.admin.revive(parked_tasks=["t"]) == 1

    assert attempts_in(rabbit_vhost, "q") == ([1, 2] if is_lost else [1])
    assert not rabbit_vhost.take(PARKED)
