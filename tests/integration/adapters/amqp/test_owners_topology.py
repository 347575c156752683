"""Exchanges, dead-lettering, length limits and single consumers work as the owner of a queue has set them up."""

from __future__ import annotations

import json
import time

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerMisconfigured
from celeriac._core.model.message import Ack, Bury, Message, Requeue, Routing, Settlement
from celeriac._core.model.stores.entities import Broadcast, Entities, Exchange, Queue
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.adapters.sqlite.backend import SqliteBackend
from support.servers.ports import free_port
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

SHOP = Exchange("shop", "topic")
PAID = Routing("shop", "order.paid")
REJECT = Bury("rejected", by_task=True)
TO_WAIT = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "wait"}


def message(name, queue="orders", **fields):
    return Message(name, "t", queue, b'{"task":"t","id":"%b"}' % name.encode(), b"[]", **fields)


def orders(**arguments):
    return Entities([Queue("orders", SHOP, "order.#", queue_arguments=arguments)])


def take_one(broker):
    return eventually(lambda: broker.take(["orders"], 1, 0.1), WAIT_S)[0]


def move_to_hold_queue(broker, delivery):
    assert not broker.record_start([delivery.receipt])


def rejections(delivery):
    deaths = json.loads(delivery.message.headers).get("x-death", ())
    return {death["queue"]: death["count"] for death in deaths if death["reason"] == "rejected"}


def ids_in(vhost, queue):
    return [queued.properties["correlation_id"] for queued in vhost.look(queue)]


def test_a_follow_up_reaches_its_new_queue_although_another_binding_matches(rabbit_vhost, open_broker):
    entities = Entities([Queue("orders", SHOP, "order.#"), Queue("audit", SHOP, "#"), Queue("unused", SHOP, "#")])
    broker = open_broker(rabbit_vhost.url(), entities=entities)
    broker.publish([message("parent", "audit")])
    (parent,) = eventually(lambda: broker.take(["audit"], 1, 0.1), WAIT_S)
    broker.publish_follow_ups([(parent.receipt, [message("next", exchange="shop", routing_key="order.paid")])])
    assert ids_in(rabbit_vhost, "orders") == ids_in(rabbit_vhost, "audit") == ["next"]
    assert "unused" not in rabbit_vhost.names()


@pytest.mark.parametrize("key", ["order.paid", "celery"], ids=["key", "key-that-names-another-queue"])
def test_a_call_that_names_only_an_exchange_declares_its_queues_but_no_broadcast_queue(rabbit_vhost, open_broker, key):
    own = Broadcast("news", exchange=SHOP)
    broker = open_broker(rabbit_vhost.url(), entities=Entities([Queue("celery"), Queue("orders", SHOP, "#"), own]))
    broker.publish([message("a", key, exchange="shop", routing_key=key)])
    assert ids_in(rabbit_vhost, "orders") == ["a"]
    assert own.name not in rabbit_vhost.names()


@pytest.mark.never_rerun
def test_the_routing_survives_a_copy_and_a_dead_letter(rabbit_vhost, open_broker):
    broker = open_broker(rabbit_vhost.url(), entities=orders())
    broker.publish([message("a", exchange="shop", routing_key="order.paid")])
    first = take_one(broker)
    broker.settle([Settlement(first.receipt, Requeue(crashed=True))])
    copy = take_one(broker)
    broker.settle([Settlement(copy.receipt, Bury("why"))])
    assert broker.admin.revive(["a"]) == 1
    assert [delivery.message.routing for delivery in (first, copy, take_one(broker))] == [PAID] * 3


