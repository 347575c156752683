"""With a state store, a message is discarded only if another copy was taken, and any other duplicate is marked.

The axes are the sender (with or without a copy id), what leaves two messages, and which of them is taken first.
"""

from __future__ import annotations

import logging
import time

import pytest
from msgspec.structs import replace

from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.marks.attempts import attempt_of
from celeriac._core.model.message import Ack, Bury, Message, Requeue, Settlement
from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.browse import QueueBrowser
from celeriac.adapters.amqp.dedupe import original_copy
from celeriac.adapters.amqp.messages.marks import DeliveryMarks
from celeriac.adapters.amqp.messages.tasks import encode_message
from celeriac.adapters.sqlite.backend import SqliteBackend
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun, pytest.mark.delays, pytest.mark.usefixtures("slow_holds")]

MESSAGE = Message("a", "t", "q", b'{"task":"t","id":"a"}', b"[]")
NEXT_STEP = Message("b", "t", "next", b'{"task":"t","id":"b"}', b"[]")
from_both_senders = pytest.mark.parametrize("has_copy_id", [True, False], ids=["with a copy id", "without"])


@pytest.fixture
def node(rabbit_url, open_broker, tmp_path):
    """A factory of worker nodes that share a state store."""

    def make(queue="q", **options):
        state = SqliteBackend(f"sqlite:///{tmp_path}/state.db", {})
        broker = open_broker(rabbit_url, **{"amqp_relay_s": 600.0, "amqp_hold_ttl_s": 600.0, "state": state, **options})
        if queue:
            broker.wakeups.listen([queue])
        return broker

    return make


@pytest.fixture
def send(node):
    return lambda has_copy_id=True: (node("") if has_copy_id else node("", state=None)).publish([MESSAGE])


def take(broker, queue="q"):
    (delivery,) = eventually(lambda: broker.take([queue], 1, 0.05), WAIT_S)
    return delivery


def unacked_of(broker, delivery):
    return broker._table.deliveries[delivery.receipt.key]


def discards(caplog):
    return [record for record in caplog.records if getattr(record, "action", "") == "amqp_duplicate"]


def run_all(broker, caplog, count, queue="q"):
    """Treat `count` messages as a worker does, and return the attempt of each start."""
    attempts = []

    def is_done():
        for delivery in broker.take([queue], 1, 0.05):
            if not (delivery.needs_start_record and broker.record_start([delivery.receipt])):
                attempts.append(attempt_of(delivery.history))
                broker.settle([Settlement(delivery.receipt, Ack())])
        return len(attempts) + len(discards(caplog)) >= count

    eventually(is_done, WAIT_S)
    return attempts


def die_between_copy_and_acknowledgement(broker):
    delivery = take(broker)
    broker.stop_consuming(["q"])
    broker._settler._acknowledge = len
    broker.settle([Settlement(delivery.receipt, Requeue(0.001))])
    broker.close()


def test_a_duplicate_that_the_keep_alive_makes_of_a_due_task_is_marked(node, caplog):
    """The worker dies between publishing the copy and acknowledging the original, which stays in its delay queue."""
    broker = node("")
    due = replace(MESSAGE, headers=b'{"task":"t","id":"a","eta":"2001-09-09T01:46:40+00:00"}', eta_at=1e9)
    encoded = encode_message(due, DeliveryMarks(copy=original_copy()))
    broker.publisher.publish(
        [broker.publish_topology.delay_route("q", wait_s).address(*encoded) for wait_s in (1, 128)]
    )
    QueueBrowser(broker.consume_connection, broker.publisher, broker.publish_topology).rotate_delayed(delays.QUEUES[7])
    assert run_all(node(), caplog, 2) == [1, 2]


@from_both_senders
def test_a_message_that_is_returned_while_its_relay_waits_for_the_server_still_runs(node, send, caplog, has_copy_id):
    send(has_copy_id)
    broker = node()
    delivery = take(broker)
    broker.stop_consuming(["q"])
    ensure_queue = broker._relay.holds.ensure_queue

    def crash_meanwhile(held):
        broker.settle([Settlement(delivery.receipt, Requeue(crashed=True))])
        return ensure_queue(held)

    broker._relay.holds.ensure_queue = crash_meanwhile
    broker._relay.move([unacked_of(broker, delivery)], is_running=True)
    assert run_all(node(), caplog, 1) == [2]


@from_both_senders
@pytest.mark.parametrize("interruption", ["a limit", "a lost worker"])
def test_every_call_that_reuses_an_id_runs(node, send, caplog, has_copy_id, interruption):
    for wait in ("a limit", interruption):
        send(has_copy_id)
        broker = node()
        delivery = take(broker)
        if wait == "a limit":
            broker.settle([Settlement(delivery.receipt, Requeue(0.001))])
        else:
            broker.close()
            broker = node()
        assert run_all(broker, caplog, 1) == [1 if wait == "a limit" else 2]
        broker.close()


