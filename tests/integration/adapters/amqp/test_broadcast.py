"""Remote control and events on a real server: compatibility with Celery, and error handling."""

from __future__ import annotations

import json
import select
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.control.messages import Request, decode_request, encode_request
from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.ports import Subscription
from celeriac.adapters.amqp import bus
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.events.messages import decode_events, encode_events
from celeriac_conformance.clients import BackgroundCall
from celeriac_conformance.proxy import FaultyProxy
from support.servers.rabbit import PATIENT, Vhost
from support.waiting import SCALE, WAIT_S, eventually

pytestmark = pytest.mark.slow

EVENT = {"type": "worker-online", "hostname": "w@h", "timestamp": 1.5, "clock": 1, "pid": 1, "utcoffset": 0.0}


def make_broker(url: str, **options: Any) -> AmqpBroker:
    broker = AmqpBroker(url, {**PATIENT, **options})
    broker.open()
    return broker


@pytest.fixture(autouse=True)
def long_send_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the send timeout, so that no broadcast is dropped on a busy machine."""
    monkeypatch.setattr(bus, "_SEND_TIMEOUT_S", WAIT_S)


@pytest.fixture
def broker(rabbit_url: str) -> Iterator[AmqpBroker]:
    broker = make_broker(rabbit_url)
    yield broker
    broker.close()


def heard(listener: Subscription) -> list[tuple[str, bytes]]:
    ends_at = time.monotonic() + WAIT_S
    while time.monotonic() < ends_at:
        if broadcasts := listener.receive(1.0):
            return list(broadcasts)
    raise AssertionError("nothing was heard")


# Celery's topology and message format


def test_control_and_event_queues_match_celerys(broker: AmqpBroker, rabbit_vhost: Vhost) -> None:
    broker.bus.subscribe(["celery.pidbox"])
    broker.bus.subscribe(["reply.celery.pidbox/1a"])
    broker.bus.subscribe(["celeryev/worker.*"])
    names = rabbit_vhost.names()
    for name in names:
        details = rabbit_vhost.queue(name)
        assert (details["durable"], details["auto_delete"], details["exclusive"]) == (False, True, True)
    (control,) = (name for name in names if name.endswith(".celery.pidbox") and ".reply." not in name)
    (events,) = (name for name in names if name.startswith("celeryev."))
    assert names == {control, events, "1a.reply.celery.pidbox"}
    assert rabbit_vhost.queue(control)["arguments"] == rabbit_vhost.filled_in(
        {"x-expires": 10_000, "x-message-ttl": 300_000}
    )
    assert rabbit_vhost.queue(events)["arguments"] == rabbit_vhost.filled_in(
        {"x-expires": 60_000, "x-message-ttl": 5000}
    )
    bound = {(binding["source"], binding["routing_key"]) for name in names for binding in rabbit_vhost.bindings(name)}
    assert {binding for binding in bound if binding[0]} == {
        ("celery.pidbox", ""),
        ("reply.celery.pidbox", "1a"),
        ("celeryev", "worker.#"),
    }
    exchanges = rabbit_vhost.server.http("GET", f"exchanges/{rabbit_vhost.quoted}")
    shapes = {
        exchange["name"]: (exchange["type"], exchange["durable"], exchange["auto_delete"]) for exchange in exchanges
    }
    assert shapes["celery.pidbox"] == ("fanout", False, False)
    assert shapes["reply.celery.pidbox"] == ("direct", False, False)
    assert shapes["celeryev"] == ("topic", True, False)


def test_a_control_request_is_published_in_celerys_format(broker: AmqpBroker, rabbit_vhost: Vhost) -> None:
    broker.bus.subscribe(["celery.pidbox"]).close()  # declares the exchange
    rabbit_vhost.declare("spy")
    rabbit_vhost.server.http("POST", f"bindings/{rabbit_vhost.quoted}/e/celery.pidbox/q/spy", {"routing_key": ""})
    broker.bus.publish_topic(
        "celery.pidbox", encode_request(Request("ping", {}, reply_to="reply.celery.pidbox/1a"), "x")
    )
    (message,) = eventually(lambda: rabbit_vhost.take("spy"))
    body = json.loads(message.body)
    assert (body["method"], body["destination"]) == ("ping", None)
    assert body["reply_to"] == {"exchange": "reply.celery.pidbox", "routing_key": "1a"}
    assert (message.exchange, message.routing_key) == ("celery.pidbox", "")
    assert message.properties["headers"] == {"clock": 0, "expires": 0}
    assert (message.properties["delivery_mode"], message.properties["content_type"]) == (2, "application/json")


def test_control_requests_and_events_in_celerys_format_are_received(broker: AmqpBroker, rabbit_vhost: Vhost) -> None:
    control, events = broker.bus.subscribe(["celery.pidbox"]), broker.bus.subscribe(["celeryev/worker.*"])
    request = {"method": "ping", "arguments": {}, "destination": ["w@h"], "pattern": None, "matcher": None}
    properties = {"content_type": "application/json", "content_encoding": "utf-8"}
    rabbit_vhost.put(
        "", json.dumps(request).encode(), {**properties, "headers": {"clock": 7, "expires": 0}}, "celery.pidbox"
    )
    rabbit_vhost.put("worker.online", json.dumps(EVENT).encode(), properties, "celeryev")
    ((topic, word),) = heard(control)
    decoded_request = decode_request(word)
    assert (topic, decoded_request.command, decoded_request.destination, decoded_request.clock) == (
        "celery.pidbox",
        "ping",
        ("w@h",),
        7,
    )
    ((topic, word),) = heard(events)
    assert (topic, decode_events(word)) == ("celeryev/worker.online", [EVENT])


def test_an_event_is_published_in_celerys_format(broker: AmqpBroker, rabbit_vhost: Vhost) -> None:
    broker.bus.subscribe(["celeryev/x"]).close()  # declares the exchange
    rabbit_vhost.declare("spy")
    rabbit_vhost.server.http("POST", f"bindings/{rabbit_vhost.quoted}/e/celeryev/q/spy", {"routing_key": "#"})
    broker.bus.publish_topic(*encode_events(EVENT))
    (message,) = eventually(lambda: rabbit_vhost.take("spy"))
    assert json.loads(message.body) == EVENT
    assert (message.exchange, message.routing_key) == ("celeryev", "worker.online")
    assert message.properties["headers"] == {"hostname": "w@h"}
    assert message.properties["delivery_mode"] == 1


# Existing exchanges and queues


def test_exchanges_that_exist_with_other_properties_are_used_as_they_are(
    broker: AmqpBroker, rabbit_vhost: Vhost
) -> None:
    for name, kind in (("celery.pidbox", "fanout"), ("reply.celery.pidbox", "direct")):
        rabbit_vhost.server.http("PUT", f"exchanges/{rabbit_vhost.quoted}/{name}", {"type": kind, "durable": True})
    for topic in ("celery.pidbox", "reply.celery.pidbox/1a"):
        listener = broker.bus.subscribe([topic])
        other = make_broker(rabbit_vhost.url())
        other.bus.publish_topic(topic, b"1")
        assert heard(listener) == [(topic, b"1")]
        other.close()


def test_a_requester_uses_another_reply_queue_if_its_name_is_taken(rabbit_vhost: Vhost) -> None:
    first = make_broker(rabbit_vhost.url())
    second = make_broker(rabbit_vhost.url())
    topic = "reply.celery.pidbox/1a"
    listeners = [broker.bus.subscribe([topic]) for broker in (first, second)]
    names = rabbit_vhost.names()
    assert "1a.reply.celery.pidbox" in names
    assert len(names) == 2
    first.bus.publish_topic(topic, b"1")
    assert [heard(listener) for listener in listeners] == [[(topic, b"1")]] * 2
    first.close()
    second.close()
    eventually(lambda: not rabbit_vhost.names(), what="their queues are gone")


# Faults


@pytest.mark.never_rerun
def test_a_lost_connection_raises_in_the_subscriber_and_a_new_subscription_works(
    rabbit_vhost: Vhost, proxy: FaultyProxy
) -> None:
    broker = make_broker(rabbit_vhost.url(port=proxy.port))
    listener = broker.bus.subscribe(["t"])
    call = BackgroundCall(lambda: listener.receive(WAIT_S))
    call.allow_to_block()
    proxy.reset()
    with pytest.raises(BrokerUnavailable):
        call.result(WAIT_S)
    with pytest.raises(BrokerUnavailable):
        listener.receive(0.0)
    listener.close()
    again = broker.bus.subscribe(["t"])
    broker.bus.publish_topic("t", b"1")
    assert heard(again) == [("t", b"1")]
    broker.close()


def test_a_deleted_subscription_queue_raises_in_the_subscriber(broker: AmqpBroker, rabbit_vhost: Vhost) -> None:
    listener = broker.bus.subscribe(["t"])
    (name,) = rabbit_vhost.names()
    call = BackgroundCall(lambda: listener.receive(WAIT_S))
    call.allow_to_block()
    # The queue is exclusive, so only its own connection can delete it. Losing a cluster node has the same effect.
    channel = broker.consume_connection.open_channel(lambda event: None)
    channel.call(methods.queue_delete(channel.number, name), spec.Queue.DeleteOk)
    with pytest.raises(BrokerUnavailable, match="deleted"):
        call.result(WAIT_S)


def test_an_idle_subscription_outlasts_several_heartbeat_intervals(rabbit_vhost: Vhost) -> None:
    # The server closes a connection after two or three missed heartbeats.
    beat_s = max(1, round(SCALE))
    broker = make_broker(rabbit_vhost.url(), heartbeat=beat_s)
    listener = broker.bus.subscribe(["t"])
    assert not listener.receive(4.0 * beat_s)
    broker.bus.publish_topic("t", b"1")
    assert heard(listener) == [("t", b"1")]
    broker.close()


def test_a_subscriber_does_not_read_a_connection_that_the_node_reads(broker: AmqpBroker) -> None:
    listener = broker.bus.subscribe(["t"])
    link = broker.consume_connection
    link.has_reader = True
    link.last_tick_at = float("inf")  # keeps the heartbeat thread from reading, as the node's ticks do
    call = BackgroundCall(lambda: listener.receive(WAIT_S))
    call.allow_to_block()
    broker.bus.publish_topic("t", b"1")
    assert select.select([link.fileno()], [], [], WAIT_S)[0], "it has come"
    call.allow_to_block()
    assert call.running, "nobody has read it"
    eventually(link.poll_events)
    assert list(call.result(WAIT_S)) == [("t", b"1")]


@pytest.mark.never_rerun
def test_a_slow_subscriber_loses_the_oldest_broadcasts_and_the_loss_is_logged(
    broker: AmqpBroker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(bus, "_WAITING_MAX", 3)
    listener: Any = broker.bus.subscribe(["t"])
    for number in range(5):
        broker.bus.publish_topic("t", str(number).encode())

    def have_come() -> bool:
        broker.consume_connection.poll_events()
        return listener._lost + len(listener._buffer) == 5

    eventually(have_come)
    assert [data for _, data in heard(listener)] == [b"2", b"3", b"4"]
    assert "2 broadcast messages were lost" in caplog.text


def test_broadcast_messages_of_many_threads_wait_for_no_confirm_and_are_all_received(broker: AmqpBroker) -> None:
    listener = broker.bus.subscribe(["t"])
    threads = [
        threading.Thread(target=lambda: [broker.bus.publish_topic("t", b"x" * 100) for _ in range(200)])
        for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    count, ends_at = 0, time.monotonic() + WAIT_S
    while count < 800 and time.monotonic() < ends_at:
        count += len(listener.receive(1.0))
    for thread in threads:
        thread.join(WAIT_S)
    assert count == 800


def test_an_app_without_workers_sends_and_receives_events_and_gets_no_ping_replies(rabbit_url: str) -> None:
    app = Celeriac("t", broker=rabbit_url, set_as_current=False)
    with app:
        assert app.control.ping(timeout=0.2) == []
        events: list[dict[str, Any]] = []
        receiver = app.events.Receiver(handlers={"*": events.append})
        thread = threading.Thread(target=lambda: receiver.capture(limit=1, timeout=WAIT_S, wakeup=False))
        thread.start()
        with app.events.default_dispatcher(hostname="me") as dispatcher:
            ends_at = time.monotonic() + WAIT_S
            while thread.is_alive() and time.monotonic() < ends_at:
                dispatcher.send("my-event", value=1)
                thread.join(0.1)
    assert (events[0]["type"], events[0]["value"], events[0]["hostname"]) == ("my-event", 1, "me")
