"""Successes that are reported together give the same statistics as single ones."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from celeriac import Celeriac
from celeriac._core.engine.events import Arrival
from celeriac._core.engine.state import InFlightJob
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.message import Ack, Delivery, Head, Message, Receipt
from celeriac._core.model.runs.run import Usage
from celeriac._core.wire.ipc import DoneFrame
from celeriac.worker.observers.stats import StatsRecorder

DELIVERY = Delivery(Message("id", "task", "queue", b"", b""), Receipt(1, 1), stored_at=1e12)
IN_FLIGHT = {1: InFlightJob(1, Arrival(DELIVERY), Head("id", "task"), TaskPolicy("task"))}
FRAME = DoneFrame(1, "SUCCESS", Ack(), 0.5, usage=Usage(runs=1, cpu_s=0.25))


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(st.lists(st.integers(1, 300), max_size=8))
def test_the_sample_of_waits_does_not_depend_on_the_batches(sizes):
    with Celeriac(broker="memory://", set_as_current=False) as app:
        together, singly = (StatsRecorder(app._celeriac.make_state_store("statistics"), {}) for _ in range(2))
    for size in sizes:
        together.on_successes("task", [FRAME] * size, IN_FLIGHT)
        singly.on_frames([FRAME] * size, IN_FLIGHT)
    assert together._collected == singly._collected
