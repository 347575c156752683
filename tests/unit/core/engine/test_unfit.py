"""A call whose arguments fit the task of no worker is parked, and fails when its time is up."""

import pytest
from msgspec.structs import replace

from celeriac._core.engine.events import Delivered, JobFinished
from celeriac._core.model.message import Bury
from celeriac._core.model.states import SKIPPED

WAIT_S = 60.0


def refuse(engine, message=None):
    """Deliver a new call or this message, and let the child find it unfit."""
    engine.up()
    arrival = engine.arrival()
    if message is not None:
        arrival = replace(arrival, delivery=replace(arrival.delivery, message=message))
    engine.handle_events(Delivered((arrival,)))
    (job,) = engine.jobs()
    engine.handle_events(JobFinished(1, job.seq, SKIPPED, Bury("unexpected argument"), 0.0))


@pytest.mark.parametrize(("after_s", "is_parked"), [(WAIT_S - 1, True), (WAIT_S, False)])
def test_a_second_worker_counts_the_wait_from_the_refusal_of_the_first(driver, after_s, is_parked):
    first = driver(unfit_wait_s=WAIT_S)
    refuse(first)
    (marked_message,) = first.item().follow_ups
    second = driver(unfit_wait_s=WAIT_S)
    second.tick(after_s)
    refuse(second, marked_message)
    for failure_path in second.jobs():
        second.finished(failure_path, state="FAILURE")
    verdict = second.item().verdict
    assert verdict.parked == is_parked
    assert ("task_unfit_wait_s" in verdict.reason) != is_parked
