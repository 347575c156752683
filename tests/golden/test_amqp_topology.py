"""What we declare on RabbitMQ is what Celery declares there, so that either finds the other's."""

from __future__ import annotations

import pytest

from celeriac._core.model.stores.entities import Entities, Exchange, Queue
from celeriac.adapters.amqp.celery_delays import (
    DELAY_S_MAX,
    PREFIX,
    celery_bindings,
    entry_exchange,
    level_declarations,
    queue_bindings,
    with_delay,
)
from celeriac.adapters.amqp.declare import BindExchange, BindQueue, DeclareExchange, DeclareQueue, queue_declarations
from support.vectors import load


def told(declared):
    """A captured declaration as one of our steps; None for what declares nothing."""
    match declared["method"]:
        case "exchange.declare":
            return DeclareExchange(
                declared["exchange"],
                declared["type"],
                declared["durable"],
                declared["auto_delete"],
                declared["arguments"],
            )
        case "queue.declare":
            return DeclareQueue(
                declared["queue"],
                declared["durable"],
                declared["exclusive"],
                declared["auto_delete"],
                declared["arguments"],
            )
        case "queue.bind":
            return BindQueue(declared["queue"], declared["exchange"], declared["routing_key"], declared["arguments"])
        case "exchange.bind":
            return BindExchange(declared["destination"], declared["source"], declared["routing_key"])
    return None


def captured(name, *, without=("pidbox",)):
    vector = load(f"{name}.amqp.json")
    decoded = vector["decoded"]
    declares = decoded["declares"] if isinstance(decoded, dict) and "declares" in decoded else vector["declares"]
    steps = [told(each) for each in declares]
    return [step for step in steps if step is not None and not any(word in repr(step) for word in without)]


def as_set(steps):
    return {repr(step) for step in steps}


TASKS = Exchange("tasks", "topic")
QUORUM = {"x-queue-type": "quorum"}


def test_a_worker_on_quorum_queues_and_a_topic_exchange_declares_what_celerys_declares():
    entities = Entities(
        [
            Queue("celery", TASKS, routing_key="celery", queue_arguments=QUORUM),
            Queue("orders", TASKS, routing_key="orders.#", queue_arguments=QUORUM),
        ]
    )
    queues = [entities.queue("celery"), entities.queue("orders")]
    ours = [
        step for queue in queues for step in (*queue_declarations(queue), *celery_bindings(queue))
    ] + level_declarations("quorum")
    assert as_set(ours) == as_set(captured("amqp-delayed-topology"))


def test_levels_are_declared_in_celerys_order():
    levels = [step for step in captured("amqp-delayed-topology") if "celery_delayed" in repr(step)]
    celerys = [step for step in levels if "tasks" not in repr(step)]
    assert [repr(step) for step in level_declarations("quorum")] == [repr(step) for step in celerys]


@pytest.mark.parametrize(("name", "delay_s"), [("amqp-delayed-delivered", 5), ("native-delayed", 100)])
def test_a_delay_uses_celerys_routing_key_and_enters_at_the_first_level_that_holds_it(name, delay_s):
    decoded = load(f"{name}.amqp.json")["decoded"]
    (published,) = decoded["published"] if isinstance(decoded, dict) else decoded
    assert (published["exchange"], published["routing_key"]) == (
        entry_exchange(DELAY_S_MAX),
        with_delay("1." * 28 + "celery", delay_s),
    )
    first_wait = 27 - published["routing_key"].split(".").index("1")
    assert entry_exchange(delay_s) == f"celery_delayed_{first_wait}"


def test_a_message_from_celerys_delay_queues_is_recognized_by_its_exchange():
    info = load("amqp-delayed-delivered.amqp.json")["decoded"]["delivered"]["delivery_info"]
    assert info["exchange"].startswith(PREFIX)


def test_a_queue_is_bound_to_the_delays_by_any_delay_and_its_own_name():
    bound, spare = queue_bindings("eu.orders")
    assert spare == BindQueue("eu.orders", "celery_delayed_delivery", "celeriac-placeholder")
    assert bound == BindQueue("eu.orders", "celery_delayed_delivery", "*." * 28 + "eu.orders")


def test_the_default_queue_is_celerys():
    topology = load("topology-worker.amqp.json")["decoded"]
    (queue,) = [each for each in topology["queues"] if each["name"] == "celery"]
    (exchange,) = [each for each in topology["exchanges"] if each["name"] == "celery"]
    (binding,) = [each for each in topology["bindings"] if each["source_name"] == "celery"]
    assert queue_declarations(Entities().queue("celery")) == [
        DeclareExchange("celery", exchange["type"], exchange["durable"], exchange["auto_delete"]),
        DeclareQueue("celery", queue["durable"], queue["exclusive"], queue["auto_delete"]),
        BindQueue("celery", "celery", binding["routing_key"]),
    ]


def test_queues_on_a_topic_exchange_are_celerys():
    entities = Entities([Queue("orders", TASKS, routing_key="orders.#"), Queue("celery", TASKS, routing_key="celery")])
    ours = [step for name in ("orders", "celery") for step in queue_declarations(entities.queue(name))]
    assert as_set(ours) == as_set(captured("topic-exchange"))


def test_the_queue_of_one_worker_is_celerys():
    assert queue_declarations(Entities().queue("w1@node1.example.dq2")) == captured("worker-direct")
