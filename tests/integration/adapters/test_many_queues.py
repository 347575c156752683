"""A consumer of a thousand queues keeps their order and overlooks no message."""

import time
from contextlib import ExitStack, closing

import pytest
import sqlalchemy as sa

from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.ids import random_id
from celeriac._core.model.message import Ack, ClaimRequest, Message, Settlement
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.sql.broker import SqlBroker

pytestmark = pytest.mark.slow

QUEUES = tuple(f"q{number:03}" for number in range(1000))
on_redis = pytest.mark.parametrize("open_broker", ["redis"], indirect=True)
on_postgres = pytest.mark.parametrize("open_broker", ["postgres"], indirect=True)


@pytest.fixture(params=["redis", "postgres"])
def open_broker(request):
    url = request.getfixturevalue(f"{request.param}_url")
    adapter = RedisBroker if request.param == "redis" else SqlBroker
    with ExitStack() as stack:

        def open_with(**options):
            broker = stack.enter_context(closing(adapter(url, {"lease_s": 600, **options})))
            broker.open()
            return broker

        yield open_with


@pytest.fixture
def lasting_surveys(monkeypatch):
    monkeypatch.setattr("celeriac.adapters.redis.survey._VALID_S", 600)


def messages(queues, **fields):
    return [Message(id=random_id(), task="job", queue=queue, headers=b"{}", body=b"[]", **fields) for queue in queues]


def serve(broker, count, queues=QUEUES):
    """Return the queues of the next messages, which are claimed one at a time."""
    return [delivery.message.queue for _ in range(count) for delivery in broker.take(queues, 1, 0)]


def test_busy_queues_take_turns_behind_those_that_cannot_deliver(open_broker):
    broker = open_broker()
    broker.publish(messages(QUEUES[:10]))
    for queue in QUEUES[:10]:
        broker.admin.pause(queue, True)
    broker.publish(messages(QUEUES[10:20], eta_at=time.time() + 3600))
    broker.publish(messages(QUEUES[20:22], lane="fair:skipped"))
    broker.lanes.skip_lanes(frozenset({"fair:skipped"}))
    broker.publish(messages(2 * QUEUES[500:512]))
    broker.publish(messages(2 * QUEUES[512:514], lane="fair:a"))
    for _ in range(2):
        assert sorted(serve(broker, 14)) == list(QUEUES[500:514])
    assert not serve(broker, 1)


@pytest.mark.parametrize(("strategy", "queues"), [("priority", QUEUES), ("sorted", QUEUES[::-1])])
def test_a_fixed_order_is_exact(open_broker, strategy, queues):
    broker = open_broker(queue_order_strategy=strategy)
    broker.publish(messages(2 * QUEUES[500:520]))
    assert serve(broker, 3, queues) == ["q500", "q500", "q501"]
    broker.publish(messages(["q999", "q007"]))
    assert serve(broker, 2, queues) == ["q007", "q501"]


@pytest.mark.parametrize(
    ("open_broker", "count", "delay_s"),
    [("redis", 100, 0), ("redis", 1000, 1), ("postgres", 1000, 0)],
    indirect=["open_broker"],
)
def test_a_busy_consumer_sees_a_new_queue_or_priority_in_time(open_broker, count, delay_s):
    broker = open_broker()
    broker.publish(messages(3 * QUEUES[:12]))
    serve(broker, 12, QUEUES[:count])
    broker.publish(messages(["q098"], priority="high") + messages(["q099"]))
    time.sleep(delay_s)
    assert serve(broker, 2, QUEUES[:count]) == ["q098", "q099"]


@on_redis
def test_the_priorities_of_a_backlog_are_exact(open_broker, lasting_surveys):
    broker = open_broker()
    broker.publish(messages(QUEUES[:30], eta_at=time.time() + 3600))
    broker.publish(messages(QUEUES[:60], priority=9))
    broker.publish(messages(["q900"] * 3, priority=3))
    broker.publish(messages([*QUEUES[30:50], "q901", "q901"]))
    broker.publish(messages(["q902"] * 2, priority="high"))
    assert serve(broker, 28) == ["q902", "q902", *QUEUES[30:50], "q901", "q901", "q900", "q900", "q900", "q000"]


@on_redis
def test_queues_that_another_consumer_has_emptied_do_not_give_all_turns_to_a_lane(open_broker, lasting_surveys):
    broker = open_broker()
    broker.publish(messages(QUEUES[:30]) + messages(["q900"] * 10, lane="fair:a"))
    serve(broker, 1)
    open_broker().take(QUEUES[:20], 20, 0)
    assert sorted(serve(broker, 11)) == [*QUEUES[20:30], "q900"]


@on_redis
def test_a_claim_that_is_not_full_has_left_nothing(open_broker, lasting_surveys):
    broker = open_broker()
    broker.publish(messages(["q001", "q001"]))
    (first,) = broker.take(QUEUES, 1, 0)
    broker.publish(messages(["q002"], priority=9) + messages(["q003"], lane="fair:a"))
    settlement = Settlement(first.receipt, Ack(), follow_ups=tuple(messages(["q004"])))
    deliveries = broker.settle([settlement], ClaimRequest(QUEUES, 10)).deliveries
    assert sorted(delivery.message.queue for delivery in deliveries) == ["q001", "q002", "q003", "q004"]


@on_redis
def test_a_survey_that_times_out_does_not_hide_the_commit_before_it(open_broker, lasting_surveys, monkeypatch):
    broker = open_broker()
    broker.publish(messages(["q001", "q001"]))
    (first,) = broker.take(QUEUES, 1, 0)
    with monkeypatch.context() as patch:
        patch.setattr("celeriac.adapters.redis.claims.SETTLE_S", 0.5)
        patch.setattr(broker._surveyed_queues, "_packed_commands", b"BLPOP nothing 0\r\n")
        settled = broker.settle([Settlement(first.receipt, Ack())], ClaimRequest(QUEUES, 10))
        assert (len(settled.deliveries), settled.stale) == (1, ())
        with pytest.raises(BrokerUnavailable):
            broker.take(QUEUES, 1, 0)


@on_redis
def test_a_claim_looks_up_few_keys_although_all_queues_have_work(open_broker, lasting_surveys, redis_server):
    broker = open_broker()
    broker.publish(messages(QUEUES))
    serve(broker, 1)
    with redis_server.client() as client:
        misses_before = client.info("stats")["keyspace_misses"]
        assert len(serve(broker, 20)) == 20
        assert client.info("stats")["keyspace_misses"] - misses_before < 20 * 200


@on_postgres
def test_the_statements_do_not_depend_on_the_number_of_queues_with_work(open_broker):
    broker = open_broker()
    broker.publish(messages(QUEUES[:50]))
    statements = set()
    sa.event.listen(broker.database.pool.engine, "before_cursor_execute", lambda *args: statements.add(args[2]))
    assert len(serve(broker, 20)) == 20
    assert 0 < len(statements) < 10
