import pytest

from celeriac.adapters.amqp.consumer.dispatch import (
    Disposition,
    choose_disposition,
    count_crashes,
    hold_queue_name,
    hold_queue_owner,
)


def fate(**facts):
    plain = {"is_done": False, "left_s": 0.0, "was_delayed": False}
    return choose_disposition(**{**plain, **facts})


def test_an_ordinary_due_message_is_delivered():
    assert fate() is Disposition.DELIVER
    assert fate(left_s=-5.0) is Disposition.DELIVER


def test_an_already_settled_message_is_always_dropped():
    assert fate(is_done=True, left_s=9.0) is Disposition.DROP


def test_a_message_due_in_a_second_or_more_is_delayed_and_a_sooner_one_is_kept():
    assert fate(left_s=1.0) is Disposition.DELAY
    assert fate(left_s=0.99) is Disposition.KEEP


def test_an_already_delayed_message_is_delayed_again_only_for_two_seconds_or_more():
    assert fate(left_s=1.9, was_delayed=True) is Disposition.KEEP
    assert fate(left_s=2.0, was_delayed=True) is Disposition.DELAY


@pytest.mark.parametrize("queue", ["q", "a.b.c", "", "x" * 250, "ü" * 120])
def test_the_owner_of_a_hold_queue_is_read_from_its_name(queue):
    name = hold_queue_name("c0ffeec0ffee", queue)
    assert len(name.encode()) <= 255
    assert hold_queue_owner(["other", name]) == "c0ffeec0ffee"


def test_hold_queues_of_two_queues_or_nodes_differ():
    names = {hold_queue_name(node, queue) for node in ("a", "b") for queue in ("q", "q" * 250, "q" * 251)}
    assert len(names) == 6


def test_a_message_that_passed_no_hold_queue_has_no_owner():
    assert hold_queue_owner([]) is None
    assert hold_queue_owner(["celery_delayed_1"]) is None


@pytest.mark.parametrize(
    "name", ["celeriac.hold." + 250 * "a", "celeriac.hold.", "celeriac.hold.x.q", "celeriac.hold.c0ffeec0ffee"]
)
def test_a_malformed_hold_queue_name_has_no_owner(name):
    assert hold_queue_owner([name]) is None


def test_only_a_message_that_was_running_on_another_node_counts_a_crash():
    assert count_crashes(1, was_running=True, owner="other", instance="me") == 2
    assert count_crashes(1, was_running=False, owner="other", instance="me") == 1
    assert count_crashes(1, was_running=True, owner="me", instance="me") == 1
    assert count_crashes(1, was_running=True, owner=None, instance="me") == 1
