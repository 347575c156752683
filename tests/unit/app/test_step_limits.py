"""The time limit of a step in the sandbox, in eager mode and in an embedded worker."""

import time
from contextlib import suppress

import pytest

from celeriac import Celeriac
from celeriac._core.execution.step_limits import limit_step
from celeriac._core.model.runs.context import get_worker_run
from celeriac.exceptions import SoftTimeLimitExceeded
from celeriac.testing import Sandbox, start_worker
from support.waiting import SCALE


@pytest.fixture
def app():
    made = Celeriac("shop", broker="memory://", backend="memory://")
    yield made
    made.close()


def test_in_the_sandbox_a_step_ends_at_its_limit_on_the_virtual_clock(app):
    @app.task
    def slow():
        began_at = sandbox.clock.monotonic()
        with suppress(SoftTimeLimitExceeded), limit_step(get_worker_run(), 30):
            sandbox.advance(100)
        ended_at = sandbox.clock.monotonic()
        sandbox.advance(100)
        return round(ended_at - began_at)

    with Sandbox(app) as sandbox:
        result = slow.delay()
        sandbox.drain()
        assert result.get() == 30


def test_in_the_sandbox_the_tasks_limit_starts_anew_after_a_step_that_outlasts_it(app):
    @app.task(soft_time_limit=10)
    def slow():
        began_at = sandbox.clock.monotonic()
        with limit_step(get_worker_run(), 30):
            sandbox.advance(25)
        with suppress(SoftTimeLimitExceeded):
            sandbox.advance(100)
        return round(sandbox.clock.monotonic() - began_at)

    with Sandbox(app) as sandbox:
        result = slow.delay()
        sandbox.drain()
        assert result.get() == 35


def test_an_eager_run_has_no_limit(app):
    @app.task
    def slow():
        with limit_step(get_worker_run(), 0.001):
            time.sleep(0.05)
        return "finished"

    assert slow.apply().get() == "finished"


def test_an_embedded_worker_raises_both_limits(app):
    def nap(times):
        for _ in range(times):
            time.sleep(0.01)

    @app.task(soft_time_limit=0.5)
    def slow():
        with limit_step(get_worker_run(), 120):
            nap(80)
        with suppress(SoftTimeLimitExceeded), limit_step(get_worker_run(), 0.05):
            nap(12_000)
        with suppress(SoftTimeLimitExceeded):
            nap(12_000)
        return "limited twice"

    with start_worker(app, perform_ping_check=False):
        assert slow.delay().get(20 * SCALE) == "limited twice"
