"""What a copy, a follow-up or a retried failure records, where no other test shows it."""

from __future__ import annotations

import time

import pytest
from msgspec.structs import replace

from celeriac._core.model.marks.attempts import Cause, cause_of
from celeriac._core.model.message import DeadLetter, Message, Requeue, Settlement
from celeriac.adapters.amqp.consumer.republish import CopyRequest
from celeriac.adapters.amqp.dedupe import is_original_copy, parse_copy_id
from celeriac.adapters.amqp.messages.marks import parse_app_id
from celeriac.adapters.sqlite.backend import SqliteBackend
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

MESSAGE = Message("a", "t", "q", b'{"task":"t","id":"a"}', b"[]")
NEXT_STEP = Message("b", "t", "next", b'{"task":"t","id":"b"}', b"[]")


@pytest.fixture
def broker(rabbit_url, open_broker, tmp_path):
    return open_broker(rabbit_url, state=SqliteBackend(f"sqlite:///{tmp_path}/state.db", {}))


def take_one(broker):
    broker.publish([MESSAGE])
    (delivery,) = eventually(lambda: broker.take(["q"], 1, 0.05), WAIT_S)
    broker.stop_consuming(["q"])
    return delivery


def take_during_outage(broker):
    delivery = take_one(broker)
    broker._store.breaker.is_down = True
    return delivery


def stored_copy_ids(vhost, queue):
    return [parse_app_id(queued.properties["app_id"])[0].copy for queued in vhost.look(queue)]


@pytest.mark.parametrize("has_crashed", [False, True])
def test_during_an_outage_only_an_unstarted_message_is_requeued_as_a_new_one(broker, rabbit_vhost, has_crashed):
    delivery = take_during_outage(broker)
    original = broker._table.deliveries[delivery.receipt.key].copy_id

    broker.settle([Settlement(delivery.receipt, Requeue(crashed=has_crashed))])

    (name,) = eventually(lambda: stored_copy_ids(rabbit_vhost, "q"), WAIT_S)
    copy = parse_copy_id(name)
    assert (copy.root == original.root, copy.generation) == ((True, 1) if has_crashed else (False, 0))


def test_during_an_outage_a_follow_up_gets_the_id_of_a_new_message(broker, rabbit_vhost):
    parent = take_during_outage(broker)

    broker.publish_follow_ups([(parent.receipt, [Message("b", "t", "next", b"{}", b"[]")])])

    (name,) = stored_copy_ids(rabbit_vhost, "next")
    assert is_original_copy(name)


def test_without_a_state_store_a_follow_up_has_no_marks(rabbit_url, open_broker, rabbit_vhost):
    broker = open_broker(rabbit_url)

    broker.publish_follow_ups([(take_one(broker).receipt, [NEXT_STEP])])

    (queued,) = rabbit_vhost.look("next")
    assert "app_id" not in queued.properties


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["down", "none"])
def test_the_follow_up_of_a_repeated_commit_is_marked_if_no_store_can_discard_it(
    request, rabbit_url, open_broker, store
):
    if store == "down":
        broker = request.getfixturevalue("broker")
        parent = take_during_outage(broker)
    else:
        broker = open_broker(rabbit_url)
        parent = take_one(broker)

    for _ in range(2):
        broker.publish_follow_ups([(parent.receipt, [NEXT_STEP])])

    consumer = open_broker(rabbit_url)
    deliveries = []
    eventually(lambda: deliveries.extend(consumer.take(["next"], 2, 0.05)) or len(deliveries) == 2, WAIT_S)
    assert [cause_of(delivery.history) for delivery in deliveries] == [Cause.NONE, Cause.SENT_TWICE]


@pytest.mark.never_rerun
def test_a_message_with_malformed_properties_is_copied_from_what_was_decoded(broker):
    delivery = take_one(broker)
    # The server checks the properties that it is sent, so they are damaged after their arrival.
    broker._table.deliveries[delivery.receipt.key].header += b"surplus"

    broker.settle([Settlement(delivery.receipt, Requeue(crashed=True))])

    (again,) = eventually(lambda: broker.take(["q"], 1, 0.05), WAIT_S)
    assert (again.message, again.crashes) == (delivery.message, 1)


@pytest.mark.delays
def test_an_interrupted_task_that_is_not_due_goes_to_the_delay_queues_instead_of_the_front_queue(broker):
    unacked = broker._table.deliveries[take_one(broker).receipt.key]

    broker._relay._copies.move([CopyRequest(unacked, crashes=1, after_s=60.0, by_front=True)])

    eventually(lambda: broker.admin.count_shared_delayed() == 1, WAIT_S)


@pytest.mark.delays
@pytest.mark.usefixtures("slow_holds")
def test_a_relayed_message_goes_to_the_hold_queue_although_it_is_not_due(broker):
    unacked = broker._table.deliveries[take_one(broker).receipt.key]
    # As if the server had refused to delay it, so that it waits in the worker.
    unacked.message = replace(unacked.message, eta_at=time.time() + 60)

    broker._relay.move([unacked], is_running=False)

    eventually(lambda: unacked.consumer.feed.is_hold, WAIT_S)


def test_only_the_retries_of_one_failure_share_a_root(broker, rabbit_vhost):
    for failed_at in (1000.0, 1000.0, 2000.0):
        broker.publish_again([DeadLetter(MESSAGE, "failed", failed_at)])

    first, repeated, later = (parse_copy_id(name).root for name in stored_copy_ids(rabbit_vhost, "q"))
    assert first == repeated != later


@pytest.mark.delays
def test_an_early_message_of_another_sender_is_recorded_as_delayed(broker, rabbit_vhost):
    assert not broker.take(["q"], 1, 0.0)
    eta = time.strftime("%Y-%m-%dT%H:%M:%S+00:00", time.gmtime(time.time() + 60))
    properties = {"headers": {"task": "t", "id": "early", "eta": eta}, "content_type": "application/json"}
    assert rabbit_vhost.put("q", b"[[], {}, {}]", properties)

    eventually(lambda: not broker.take(["q"], 1, 0.05) and broker.delayed_ids.find(["early"]), WAIT_S)
