"""Code of the user's that has a hand in what follows a task: its body, and ways of sending of one's own."""

from __future__ import annotations

import pytest

from celeriac import Celeriac, Task, chord
from celeriac.exceptions import DecodeError


@pytest.fixture(params=["worker", "in place"])
def run(request, app, drain):
    """Have a workflow run to its end; its result."""
    if request.param == "in place":
        return lambda workflow: workflow.apply()

    def by_a_worker(workflow):
        result = workflow.delay()
        drain(app)
        return result

    return by_a_worker


def meddler(app, meddle):
    """A step that does this to itself, and returns 1."""

    @app.task(bind=True, name="meddler")
    def step(self):
        meddle(self)
        return 1

    return step.s()


@pytest.mark.parametrize("end", [lambda self: self.request.update(chain=None), lambda self: self.request.chain.clear()])
def test_a_step_can_end_its_chain(app, tasks, run, end):
    result = run(meddler(app, end) | tasks.add.s(1) | tasks.add.s(2))
    assert tasks.seen == []
    assert (result.parent.parent.state, result.state) == ("SUCCESS", "PENDING")


def test_steps_appended_to_request_chain_run_next(app, tasks, run):
    first = meddler(app, lambda self: self.request.chain.extend([tasks.mul.s(10), tasks.add.s(4)]))
    assert run(first | tasks.add.s(1) | tasks.add.s(2)).get(timeout=1) == 53


def test_a_task_that_nothing_followed_can_be_given_a_chain(app, tasks, run):
    run(meddler(app, lambda self: self.request.update(chain=[tasks.add.s(4)])))
    assert tasks.seen == [("add", 1, 4)]


def test_reading_request_chain_changes_nothing(app, tasks, run):
    looking = meddler(app, lambda self: self.request.chain)
    assert run(chord([looking | tasks.add.s(1), looking], tasks.mul.s(2))).get(timeout=1) == [2, 1, 2, 1]


def test_a_task_can_cancel_its_callbacks(app, tasks, run):
    run(meddler(app, lambda self: self.request.update(callbacks=None)).set(link=tasks.add.s(1)))
    assert tasks.seen == []


def test_a_task_can_cancel_its_error_callbacks(app, tasks, run):
    result = run(meddler(app, lambda self: self.request.errbacks.clear() or 1 / 0).on_error(tasks.on_error.s()))
    assert (result.state, tasks.seen) == ("FAILURE", [])


def test_a_step_that_corrupts_its_chain_fails_the_chain(app, tasks, run):
    result = run(meddler(app, lambda self: self.request.chain.append(5)) | tasks.add.s(1) | tasks.add.s(2))
    assert isinstance(result.result, DecodeError)


def test_a_chain_that_was_ended_does_not_come_back_with_a_replacement(app, tasks, run):
    run(meddler(app, lambda self: self.request.chain.clear() or self.replace(tasks.mul.s(2, 3))) | tasks.add.s(1))
    assert tasks.seen == [("mul", 2, 3)]


def test_a_retry_uses_the_request_as_the_task_modified_it(app, run):
    @app.task(bind=True, max_retries=1)
    def throttled(self, tries=0):
        if tries == 3:
            return self.request.retries, self.request.headers
        self.request.retries -= 1  # not its fault, so it is not to count
        self.request.update(kwargs={"tries": tries + 1}, headers={"seen": tries})
        raise self.retry(countdown=0)

    assert run(throttled.s()).get(timeout=1) == [0, {"seen": 2}]


class OfTenant(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async(args, kwargs, headers={"tenant": "ann"}, **options)


class AppOfTenant(Celeriac):
    def send_task(self, name, args=None, kwargs=None, **options):
        return super().send_task(name, args, kwargs, headers={"tenant": "ann"}, **options)


@pytest.mark.parametrize(("app_class", "base"), [(Celeriac, OfTenant), (AppOfTenant, Task)])
def test_every_step_uses_a_custom_apply_async_and_is_committed_with_the_previous_step(app, drain, app_class, base):
    with app_class("own", broker=app.conf.broker_url) as own:

        @own.task(bind=True, base=base)
        def whose(self, before, gives_way=False):
            return self.replace(whose.s(before)) if gives_way else [*before, self.request.get("tenant")]

        result = (whose.s([]) | whose.s() | whose.s(gives_way=True)).delay()
        assert [len(ended.follow_ups) for ended in drain(own)] == [1, 1, 1, 0]
        assert result.get(timeout=1) == ["ann"] * 3
        assert result.parent.children == [result]


def test_a_custom_apply_async_that_raises_fails_the_chain_and_sends_nothing(app, tasks, drain):
    class Refusing(Task):
        def apply_async(self, *args, **options):
            super().apply_async(*args, **options)
            raise PermissionError("over quota")

    result = (tasks.add.s(1, 2) | app.task(lambda x: x, name="refused", base=Refusing).s()).delay()
    assert len(drain(app)) == 1
    assert "over quota" in str(result.result)
