"""Messages from other publishers that arrive before their ETA are delivered when due, and block no other message."""

import select
import time
import uuid

import pytest

from celeriac._core.model.message import Ack, Message, Requeue, Settlement
from celeriac_conformance.clients import scale, wait_until

pytestmark = pytest.mark.slow

BOUND_S = 15.0
DUE_IN_S = 3.0 * scale()
"""The time until the early message is due. The other one must be delivered before then."""


@pytest.fixture
def user(rabbit_server, rabbit_vhost):
    """A different user from the publisher's."""
    name = f"u-{uuid.uuid4().hex[:8]}"
    rabbit_server.make_user(name)
    rabbit_server.allow(name, rabbit_vhost.name)
    yield name
    rabbit_server.drop_user(name)


def put_early(vhost, due_at, headers=(), **properties):
    eta = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(due_at)) + "+00:00"
    all_headers = {"task": "t", "id": "early", "eta": eta, **dict(headers)}
    assert vhost.put("q", b"[[], {}, {}]", {"headers": all_headers, "content_type": "application/json", **properties})


def make_maybe_started(broker):
    """Create a maybe-started message: one whose consumer closed without acknowledging it."""
    broker.publish([Message("started", "t", "q", b"{}", b"[]")])
    assert broker.take(["q"], 1, 2.0)
    broker.close()


def taken(broker, listens, count):
    """Consume and acknowledge `count` messages, and return their arrival times by id."""
    wakeup_fd = broker.wakeups.listen(["q"]) if listens else None
    arrivals = {}

    def enough():
        deliveries = broker.take(["q"], 10, 0.0 if listens else 0.1)
        assert not broker.record_start([delivery.receipt for delivery in deliveries if delivery.needs_start_record])
        arrivals.update({delivery.message.id: time.time() for delivery in deliveries})
        broker.settle([Settlement(delivery.receipt, Ack()) for delivery in deliveries])
        if listens and len(arrivals) < count:
            select.select([wakeup_fd], [], [], 0.1)
            broker.wakeups.drain_wakeups()
        return len(arrivals) >= count

    wait_until(enough, BOUND_S * scale(), lambda: f"{count} come; {sorted(arrivals)} came")
    return arrivals


def is_late(came, due_at):
    return came["early"] >= due_at - 1.0 and came["started"] < came["early"]


@pytest.mark.proof_variants("True")
@pytest.mark.delays
@pytest.mark.parametrize("listens", [True, False])
def test_an_early_message_with_an_out_of_range_priority_is_delivered_when_due(
    rabbit_vhost, rabbit_url, open_broker, listens
):
    make_maybe_started(open_broker(rabbit_url))
    due_at = time.time() + DUE_IN_S
    put_early(rabbit_vhost, due_at, priority=50)
    broker = open_broker(rabbit_url)
    assert is_late(taken(broker, listens, 2), due_at)
    assert not broker.take(["q"], 10, 1.0)


@pytest.mark.delays
@pytest.mark.parametrize("listens", [True, False])
def test_an_early_message_with_another_users_id_is_delivered_when_due(
    rabbit_vhost, rabbit_url, user, open_broker, listens
):
    make_maybe_started(open_broker(rabbit_url))
    due_at = time.time() + DUE_IN_S
    put_early(rabbit_vhost, due_at, user_id="guest")
    broker = open_broker(rabbit_vhost.url(user=user))
    assert is_late(taken(broker, listens, 2), due_at)


@pytest.mark.delays
@pytest.mark.parametrize("listens", [True, False])
def test_an_early_message_that_cannot_be_copied_waits_in_its_worker(
    rabbit_vhost, rabbit_url, open_broker, listens, caplog
):
    make_maybe_started(open_broker(rabbit_url))
    due_at = time.time() + DUE_IN_S
    # The headers fill a frame, so a copy has no room for additions.
    put_early(rabbit_vhost, due_at, {"pad": "x" * 130_930})
    broker = open_broker(rabbit_url, amqp_relay_s=0.5)
    assert is_late(taken(broker, listens, 2), due_at)
    assert "message early of queue q waits in this worker until it is due" in caplog.text
    assert not broker.take(["q"], 10, 1.0)


@pytest.mark.delays
def test_a_message_with_a_user_id_and_a_high_priority_can_be_requeued_with_a_delay(
    rabbit_vhost, rabbit_url, user, open_broker
):
    open_broker(rabbit_url).publish([Message("seed", "t", "q", b"{}", b"[]")])
    put_early(rabbit_vhost, time.time() - 60.0, user_id="guest", priority=50)
    broker = open_broker(rabbit_vhost.url(user=user))
    deliveries = []
    wait_until(
        lambda: (deliveries.extend(broker.take(["q"], 2, 0.2)), len(deliveries) == 2)[1], BOUND_S * scale(), "both come"
    )
    (early,) = (delivery for delivery in deliveries if delivery.message.id == "early")
    due_at = time.time() + DUE_IN_S
    assert not broker.settle([Settlement(early.receipt, Requeue(after_s=DUE_IN_S))]).stale
    arrivals = taken(broker, True, 1)
    assert arrivals["early"] >= due_at - 1.0
    assert early.message.priority == 50
    assert b'"user_id":"guest"' in early.message.properties


@pytest.mark.delays
def test_a_maybe_started_message_too_large_to_copy_is_delivered_and_blocks_no_other_message(
    rabbit_vhost, rabbit_url, open_broker
):
    open_broker(rabbit_url).publish([Message("started", "t", "q", b"{}", b"[]")])
    headers = {"task": "t", "id": "large", "pad": "x" * 130_970}
    rabbit_vhost.put("q", b"[[], {}, {}]", {"headers": headers, "content_type": "application/json"})
    first = open_broker(rabbit_url)
    deliveries = []
    wait_until(
        lambda: (deliveries.extend(first.take(["q"], 2, 0.2)), len(deliveries) == 2)[1], BOUND_S * scale(), "both come"
    )
    first.close()
    assert taken(open_broker(rabbit_url), True, 2).keys() == {"started", "large"}


def test_an_early_message_waits_in_the_worker_if_the_delay_queues_cannot_be_declared(
    rabbit_server, rabbit_vhost, rabbit_url, user, open_broker, caplog
):
    make_maybe_started(open_broker(rabbit_url))
    rabbit_server.allow(user, rabbit_vhost.name, configure="^$")
    due_at = time.time() + DUE_IN_S
    put_early(rabbit_vhost, due_at)
    broker = open_broker(rabbit_vhost.url(user=user))
    assert is_late(taken(broker, True, 2), due_at)
    assert "message early of queue q waits in this worker until it is due" in caplog.text
