"""An override that replaces the option `headers` keeps its headers, and removes none that Celeriac depends on."""

from __future__ import annotations

import pytest

from celeriac import Celeriac, Task, durable, group
from celeriac.testing import Sandbox

HEADERS = {"tenant": "acme"}


class ReplacingTask(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        options["headers"] = HEADERS
        return super().apply_async(args, kwargs, **options)


class ReplacingApp(Celeriac):
    def send_task(self, name, args=None, kwargs=None, **options):
        options["headers"] = HEADERS
        return super().send_task(name, args, kwargs, **options)


@pytest.fixture(params=[(Celeriac, ReplacingTask), (ReplacingApp, Task)], ids=["apply_async", "send_task"])
def app(request):
    app_class, task_class = request.param
    with app_class("headers", broker="memory://", task_cls=task_class, set_as_current=False) as app:
        yield app
    assert HEADERS == {"tenant": "acme"}


def test_a_periodic_run_keeps_its_due_time_and_is_not_overlapped(app):
    seen = []

    @app.task(name="job", bind=True)
    def job(task):
        seen.append((task.request.due_at, task.request.headers["tenant"]))
        raise task.retry(countdown=250)

    with Sandbox(app) as sandbox:
        entry = app.schedules.add("entry", job, 60, overlap="skip")
        sandbox.advance(320)
    assert seen == [(entry.next_run_at, "acme")] * 2


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_triggered_run_has_a_due_time(app, is_eager):
    @app.task(name="job", bind=True)
    def job(task):
        return task.request.due_at.strftime("%z")

    with Sandbox(app):
        app.schedules.add("job", job, "0 2 * * *", timezone="Asia/Tokyo")
        app.conf.task_always_eager = is_eager
        assert app.schedules.trigger("job").get() == "+0900"


def test_a_durable_call_gets_values_and_errors(app):
    @app.task(name="invert")
    def invert(number):
        return 1 / number

    @app.task(name="caller", durable=True)
    def caller():
        with pytest.raises(ZeroDivisionError):
            durable.call("error", invert.s(0))
        return [durable.call("value", invert.s(2)), durable.call("values", group(invert.s(1), invert.s(4)))]

    with Sandbox(app):
        assert caller.delay().get(timeout=60) == [0.5, [1, 0.25]]


def test_an_override_may_name_all_its_parameters_and_send_another_task_without_the_mark(app):
    class Strict(Task):
        def apply_async(self, args=None, kwargs=None, task_id=None, producer=None, headers=None):
            audit.apply_async(task_id="audit")
            return super().apply_async(args, kwargs, task_id=task_id, headers=HEADERS)

    audit = app.task(name="audit")(lambda: None)
    job = app.task(name="job", base=Strict)(lambda: None)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", job, 60)
        sandbox.advance(70)
        assert ["celeriac_tick" in sent.headers for sent in sandbox.sent] == [False, True]
