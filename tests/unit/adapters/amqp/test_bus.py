"""How bus topics map to RabbitMQ exchanges, routing keys, queues and bindings."""

from __future__ import annotations

import pytest

from celeriac._core.model.errors import BrokerRejected
from celeriac.adapters.amqp.bus import (
    TOPICS_EXCHANGE,
    BusExchange,
    BusOptions,
    SubscriptionPlan,
    _is_undeclarable,
    destination_of,
)
from celeriac.adapters.amqp.client.errors import copy_error, error_from_reply

NAMES = BusOptions.of({})
EVENTS = BusExchange("celeryev", "topic", True)
PIDBOX = BusExchange("celery.pidbox", "fanout", False)
REPLIES = BusExchange("reply.celery.pidbox", "direct", False)


@pytest.mark.parametrize(
    ("topic", "exchange", "key"),
    [
        ("celery.pidbox", PIDBOX, ""),
        ("my.app.pidbox", BusExchange("my.app.pidbox", "fanout", False), ""),
        ("reply.celery.pidbox/1a", REPLIES, "1a"),
        ("celeryev/task.failed", EVENTS, "task.failed"),
        ("news", BusExchange(TOPICS_EXCHANGE, "topic", True), "news"),
        ("news/a", BusExchange(TOPICS_EXCHANGE, "topic", True), "news/a"),
        ("reply.celery.pidbox", BusExchange(TOPICS_EXCHANGE, "topic", True), "reply.celery.pidbox"),
    ],
)
def test_a_topic_maps_to_celerys_exchange_and_routing_key(topic: str, exchange: BusExchange, key: str) -> None:
    place = destination_of(topic, NAMES)
    assert (place.exchange, place.routing_key) == (exchange, key)


def test_a_custom_event_exchange_does_not_replace_the_default_one() -> None:
    names = BusOptions.of({"event_exchange": "mine", "event_queue_prefix": "ours"})
    assert destination_of("mine/task.sent", names).exchange == BusExchange("mine", "topic", True)
    assert destination_of("celeryev/task.sent", names).exchange == EVENTS
    assert SubscriptionPlan(["mine/*"], names).queue("x", False) == "ours.x"


def test_a_topic_that_is_too_long_is_refused() -> None:
    with pytest.raises(BrokerRejected, match="255"):
        destination_of("celeryev/" + "x" * 256, NAMES)


@pytest.mark.parametrize(
    ("topic", "exchange", "key"),
    [
        ("celery.pidbox", PIDBOX, ""),
        ("reply.celery.pidbox/1a", REPLIES, "1a"),
        ("celeryev/*", EVENTS, "#"),
        ("celeryev/worker.*", EVENTS, "worker.#"),
        ("celeryev/task.f*", EVENTS, "task.#"),
        ("celeryev/task.failed", EVENTS, "task.failed"),
        ("celeryev/#.x", EVENTS, "#"),
        ("*", BusExchange(TOPICS_EXCHANGE, "topic", True), "#"),
        ("a.b.c*", BusExchange(TOPICS_EXCHANGE, "topic", True), "a.b.#"),
        ("a.#.c*", BusExchange(TOPICS_EXCHANGE, "topic", True), "#"),
    ],
)
def test_a_queue_is_bound_by_the_narrowest_pattern_that_covers_a_topic(
    topic: str, exchange: BusExchange, key: str
) -> None:
    (binding,) = SubscriptionPlan([topic], NAMES).bindings
    assert (binding.exchange, binding.routing_key) == (exchange, key)


def test_a_subscription_filters_out_topics_that_its_binding_matches_too_broadly() -> None:
    plan = SubscriptionPlan(["celeryev/task.f*", "celeryev/worker.online"], NAMES)
    assert plan.topic_of("celeryev", "task.failed") == "celeryev/task.failed"
    assert plan.topic_of("celeryev", "worker.online") == "celeryev/worker.online"
    assert plan.topic_of("celeryev", "task.received") is None
    assert plan.topic_of(TOPICS_EXCHANGE, "celeryev/task.failed") == "celeryev/task.failed"


def test_a_control_broadcast_has_its_topic_regardless_of_the_routing_key() -> None:
    assert SubscriptionPlan(["celery.pidbox"], NAMES).topic_of("celery.pidbox", "some key") == "celery.pidbox"


def test_queues_have_the_names_and_lifetimes_that_celery_gives_them() -> None:
    assert SubscriptionPlan(["reply.celery.pidbox/1a"], NAMES).queue("x", True) == "1a.x.reply.celery.pidbox"
    assert SubscriptionPlan(["celery.pidbox"], NAMES).queue("x", False) == "x.celery.pidbox"
    assert SubscriptionPlan(["reply.celery.pidbox/1a"], NAMES).queue("x", False) == "1a.reply.celery.pidbox"
    assert SubscriptionPlan(["celeryev/*"], NAMES).queue("x", False) == "celeryev.x"
    assert SubscriptionPlan(["celery.pidbox"], NAMES).arguments == {"x-expires": 10_000, "x-message-ttl": 300_000}
    assert SubscriptionPlan(["celeryev/*"], NAMES).arguments == {"x-expires": 60_000, "x-message-ttl": 5_000}


def test_queue_lifetimes_follow_the_settings_and_none_sets_no_limit() -> None:
    names = BusOptions.of({"event_queue_expires": 1.5, "event_queue_ttl": None})
    assert SubscriptionPlan(["celeryev/*"], names).arguments == {"x-expires": 1500}


@pytest.mark.parametrize(
    ("code", "reason", "peer", "expected"),
    [
        (403, "ACCESS_REFUSED - access to exchange 'e' refused", "RabbitMQ at host:5672", True),
        (406, "PRECONDITION_FAILED - inequivalent arg 'durable'", "RabbitMQ at host:5672", True),
        (404, "NOT_FOUND - no exchange 'e'", "RabbitMQ at host:35403", False),
        (530, "NOT_ALLOWED - vhost not found", "RabbitMQ at host:403", False),
        (405, "RESOURCE_LOCKED - queue 'room 403 a' is exclusive", "RabbitMQ at host:5672", False),
    ],
)
def test_only_the_reply_code_makes_an_exchange_undeclarable(code: int, reason: str, peer: str, expected: bool) -> None:
    error = error_from_reply(code, reason, peer)

    assert _is_undeclarable(error) is expected
    assert _is_undeclarable(copy_error(error)) is expected
