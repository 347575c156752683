"""Routing by queue, exchange and routing key through the public API, and adding bindings at runtime."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Iterator

import pytest

from celeriac import Broadcast, Celeriac, Exchange, Queue
from celeriac._core.engine.events import Now
from celeriac._core.engine.state import EngineState
from celeriac._core.model.message import Delivery
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.exceptions import BrokerRejected
from celeriac.worker.control.handlers import CommandHandlers, ControlTargets
from celeriac.worker.control.revoked import SetQueues
from celeriac.worker.control.snapshot import take_snapshot
from celeriac.worker.node.startup import log_broker_notices
from support.paths import VECTORS
from support.servers.rabbit import Vhost
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow

TASKS = Exchange("tasks", "topic")


@pytest.fixture
def app(rabbit_vhost: Vhost) -> Iterator[Celeriac]:
    routing_app = Celeriac(
        "routing",
        broker=rabbit_vhost.url(),
        backend="disabled",
        set_as_current=False,
        task_queues=[
            Queue("celery"),
            Queue("orders", TASKS, routing_key="orders.#"),
            Queue("audit", TASKS, routing_key="#"),
            Queue("ranked", max_priority=9),
            Broadcast("news", queue="news.here"),
        ],
        task_routes={"shop.*": {"exchange": "tasks", "routing_key": "orders.shop"}},
    )
    yield routing_app
    routing_app.close()


@pytest.fixture
def taker(app: Celeriac) -> Iterator[AmqpBroker]:
    """A consuming broker that has declared all queues."""
    broker = app._celeriac.make_broker()
    assert isinstance(broker, AmqpBroker)
    broker.open()
    for queue in app._celeriac.router().queues:
        broker.take((queue,), 1, 0.0)
        broker.stop_consuming([queue])
    yield broker
    broker.close()


def taken(broker: AmqpBroker, queue: str, count: int) -> list[Delivery]:
    deliveries: list[Delivery] = []
    deadline = time.monotonic() + WAIT_S
    while len(deliveries) < count and time.monotonic() < deadline:
        deliveries += broker.take((queue,), count - len(deliveries), 0.2)
    assert len(deliveries) == count
    assert not broker.take((queue,), 1, 0.0)
    return deliveries


def test_a_task_reaches_every_queue_that_its_key_matches(app: Celeriac, taker: AmqpBroker):
    app.send_task("plain", exchange="tasks", routing_key="orders.eu")
    app.send_task("plain", exchange=TASKS, routing_key="mail")
    app.send_task("shop.buy")
    app.send_task("plain", queue="orders")
    assert [delivery.message.task for delivery in taken(taker, "orders", 3)] == ["plain", "shop.buy", "plain"]
    assert [delivery.message.task for delivery in taken(taker, "audit", 4)] == ["plain", "plain", "shop.buy", "plain"]


def test_a_delivery_names_the_queue_that_it_was_consumed_from(app: Celeriac, taker: AmqpBroker):
    app.send_task("plain", exchange="tasks", routing_key="orders.eu")
    app.send_task("plain", queue="news")
    for queue in ("orders", "audit", "news.here"):
        (delivery,) = taken(taker, queue, 1)
        message = delivery.message
        # A retry of this message must go to this queue only.
        assert (message.queue, message.exchange, message.routing_key) == (queue, "", "")


def test_sending_with_an_unbound_routing_key_is_rejected(app: Celeriac, taker: AmqpBroker):
    with pytest.raises(BrokerRejected):
        app.send_task("plain", exchange="amq.topic", routing_key="orders")


@pytest.mark.never_rerun
def test_a_deleted_queue_is_declared_again_by_the_next_send(app: Celeriac, rabbit_vhost: Vhost):
    app.send_task("first")
    rabbit_vhost.delete("celery")
    app.send_task("second")
    assert [message.properties["headers"]["task"] for message in rabbit_vhost.take("celery")] == ["second"]


def test_numeric_and_named_priorities_are_consumed_highest_first(app: Celeriac, taker: AmqpBroker):
    for name, priority in (("none", None), ("low", "low"), ("three", 3), ("high", "high"), ("eight", 8)):
        app.send_task(name, queue="ranked", priority=priority)
    assert [delivery.message.task for delivery in taken(taker, "ranked", 5)] == [
        "high",
        "eight",
        "three",
        "low",
        "none",
    ]


def test_a_priority_is_limited_by_the_queues_max_priority(app: Celeriac, rabbit_vhost: Vhost):
    app.conf.task_queues = [Queue("fine", max_priority=20)]
    for priority in (9, 20, 10):
        app.send_task("t", queue="fine", priority=priority)
    with pytest.raises(BrokerRejected, match="from 0 to 20"):
        app.send_task("t", queue="fine", priority=21)
    assert [message.properties["priority"] for message in rabbit_vhost.take("fine")] == [20, 10, 9]


def test_transient_tasks_are_marked_as_such(app: Celeriac, rabbit_vhost: Vhost):
    app.send_task("kept")
    app.send_task("not-kept", delivery_mode="transient")
    modes = [message.properties["delivery_mode"] for message in rabbit_vhost.take("celery")]
    assert modes == [2, 1]


def test_a_worker_declares_its_queues_at_start(app: Celeriac, rabbit_vhost: Vhost):
    broker = app._celeriac.make_broker()
    broker.open()
    log_broker_notices(broker, app._celeriac.router().queues)
    assert rabbit_vhost.names() == set(app._celeriac.router().queues)
    app.send_task("plain", queue="news")
    broker.close()


def test_a_forbidden_queue_is_logged_and_the_others_are_declared(rabbit_vhost: Vhost, caplog: pytest.LogCaptureFixture):
    server = rabbit_vhost.server
    server.make_user("half", "secret")
    try:
        server.allow("half", rabbit_vhost.name, configure="^good$", read="^good$")
        broker = AmqpBroker(rabbit_vhost.url(user="half", password="secret"), {})
        broker.open()
        with caplog.at_level(logging.WARNING):
            log_broker_notices(broker, ["bad", "good"])
        assert rabbit_vhost.names() == {"good"}
        assert "'bad'" in caplog.text
        broker.close()
    finally:
        server.drop_user("half")


# ------------------------------------------------------------------------------------------------- remote control


@pytest.fixture
def posted() -> list[object]:
    return []


@pytest.fixture
def commands(app: Celeriac, posted: list[object]) -> CommandHandlers:
    return CommandHandlers(
        app._celeriac.worker_config(hostname="w1@h"),
        app,
        app._celeriac.load_tasks(),
        app._celeriac.producer.broker(),
        None,
        ControlTargets(posted.append),
    )


def ask(commands: CommandHandlers, name: str, **arguments):
    snapshot = take_snapshot(EngineState(commands._config.policy, {}), {}, {}, Now(0.0, time.time()))
    return commands.answer(name, arguments, snapshot)


def test_add_consumer_binds_a_queue_to_an_exchange_and_consumes_it(
    commands: CommandHandlers, app: Celeriac, taker: AmqpBroker, posted: list[object]
):
    arguments = {"queue": "late2", "exchange": "ex2", "exchange_type": "topic", "routing_key": "a.#"}
    assert ask(commands, "add_consumer", **arguments) == {"ok": "add consumer late2"}
    assert isinstance(posted[0], SetQueues)
    assert posted[0].queues[-1] == "late2"
    captured_reply = json.loads((VECTORS / "control-active_queues-after.amqp.json").read_text())["decoded"]["replies"][
        0
    ]["body"]
    (celerys,) = captured_reply.values()
    assert ask(commands, "active_queues")[-1] == celerys[-1]
    app.send_task("plain", exchange="ex2", routing_key="a.b")
    assert taken(taker, "late2", 1)


def test_add_consumer_adds_a_binding_to_an_already_consumed_queue(
    commands: CommandHandlers, app: Celeriac, taker: AmqpBroker
):
    arguments = {"queue": "orders", "exchange": "tasks", "exchange_type": "topic", "routing_key": "mail"}
    for _ in range(2):
        assert ask(commands, "add_consumer", **arguments) == {"ok": "add consumer orders"}
    (record,) = [queue for queue in ask(commands, "active_queues") if queue["name"] == "orders"]
    assert [binding["routing_key"] for binding in record["bindings"]] == ["orders.#", "mail"]
    app.send_task("plain", exchange="tasks", routing_key="mail")
    assert taken(taker, "orders", 1)
