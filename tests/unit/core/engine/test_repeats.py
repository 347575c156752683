"""The engine reports every run that ends without an outcome."""

from __future__ import annotations

from celeriac._core.engine.effects import LogMessage, OutcomeDropped
from celeriac._core.engine.events import ChildDied, LeaseLost
from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.message import Requeue


def test_the_outcome_of_a_run_that_lost_its_lease_is_reported_as_dropped(driver):
    for end in ("finished", "died"):
        node = driver()
        node.up()
        (job,) = node.deliver("late")
        node.started(job)
        node.handle_events(LeaseLost((job.arrival.delivery.receipt,)))
        if end == "finished":
            node.finished(job)
        else:
            node.handle_events(ChildDied(1, (job.seq,), "signal 9"))
        dropped = OutcomeDropped(job.arrival.head, was_stopped=end == "died")
        assert (node.of(OutcomeDropped), node.items()) == ([dropped], [])


def test_a_child_that_crashes_with_a_lost_job_is_not_called_idle(driver):
    node = driver()
    node.up()
    (job,) = node.deliver("late")
    node.handle_events(LeaseLost((job.arrival.delivery.receipt,)))
    node.handle_events(ChildDied(1, (job.seq,), "signal 11 (SIGSEGV)"))
    (error,) = [each.text for each in node.of(LogMessage) if each.level == "error"]
    assert error.endswith("lost its process (SIGSEGV); its lease was already lost.")


def test_jobs_whose_outcomes_may_be_in_corrupt_output_are_counted_as_started(driver):
    node = driver(prefetch_multiplier=2)
    node.up()
    first, second = node.deliver("late", "late")
    node.handle_events(ChildDied(1, (second.seq,), "signal 9", garbled=True))
    verdicts = {item.receipt: item.verdict for item in node.items()}
    assert verdicts[first.arrival.delivery.receipt] == Requeue(cause=Cause.UNREADABLE)