@pytest.mark.usefixtures("slow_holds")
@pytest.mark.parametrize("is_policy", [False, True], ids=["argument", "policy"])
def test_a_retry_loop_counts_rejections_from_the_queue_and_from_a_hold_queue(rabbit_vhost, open_broker, is_policy):
    rabbit_vhost.declare("wait", x_message_ttl=10, x_dead_letter_exchange="", x_dead_letter_routing_key="orders")
    options = {"entities": orders(**TO_WAIT)}
    if is_policy:
        policy = {"pattern": "^orders$", "definition": {"dead-letter-exchange": "dlx"}}
        http = rabbit_vhost.server.http
        http("PUT", f"exchanges/{rabbit_vhost.quoted}/dlx", {"type": "fanout"})
        http("POST", f"bindings/{rabbit_vhost.quoted}/e/dlx/q/wait", {})
        http("PUT", f"policies/{rabbit_vhost.quoted}/orders", policy)
        options = {"entities": orders(), "amqp_dead_letter_exchange": "dlx"}
    broker = open_broker(rabbit_vhost.url(), **options)
    broker.wakeups.listen(["orders"])
    broker.publish([message("a")])
    for count, is_held in enumerate([False, True, True, False, False]):
        delivery = take_one(broker)
        assert rejections(delivery) == ({"orders": count} if count else {})
        if is_held:
            move_to_hold_queue(broker, delivery)
        broker.settle([Settlement(delivery.receipt, REJECT)])
    assert (take_one(broker).crashes, ids_in(rabbit_vhost, "orders.dead")) == (0, ["a"])
    assert any(name.startswith("celeriac.hold.") for name in rabbit_vhost.names())


@pytest.mark.usefixtures("slow_holds")
def test_a_held_message_whose_dead_letter_exchange_is_missing_is_a_dead_letter(rabbit_vhost, open_broker, caplog):
    broker = open_broker(rabbit_vhost.url(), entities=orders(**{"x-dead-letter-exchange": "missing"}))
    broker.wakeups.listen(["orders"])
    broker.publish([message("a")])
    delivery = take_one(broker)
    move_to_hold_queue(broker, delivery)
    broker.settle([Settlement(delivery.receipt, REJECT)])
    assert ids_in(rabbit_vhost, "orders.dead") == ["a"]
    assert "has not reached the dead-letter exchange 'missing'" in caplog.text


def test_a_routing_key_for_dead_letters_needs_an_exchange(rabbit_vhost, open_broker):
    with pytest.raises(BrokerMisconfigured, match="amqp_dead_letter_exchange"):
        open_broker(rabbit_vhost.url(), amqp_dead_letter_routing_key="dead")


@pytest.mark.never_rerun
def test_a_crashed_task_of_a_full_queue_runs_again_with_its_crash_counted(rabbit_vhost, open_broker):
    broker = open_broker(rabbit_vhost.url(), entities=orders(**{"x-max-length": 1, "x-overflow": "reject-publish"}))
    broker.publish([message("a")])
    crashed = take_one(broker)
    broker.publish([message("filler")])
    broker.settle([Settlement(crashed.receipt, Requeue(crashed=True))])
    again = take_one(broker)
    assert (again.message.id, again.crashes) == ("a", 1)
    broker.settle([Settlement(again.receipt, Ack())])
    broker.close()
    assert ids_in(rabbit_vhost, "orders") == ["filler"]


@pytest.mark.delays
def test_only_tasks_that_are_not_due_are_found_as_delayed(rabbit_vhost, open_broker, tmp_path):
    broker = open_broker(rabbit_vhost.url(), state=SqliteBackend(f"sqlite:///{tmp_path}/state.db", {}))
    broker.publish([message("now"), message("due", eta_at=time.time()), message("later", eta_at=time.time() + 3600)])
    assert broker.admin.find_unclaimed(["now", "due", "later", "unknown"]) == ["later"]


def test_a_delayed_task_is_sent_while_the_state_store_is_unavailable(rabbit_vhost, open_broker, caplog):
    broker = open_broker(
        rabbit_vhost.url(), entities=orders(), state=RedisBackend(f"redis://127.0.0.1:{free_port()}", {})
    )
    for name in "ab":
        broker.publish([message(name, exchange="shop", routing_key="order.paid", eta_at=time.time() + 3600)])
    assert ids_in(rabbit_vhost, "orders") == ["a", "b"]
    assert caplog.text.count("show as REVOKED only when they are due") == 1


@pytest.mark.delays
def test_a_revoked_countdown_is_revoked_at_once_and_a_task_that_may_be_running_is_not(rabbit_vhost, tmp_path):
    backend = f"sqlite:///{tmp_path}/results.db"
    with Celeriac(broker=rabbit_vhost.url(), backend=backend, set_as_current=False) as app:
        later = app.send_task("t", countdown=3600)
        now = app.send_task("t")
        app.control.revoke([later.id, now.id])
        assert (later.state, now.state) == ("REVOKED", "PENDING")
