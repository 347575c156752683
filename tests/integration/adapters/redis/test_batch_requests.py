"""The calls of a batch share their requests, also if equal calls of the task share a run."""

import pytest

from celeriac import Celeriac

pytestmark = pytest.mark.slow

CALLS = 100


@pytest.mark.parametrize("option", ["unique_for", "debounce"])
def test_a_batch_makes_no_request_for_each_call(redis_url, outside, option):
    with Celeriac(broker=redis_url, set_as_current=False) as app:
        task = app.task(name="work", shared=False, **{option: 60})(lambda number: number)
        before = outside.info("stats")["total_reads_processed"]
        with app.batch():
            for number in range(CALLS):
                task.delay(number)
        reads = outside.info("stats")["total_reads_processed"] - before
        (depth,) = app.operations.queues.list("celery", exact=True)
    assert depth.ready + depth.delayed == CALLS
    assert reads < CALLS / 2
