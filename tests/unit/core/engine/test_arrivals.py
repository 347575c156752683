"""What becomes of a message on its arrival."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from celeriac._core.engine.effects import FinalState, LogMessage
from celeriac._core.engine.events import Delivered
from celeriac._core.model.message import Ack, Bury, ErrorSummary, Receipt
from celeriac._core.model.states import FAILURE, REVOKED

WALL = 1_700_000_000.0


@pytest.fixture
def node(driver):
    made = driver(children=2)
    made.up(1, 2)
    return made


def test_an_unreadable_message_is_buried_with_a_final_failure_under_the_id_of_the_message(node):
    node.deliver("late", decode_error="not JSON")
    item = node.item()
    assert item.verdict == Bury("not JSON", error=ErrorSummary("DecodeError", "not JSON"))
    assert item.final == FinalState(FAILURE, "DecodeError", ("not JSON",), discard_reason="undecodable")
    assert item.head.id == "id1"
    assert item.reply_to == "me"
    assert not node.jobs()


def test_a_cancelled_message_is_acknowledged_as_revoked(node):
    node.deliver("late", cancelled=True)
    assert node.item().verdict == Ack()
    assert node.item().final == FinalState(REVOKED, "TaskRevokedError", ("revoked",), discard_reason="revoked")


def test_an_expired_message_is_acknowledged_as_revoked(node):
    node.deliver("late", expires_at=WALL + node.t)
    assert node.item().verdict == Ack()
    assert node.item().final == FinalState(REVOKED, "TaskRevokedError", ("expired",), discard_reason="expired")


def test_a_message_that_has_not_expired_runs(node):
    assert node.deliver("late", expires_at=WALL + node.t + 0.001)


def test_a_message_of_unknown_name_is_parked_without_a_record_and_noted_once_a_minute(node):
    node.deliver("who", "who")
    assert [item.verdict.parked for item in node.items()] == [True, True]
    assert [item.final for item in node.items()] == [None, None]
    assert len(node.of(LogMessage)) == 1
    node.t += 61
    node.deliver("who")
    assert len(node.of(LogMessage)) == 1


def deliver_continuation(node, message=None, *, cancelled=True, **head):
    """Deliver a message that continues a durable task which the node lacks, and return how it is settled."""
    arrival = node.arrival("who", cancelled=cancelled, **head)
    message = message or replace(arrival.delivery.message, properties=b'{"celeriac_copy":"1"}')
    node.handle_events(Delivered((replace(arrival, delivery=replace(arrival.delivery, message=message)),)))
    return node.item()


@pytest.mark.parametrize("options", [{"cancelled": True}, {"cancelled": False, "expires_at": WALL}])
def test_a_cancelled_or_expired_continuation_of_an_unknown_task_is_parked(node, options):
    item = deliver_continuation(node, **options)
    assert (item.verdict.parked, item.final) == (True, None)


def test_any_other_cancelled_message_of_an_unknown_task_is_revoked(node):
    node.deliver("who", cancelled=True)
    assert (node.item().verdict, node.item().final.state) == (Ack(), REVOKED)


@pytest.mark.parametrize(("task_unknown", "wait_s"), [("fail", 60.0), ("park_then_fail", 0.0)])
def test_a_cancelled_continuation_that_may_not_be_parked_is_revoked(driver, task_unknown, wait_s):
    item = deliver_continuation(driver(task_unknown=task_unknown, unfit_wait_s=wait_s))
    assert (item.verdict, item.final.state) == (Ack(), REVOKED)


def test_with_park_then_fail_a_cancelled_continuation_is_revoked_after_its_time(driver):
    node = driver(task_unknown="park_then_fail", unfit_wait_s=60.0)
    (marked,) = deliver_continuation(node).follow_ups
    node.t += 59
    assert deliver_continuation(node, marked).verdict.parked

    node.t += 1
    item = deliver_continuation(node, marked)
    assert (item.verdict, item.final.state) == (Ack(), REVOKED)


def test_the_memory_of_unknown_names_is_bounded(node):
    for first in range(0, 3000, 100):
        node.deliver(*(f"who{number}" for number in range(first, first + 100)))
    assert len(node.state.unknown_noted) <= 1000


def test_an_unknown_name_is_shown_and_kept_shortened_however_long_it_is(node):
    node.deliver("who" * 100_000)
    (note,) = node.of(LogMessage)
    assert len(str(note.fields)) < 1000
    assert len(node.item().verdict.reason) < 1000
    assert all(len(name) < 1000 for name in node.state.unknown_noted)


def test_a_message_of_unknown_name_fails_at_once_where_that_is_set(driver):
    node = driver(task_unknown="fail")
    node.up()
    node.deliver("who")
    assert node.item().verdict == Ack()
    assert node.item().final == FinalState(FAILURE, "NotRegistered", ("who",), discard_reason="unregistered")


def test_a_message_that_has_crashed_too_often_is_finalized_and_buried(node):
    (job,) = node.deliver("late", crashes=3)
    assert job.final_state.error == "WorkerLostError"
    assert [(note.level, note.action) for note in node.of(LogMessage)] == [("error", "crash_limit")]
    node.finished(job, child=1, state=FAILURE)
    assert isinstance(node.item().verdict, Bury), "the verdict reached before counts, not that of the job"
    assert node.item().records
    assert node.item().receipt == Receipt(1, 1)


@pytest.mark.parametrize(
    ("task", "cancelled", "kept"), [("quiet", True, False), ("late", True, True), ("errors", True, False)]
)
def test_a_revocation_is_stored_unless_the_result_is_ignored(node, task, cancelled, kept):
    node.deliver(task, cancelled=cancelled)
    assert (node.item().final is not None) is kept


@pytest.mark.parametrize(("task", "head", "kept"), [("quiet", False, True), ("late", True, False)])
def test_the_message_says_whether_its_result_is_ignored(node, task, head, kept):
    node.deliver(task, cancelled=True, ignore_result=head)
    assert (node.item().final is not None) is kept


def test_jobs_fill_idle_slots_first_and_evenly(node):
    node.deliver("late", "late")
    assert [len(node.jobs(1)), len(node.jobs(2))] == [1, 1]
