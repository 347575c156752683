"""What somebody may have died of is made known to the broker when it has a slot: not later, and not sooner."""

import pytest

from celeriac._core.engine.effects import RecordStart, RunJobs
from celeriac._core.engine.events import ChildDied, Confirmed, StopRequested
from celeriac._core.model.message import Ack, Requeue


@pytest.mark.parametrize("crashes", [0, 1])
def test_a_job_runs_after_its_start_is_recorded_and_is_acknowledged_afterwards(driver, crashes):
    node = driver()
    node.up()
    assert not node.deliver("late", needs_start_record=True, crashes=crashes)
    (asked,) = node.of(RecordStart)
    assert not node.items()
    node.handle_events(Confirmed((asked.receipt,), ()))
    (job,) = node.jobs()
    node.finished(job)
    assert (node.item().receipt, node.item().verdict) == (asked.receipt, Ack())


def test_no_start_is_recorded_for_what_is_only_reserved(driver):
    node = driver(prefetch_multiplier=8)
    node.up()
    node.deliver("late", "late", "late", needs_start_record=True)
    for _ in range(3):
        (asked,) = node.of(RecordStart)
        node.handle_events(Confirmed((asked.receipt,), ()))
        assert not node.of(RecordStart)
        (job,) = node.jobs()
        node.finished(job)
    assert node.state.idle()


def test_a_job_whose_start_record_is_stale_does_not_run(driver):
    node = driver()
    node.up()
    node.deliver("late", needs_start_record=True)
    node.handle_events(Confirmed((), (node.of(RecordStart)[0].receipt,)))
    assert not node.jobs()
    assert node.state.idle()


@pytest.mark.parametrize(
    "meanwhile", [ChildDied(1, (), "signal 9"), StopRequested(10.0)], ids=["its child dies", "the node stops"]
)
def test_a_job_that_loses_its_slot_during_the_start_record_is_requeued_without_a_crash(driver, meanwhile):
    node = driver()
    node.up()
    node.deliver("late", needs_start_record=True)
    (asked,) = node.of(RecordStart)
    node.handle_events(meanwhile, Confirmed((asked.receipt,), ()))
    assert not node.jobs()
    assert (node.item().receipt, node.item().verdict) == (asked.receipt, Requeue())


def test_an_at_most_once_job_is_acknowledged_after_its_start_record_and_only_then_runs(driver):
    node = driver()
    node.up()
    node.deliver("once", needs_start_record=True)
    (asked,) = node.of(RecordStart)
    assert not node.items()
    node.handle_events(Confirmed((asked.receipt,), ()))
    assert node.item().confirm
    assert not node.of(RunJobs)
    node.handle_events(Confirmed((asked.receipt,), ()))
    assert node.of(RunJobs)
