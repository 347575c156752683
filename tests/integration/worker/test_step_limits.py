"""The time limit of a step, in every pool."""

from __future__ import annotations

import shutil
from typing import Any, NamedTuple

import pytest

from celeriac import Celeriac
from celeriac.exceptions import TimeLimitExceeded
from support.paths import APPS
from support.waiting import WAIT_S
from support.workers import Worker

pytestmark = pytest.mark.slow

GREEN = ("gevent", "eventlet")
ON_MAIN_THREAD = ("prefork", "solo")


class Pool(NamedTuple):
    name: str
    app: Celeriac

    def call(self, task: str, *args: Any) -> Any:
        return self.app.send_task(task, args).get(WAIT_S)


@pytest.fixture(scope="module", params=[*ON_MAIN_THREAD, "threads", "asyncio", *GREEN])
def pool(request, tmp_path_factory):
    if request.param in GREEN:
        pytest.importorskip(request.param)
    folder = tmp_path_factory.mktemp(request.param)
    shutil.copy(APPS / "step_limit_jobs.py", folder)
    worker = Worker(folder, "-P", request.param, "-c", "1", app="step_limit_jobs")
    app = Celeriac("client", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False)
    try:
        worker.ready()
        yield Pool(request.param, app)
    finally:
        worker.kill_all()
        app.close()


def test_a_step_is_interrupted_wherever_a_task_would_be(pool):
    blocking = ["sleep", "read"] if pool.name in (*ON_MAIN_THREAD, *GREEN) else []
    for work in ["compute", "nap", *blocking]:
        assert pool.call("one_step", work) == ["limited", "finished"], work


def test_each_thread_has_its_own_limit(pool):
    assert pool.call("steps_in_threads") == ["limited", "finished"]


def test_the_error_never_arrives_after_the_block(pool):
    assert pool.call("steps_that_end_at_their_limit") == "undisturbed"


def test_the_error_waits_for_the_end_of_a_shielded_section(pool):
    assert pool.call("shielded_step") == ["section ended", "limited"]


def test_a_step_leaves_the_alarm_of_the_task_alone(pool):
    if pool.name not in ON_MAIN_THREAD:
        pytest.skip("a task can handle signals only on the main thread")
    assert pool.call("own_alarm") == "limited"


@pytest.mark.parametrize("task", ["outlasting_step", "outlasting_coroutine"])
def test_a_soft_limit_that_is_due_during_a_step_starts_anew_after_it(pool, task):
    assert pool.call(task) == ["finished", "went on"]


def test_each_asyncio_task_has_its_own_limit(pool):
    assert pool.call("concurrent_steps") == ["limited", "finished", "limited", "finished"]


def test_a_step_that_blocks_the_loop_is_interrupted(pool):
    assert pool.call("blocking_coroutine") == ["limited", "finished"]


def test_the_call_that_a_step_awaits_on_a_thread_is_interrupted(pool):
    if pool.name in GREEN:
        pytest.skip("the executor's threads are greenlets")
    assert pool.call("step_on_a_thread") == ["limited", True]


@pytest.mark.parametrize("task", ["endless_step", "endless_coroutine"])
def test_the_hard_limit_applies_during_a_step(pool, task):
    with pytest.raises(TimeLimitExceeded):
        pool.call(task)
