"""Names that other keys of a Redis server have are no queues: nobody stores there, and no node is told to take from there."""

from __future__ import annotations

import logging
import time

import pytest

from celeriac import Celeriac
from celeriac._core.engine.events import Now
from celeriac._core.engine.state import EngineState
from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.adapters.redis.broker import RedisBroker
from celeriac.worker.control.handlers import CommandHandlers, ControlTargets
from celeriac.worker.control.revoked import SetQueues
from celeriac.worker.control.snapshot import take_snapshot
from celeriac.worker.node.startup import log_broker_notices

pytestmark = pytest.mark.slow

TAKEN = [
    "unacked",
    "unacked_index",
    "unacked_mutex",
    "_kombu.binding.celery",
    "_kombu.binding_permanent.celery",
    "celeriac:1:queues",
    "celeriac:1:due:celery",
    "5f2b.reply.celery.pidbox",
]
FREE = ["celery", "unacked2", "_kombu", "celeriac", "celeriac:1", "pidbox", "due:celery", "ä" * 80]


@pytest.fixture
def client(redis_server, redis_url):
    with redis_server.client() as made:
        yield made


@pytest.fixture
def broker(redis_url):
    made = RedisBroker(redis_url, {})
    made.open()
    yield made
    made.close()


@pytest.fixture
def posted():
    return []


@pytest.fixture
def commands(redis_url, posted):
    app = Celeriac("names", broker=redis_url, set_as_current=False)
    config = app._celeriac.worker_config(hostname="w1@h")
    made = CommandHandlers(
        config, app, app._celeriac.load_tasks(), app._celeriac.producer.broker(), None, ControlTargets(posted.append)
    )
    yield made
    app.close()


def message(name, queue):
    return Message(name, "t", queue, b"{}", b"[]")


def add(commands, queue):
    arguments = {"queue": queue, "exchange": None, "exchange_type": "direct", "routing_key": None}
    snapshot = take_snapshot(EngineState(commands._config.policy, {}), {}, {}, Now(0.0, time.time()))
    return commands.answer("add_consumer", arguments, snapshot)


@pytest.mark.parametrize("name", TAKEN)
def test_a_reserved_key_name_is_refused_as_a_queue(broker, client, name):
    with pytest.raises(BrokerRejected, match="queue='"):
        broker.topology.check_queue(name)
    with pytest.raises(BrokerRejected, match="queue='"):
        broker.publish([message("m", name)])
    with pytest.raises(BrokerRejected, match="queue='"):
        broker.publish([message("good", "celery"), message("m", name)])
    assert client.type(name) == b"none"
    assert not client.exists("celery")


@pytest.mark.parametrize("name", FREE)
def test_unreserved_names_are_accepted_as_queues(broker, name):
    broker.topology.check_queue(name)
    broker.publish([message("m", name)])
    broker.topology.check_queue(name)
    assert [each.message.id for each in broker.take([name], 1, 0.0)] == ["m"]


@pytest.mark.parametrize("level", ["", "\x06\x169"])
def test_a_queue_whose_key_has_the_wrong_type_is_refused(broker, client, level):
    client.set(f"busy{level}", "x")
    with pytest.raises(BrokerRejected, match="is not a list"):
        broker.topology.check_queue("busy")
    client.delete(f"busy{level}")
    broker.topology.check_queue("busy")


def test_a_follow_up_to_a_reserved_key_name_rejects_the_whole_settlement(broker):
    broker.publish([message("m", "celery")])
    (taken,) = broker.take(["celery"], 1, 0.0)
    with pytest.raises(BrokerRejected, match="unacked"):
        broker.settle([Settlement(taken.receipt, Ack(), follow_ups=(message("next", "unacked"),))])
    assert not broker.settle([Settlement(taken.receipt, Ack())]).stale


def test_add_consumer_refuses_a_reserved_name_or_a_key_of_the_wrong_type(commands, client, posted):
    client.set("busy", "x")
    for name in ("unacked", "busy"):
        with pytest.raises(BrokerRejected, match=name):
            add(commands, name)
    assert commands.queues == ("celery",)
    assert add(commands, "late") == {"ok": "add consumer late"}
    assert posted == [SetQueues(("celery", "late"))]


def test_a_worker_that_may_not_read_a_queue_says_so_and_takes_from_the_others(make_redis, caplog):
    rules = "on >secret ~celery* ~celeriac:* ~unacked* ~_kombu* &* +@all"
    server = make_redis(users={"admin": "on >secret ~* &* +@all", "shop": rules})
    broker = RedisBroker(f"redis://shop:secret@127.0.0.1:{server.port}/0", {})
    broker.open()
    with caplog.at_level(logging.WARNING, "celeriac.worker"):
        log_broker_notices(broker, ["secrets", "celery"])
    broker.close()
    (told,) = [record for record in caplog.records if record.action == "queue_unusable"]
    assert "NOPERM" in told.getMessage()


def test_a_worker_logs_unusable_queues_at_start(broker, caplog):
    with caplog.at_level(logging.WARNING, "celeriac.worker"):
        log_broker_notices(broker, ["celery", "unacked"])
    (told,) = [record for record in caplog.records if record.action == "queue_unusable"]
    assert "'unacked'" in told.getMessage()
