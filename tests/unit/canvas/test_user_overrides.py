"""Code of the user's that has a hand in what follows a task: its body, and ways of sending of one's own."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from celeriac import Celeriac, Task, chord, group, uuid
from celeriac.exceptions import DecodeError, Retry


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


class Outbox(Celeriac):
    """An app that passes each call as JSON to `relay`, an app without its tasks."""

    def send_task(self, name, args=None, kwargs=None, result_cls=None, task_type=None, **options):
        options["task_id"] = options.get("task_id") or uuid()
        self.rows.append(json.dumps({"name": name, "args": args, "kwargs": kwargs, **options}))
        return self.AsyncResult(options["task_id"])

    def run_all(self, drain):
        while self.rows:
            self.relay.send_task(**json.loads(self.rows.pop(0)))
            drain(self)


@pytest.fixture
def outbox(app):
    with Outbox("outbox", broker=app.conf.broker_url) as outbox:
        outbox.rows = []
        outbox.relay = app
        yield outbox


@dataclass
class Amount:
    cents: int


STORED = {
    "chain": (lambda s: s(1) | s() | s(), 4, 3),
    "group": (lambda s: group(s(1), s(2) | s()), [2, 4], 3),
    "chord": (lambda s: chord([s(1), s(2)], s()), 6, 3),
    "chords in a chain": (lambda s: s(0) | group(s(), s() | s()) | group(s(), s()) | s() | s(), 14, 8),
    "link": (lambda s: s(1).set(link=s()), 2, 2),
    "retry": (lambda s: s(1, retries=1) | s(), 3, 3),
}


@pytest.mark.parametrize(("build", "value", "run_count"), STORED.values(), ids=STORED)
def test_a_workflow_runs_from_calls_that_an_override_has_stored_as_json(outbox, drain, build, value, run_count):
    limits = []

    @outbox.task(bind=True, time_limit=90)
    def step(self, given, retries=0):
        limits.append(self.request.timelimit)
        if self.request.retries < retries:
            raise self.retry(countdown=0)
        return 1 + (sum(given) if isinstance(given, list) else given)

    result = build(step.s).delay()
    outbox.run_all(drain)
    assert result.get(timeout=1) == value
    assert limits == [[90, None]] * run_count


def test_a_stored_call_keeps_its_models_and_its_parent(outbox, drain):
    @outbox.task(bind=True)
    def pay(self, amount: Amount):
        return [amount.cents, self.request.parent_id, self.request.root_id]

    result = (pay.si(Amount(1)) | pay.si({"cents": 2})).delay()
    outbox.run_all(drain)
    assert result.get(timeout=1) == [2, result.parent.id, result.parent.id]


def test_a_stored_chord_may_finish_before_the_step_that_has_started_it(outbox, drain):
    class Slow(Task):
        def on_success(self, *_):
            outbox.run_all(drain)

    first = outbox.task(lambda: 1, name="first", base=Slow)
    echo = outbox.task(lambda value: value, name="echo")
    result = (first.s() | group(echo.s(), echo.s()) | echo.s()).delay()
    outbox.run_all(drain)
    assert result.get(timeout=1) == [1, 1]


def test_stored_calls_of_a_unique_task_share_one_run(outbox, drain):
    once = outbox.task(lambda value: value, name="once", unique_for=60, unique_by=())
    results = [once.delay(1), once.delay(2)]
    outbox.run_all(drain)
    assert results[0].get(timeout=1) == results[1].get(timeout=1)


def test_asend_task_uses_the_override(outbox):
    asyncio.run(outbox.asend_task("remote"))
    assert len(outbox.rows) == 1


ROUTE = {"queue": "routed", "priority": 5, "serializer": "pickle", "expires": 60}


@pytest.mark.parametrize("routes", [None, {"job": ROUTE}, lambda *_, **__: ROUTE], ids=["none", "table", "function"])
@pytest.mark.parametrize("declared", [{}, {"queue": "declared", "priority": 2}])
@pytest.mark.parametrize("options", [{}, {"queue": None}, {"routing_key": "celery"}, {"order_key": 1}])
def test_an_override_that_passes_a_call_on_does_not_change_its_route(app, routes, declared, options):
    def route_in(app_class):
        with app_class("own", broker=app.conf.broker_url) as own:
            own.conf.update(task_routes=routes, task_default_priority=1)
            job = own.task(lambda: None, name="job", **declared)
            (message,) = own._celeriac.producer.collect_messages(lambda: job.apply_async(**options))
        return message.queue, message.priority, message.content_type, json.loads(message.headers)["expires"] is None

    assert route_in(AppOfTenant) == route_in(Celeriac)


def test_a_patch_of_apply_async_receives_signatures(tasks):
    tasks.add.delay(1, 2)
    with patch.object(tasks.add, "apply_async") as apply_async:
        result = (tasks.add.s(1, 2) | tasks.mul.s(3)).delay()
    assert [(step.task, step.id) for step in apply_async.call_args.kwargs["chain"]] == [("t.mul", result.id)]


def test_each_step_of_an_eager_workflow_passes_an_override_of_apply(app):
    results = []

    class Scaled(Task):
        def apply(self, args=None, kwargs=None, **options):
            result = super().apply(args, {**kwargs, "factor": 10}, headers={"tenant": "a"}, **options)
            results.append(result.get())
            return result

    @app.task(base=Scaled, bind=True)
    def scale(self, given, factor=1):
        assert self.request.headers["tenant"] == "a"
        if given == "replace":
            return self.replace(scale.s(5))
        return factor * (sum(given) if isinstance(given, list) else given)

    assert (scale.s(1) | group(scale.s(), scale.s()) | scale.s()).apply().get() == 2000
    assert results == [10, 100, 100, 2000]
    assert (scale.s("replace") | scale.s()).apply().get() == 500
    with patch.object(Scaled, "apply"), pytest.raises(RuntimeError, match="must call super"):
        (scale.s(1) | scale.s()).apply()


@pytest.mark.parametrize("autospec", [None, True])
@pytest.mark.parametrize("is_in_class", [False, True])
def test_a_mock_of_send_task_receives_every_call(app, tasks, drain, is_in_class, autospec):
    step = tasks.add.si(1, 2)
    step.delay()
    with patch.object(Celeriac if is_in_class else app, "send_task", autospec=autospec) as send_task:
        for call in step, step | step, group(step, step):
            call.delay()
    step.delay()
    assert (send_task.call_count, len(drain(app))) == (4, 2)


def test_a_retry_under_a_pushed_request_is_sent_through_apply_async(tasks):
    tasks.add.push_request(id="a", args=[1, 2], kwargs={}, retries=1, called_directly=False)
    try:
        with patch.object(tasks.add, "apply_async") as apply_async, pytest.raises(Retry):
            tasks.add.retry(countdown=5)
    finally:
        tasks.add.pop_request()
    apply_async.assert_called_once_with([1, 2], {}, task_id="a", retries=2, countdown=5)
