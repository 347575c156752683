"""The record of a workflow is the same in whichever order its events are merged."""

from __future__ import annotations

from itertools import permutations

from celeriac._core.monitoring.history.workflows import StepEvent, WorkflowPosition, WorkflowRecord


def test_a_retried_step_counts_once_if_a_reader_sees_its_result_before_the_worker_has_recorded_it():
    position = WorkflowPosition("ship", total=2)
    events = [
        StepEvent(at=1.0, id="pay", name="shop.pay", state="FAILURE", position=position),
        StepEvent(at=2.0, id="pay", name="", state="SUCCESS", position=position),
        StepEvent(at=3.0, id="pay", name="shop.pay", state="SUCCESS", position=position, is_repeated=True),
    ]

    for order in permutations(events):
        record = WorkflowRecord(started_at=1.0, updated_at=1.0, first_name="shop.pay", last_id="pay")
        for event in order:
            record.add(event)

        assert (record.state, record.succeeded, record.total) == ("open", 1, 2)