def test_of_an_original_and_its_copy_one_runs_and_a_warning_names_the_winner(node, send, caplog):
    send()
    die_between_copy_and_acknowledgement(node())
    broker = node("")
    eventually(lambda: broker.admin.depth(["q"])[0].ready == 2, WAIT_S)
    broker.wakeups.listen(["q"])
    assert len(run_all(broker, caplog, 2)) == 1
    (record,) = discards(caplog)
    _, task_id, loser, winner, _ = record.args
    assert (record.levelno, task_id) == (logging.WARNING, "a")
    assert loser != winner
    assert loser.partition(":")[0] == winner.partition(":")[0]


@from_both_senders
@pytest.mark.parametrize("is_start_recorded", [True, False])
def test_a_copy_that_arrives_after_its_redelivered_original_has_run_is_discarded_or_marked(
    node, send, caplog, has_copy_id, is_start_recorded
):
    send(has_copy_id)
    die_between_copy_and_acknowledgement(node())
    # The first take opens a window for one message, so the copy stays in the queue meanwhile.
    broker = node()
    delivery = take(broker)
    if is_start_recorded:
        assert not broker.record_start([delivery.receipt])
    assert attempt_of(delivery.history) == 2
    assert run_all(broker, caplog, 1) == ([] if has_copy_id and is_start_recorded else [2])


def test_a_delayed_task_that_is_forwarded_twice_is_marked_the_second_time(node, caplog):
    sender = node("")
    publish = sender.publisher.publish
    sender.publisher.publish = lambda items, **_: publish([*items, *items])
    sender.publish([Message("a", "t", "q", MESSAGE.headers, b"[]", eta_at=time.time() + 1.5)])
    assert sorted(run_all(node(), caplog, 2)) == [1, 2]


@from_both_senders
def test_a_task_whose_return_was_stored_but_not_confirmed_is_not_started_twice_unmarked(
    node, caplog, monkeypatch, has_copy_id
):
    node("", queue_type="quorum", **({} if has_copy_id else {"state": None})).publish([MESSAGE])
    broker = node(queue_type="quorum")
    eventually(lambda: (broker.wakeups.drain_wakeups(), broker._table.deliveries)[1], WAIT_S)
    publish = broker.publisher.publish

    def lose_confirm(items, **options):
        publish(items, **options)
        error = BrokerUnavailable("no confirm has arrived")
        error.maybe_sent = True
        raise error

    with monkeypatch.context() as patch, pytest.raises(BrokerUnavailable):
        patch.setattr(broker.publisher, "publish", lose_confirm)
        broker._node._return_untaken(broker._push.feeds["q"])
    assert len(run_all(broker, caplog, 2)) == 1


def test_a_relayed_copy_that_another_node_has_taken_is_not_discarded_as_an_orphan(node, send, caplog):
    send()
    slow = node(amqp_hold_ttl_s=0.1)
    delivery = take(slow)
    slow.stop_consuming(["q"])
    slow._relay.holds._consume = lambda feed: None  # simulates a consumer that is slow to start
    slow._relay.move([unacked_of(slow, delivery)], is_running=False)
    other = node()
    take(other)
    slow._settler.requeue_unwanted([unacked_of(slow, delivery)])
    other.close()
    slow.wakeups.listen(["q"])
    assert run_all(slow, caplog, 2) == [2]


@from_both_senders
def test_the_next_step_of_a_repeated_task_is_discarded_or_marked(node, send, caplog, has_copy_id):
    send(has_copy_id)
    for _ in range(2):
        broker = node()
        broker.publish_follow_ups([(take(broker).receipt, [NEXT_STEP])])
        broker.close()
    assert sorted(run_all(node("next"), caplog, 2, "next")) == ([1] if has_copy_id else [1, 2])


def test_a_next_step_runs_if_the_server_has_lost_the_copy_that_was_taken(node, send, caplog, rabbit_vhost):
    send()
    parent = node()
    receipt = take(parent).receipt
    parent.publish_follow_ups([(receipt, [NEXT_STEP])])
    broker = node("next")
    take(broker, "next")
    table = broker._table
    broker.stop_consuming(["next"])
    broker._push.feeds["next"].inbound.acknowledge([999])  # the server closes the channel for an unknown tag
    eventually(lambda: rabbit_vhost.take("next"), WAIT_S)  # as a crash before the write would
    eventually(lambda: (broker.wakeups.drain_wakeups(), not table.deliveries and not table.lost_records)[1], WAIT_S)
    broker.close()
    parent.publish_follow_ups([(receipt, [NEXT_STEP])])
    assert run_all(node("next"), caplog, 1, "next") == [2]


def test_the_next_step_of_a_revived_dead_letter_runs_again(node, send, caplog):
    send()
    broker = node()
    for _ in range(2):
        delivery = take(broker)
        broker.publish_follow_ups([(delivery.receipt, [NEXT_STEP])])
        broker.settle([Settlement(delivery.receipt, Bury("no good"))])
        assert broker.admin.revive(["a"]) == 1
    assert run_all(node("next"), caplog, 2, "next") == [1, 1]
