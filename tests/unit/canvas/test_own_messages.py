"""Which options a map and its items get, and which maps and error callbacks are refused."""

from __future__ import annotations

import pytest

from celeriac import Task, chord, group
from celeriac._core.wire.protocol2 import decode_request
from celeriac.exceptions import ChordError, ImproperlyConfigured, NoEffectWarning
from celeriac.signals import task_prerun
from celeriac.testing import Sandbox
from support.apps.call_jobs import NEEDS_MESSAGE
from support.memory_app import app, peek, plain_environment

__all__ = ["app", "peek", "plain_environment"]

OPTIONS = {**NEEDS_MESSAGE, "atomic": {"atomic": True}}
OF_CELERY = ("rate_limit", "autoretry_for")


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as sandbox:
        yield sandbox


def define(app, function=lambda key: key, name="item", **options):
    return app.task(name=name, shared=False, **options)(function)


@pytest.mark.parametrize(
    ("option", "value", "field", "expected"),
    [
        ("serializer", "pickle", "content_type", "application/x-python-serialize"),
        ("compression", "zlib", "compression", "application/x-gzip"),
        ("ignore_result", True, "ignore_result", True),
        ("time_limit", 5, "time_limit_s", 15),
        ("soft_time_limit", 5, "soft_time_limit_s", 15),
    ],
)
def test_a_map_in_one_message_takes_the_options_of_its_task(app, peek, option, value, field, expected):
    result = define(app, expires=60, **{option: value}).chunks([(1,), (2,), (3,)], 3).delay()
    request = decode_request(peek(app, "celery")[0], {"json", "pickle"})
    assert getattr(request, field) == expected
    assert request.expires is not None
    assert result.results[0].ignored == (option == "ignore_result")


@pytest.mark.parametrize(
    ("routes", "given", "expected"),
    [
        ({}, {"queue": "bulk"}, {"queue": "bulk"}),
        ({}, {"priority": 7}, {"priority": 7}),
        ({}, {"time_limit": 9}, {"time_limit_s": 9}),
        ({}, {"headers": {"tenant": "acme"}}, {"tenant": "acme"}),
        ({"celery.map": "maps", "item": "items"}, {}, {"queue": "items", "time_limit_s": 5}),
        (lambda name, args, *_, **__: f"shard{args[0]}" if name == "item" else None, {}, {"queue": "shard2"}),
    ],
)
def test_an_item_has_its_own_route_and_the_options_of_the_call(app, sandbox, routes, given, expected):
    def describe(self, _key):
        return {name: getattr(self.request.fields, name, self.request.get(name)) for name in expected}

    app.conf.task_routes = routes
    task = define(app, describe, bind=True, max_concurrency=1, time_limit=5)
    assert task.map([1, 2]).apply_async(**given).get()[1] == expected


@pytest.mark.parametrize("method", ["delay", "apply"])
def test_an_expanded_map_keeps_its_position_in_a_workflow(app, sandbox, method):
    task = define(app, max_concurrency=1)
    workflow = chord([task.map([1, 2]), task.map([]), task.starmap([(3,)]) | task.s()], task.s())
    assert getattr(workflow, method)().get() == [[1, 2], [], [3]]


def test_the_items_after_a_failed_one_run_and_the_map_fails_once(app, sandbox):
    runs = []
    task = define(app, lambda key: runs.append(1 / key), max_concurrency=1)
    result = task.map([0, 1]).on_error(define(app, lambda: runs.append("errback"), "errback").si()).delay()
    with pytest.raises(ChordError, match="ZeroDivisionError"):
        result.get()
    sandbox.advance(1)
    assert runs == [1, "errback"]


def test_the_items_of_a_batch_task_form_a_batch(app, sandbox):
    count = app.batch_task(name="count", size=3, wait=1, shared=False)(lambda items: [len(items)] * len(items))
    assert count.map("abc").delay().get() == [3, 3, 3]


def test_a_default_rate_limit_expands_no_map(app, sandbox):
    app.conf.task_default_rate_limit = "100/s"
    assert define(app, lambda self, _: self.request.called_directly, bind=True).map([1]).delay().get() == [True]


@pytest.mark.parametrize("option", OPTIONS)
def test_without_a_store_for_chords_only_celerys_options_are_left_out(app, peek, option):
    app.conf.result_backend = "disabled"
    task = define(app, **OPTIONS[option])
    if option in OF_CELERY:
        with pytest.warns(NoEffectWarning, match=option):
            task.map([1]).delay()
        assert len(peek(app, "celery")) == 1
        return
    for workflow in (task.map([1]), task.chunks([(1,)], 1), define(app, name="first").s(1) | task.map([1])):
        with pytest.raises(ImproperlyConfigured, match=f"item has {option}"):
            workflow.delay()
    assert not peek(app, "celery")


@pytest.mark.parametrize("option", NEEDS_MESSAGE)
def test_a_map_that_is_revoked_while_it_expands_runs_no_item(app, sandbox, option):
    def revoke(task_id, **_):
        app.revoke(task_id)

    runs = []
    task_prerun.connect(revoke, sender=app.tasks["celery.map"])
    try:
        result = define(app, lambda key: runs.append(key * 2), **OPTIONS[option]).map([1, 2]).delay()
        sandbox.advance(5)
    finally:
        task_prerun.disconnect(revoke, sender=app.tasks["celery.map"])
    assert result.ready()
    assert not runs


@pytest.mark.parametrize("source", ["base", "*", "errback"])
@pytest.mark.parametrize("option", OF_CELERY)
def test_a_callback_that_only_inherits_an_option_of_celery_is_called_in_place(app, sandbox, option, source):
    def report(_request, error, _traceback):
        errors.append(type(error))
        raise ConnectionError

    errors = []
    base = Task
    if source == "base":
        base = type("Base", (Task,), OPTIONS[option])
    else:
        app.conf.task_annotations = {source: OPTIONS[option]}
    define(app, lambda: 1 / 0, base=base).s().on_error(define(app, report, "errback", base=base).s()).delay()
    sandbox.advance(5)
    assert errors == [ZeroDivisionError]


LINKS = {
    "option": lambda task, errback: task.apply_async((1,), link_error=errback),
    "signature": lambda task, errback: task.s(1).on_error(errback).delay(),
    "later step": lambda task, errback: (task.s(1) | task.s().on_error(errback)).delay(),
    "group": lambda task, errback: group(task.s(1)).apply_async(link_error=errback),
}


@pytest.mark.slow
@pytest.mark.parametrize("link", LINKS)
@pytest.mark.parametrize("option", OPTIONS)
def test_a_callback_that_takes_the_error_is_refused_if_it_needs_a_message(app, peek, option, link):
    errback = define(app, lambda _request, _error, _traceback, key: key, "errback", **OPTIONS[option])
    with pytest.raises(ValueError, match=f"link_error: errback .* its {option}"):
        LINKS[link](define(app), errback.s("acme"))
    assert not peek(app, "celery")
