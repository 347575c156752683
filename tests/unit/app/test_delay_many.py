"""`delay_many` and `adelay_many` do what a `delay` for each call does inside a batch."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from contextlib import closing
from datetime import datetime, timedelta, timezone
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import pytest
from msgspec.structs import asdict

from celeriac import Limit, Task, signals
from celeriac.exceptions import EncodeError
from celeriac.result import AsyncResult
from celeriac.testing import Sandbox

ARGS = [("ann", 1), ("bob", {"lines": [1, 2]}), ("ann", 1), ("cy",)]
KWARGS = [{}, {"note": "rush"}, {}, {"order": [3]}]


def in_a_batch(task, args, kwargs):
    with task.app.batch():
        return [task.delay(*one, **named) for one, named in zip(args, kwargs, strict=True)]


def blocking(task, *args, **kwargs):
    return task.delay_many(*args, **kwargs)


def awaited(task, *args, **kwargs):
    return asyncio.run(task.adelay_many(*args, **kwargs))


both_forms = pytest.mark.parametrize("send", [blocking, awaited])


def ship(tenant, order, note=""):
    return [tenant, order, note]


class Row(NamedTuple):
    tenant: str
    order: int


class OwnDelay(Task):
    def delay(self, *args, **kwargs):
        return self.apply_async(args, kwargs, priority=3)


class OwnApplyAsync(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async(args, kwargs, headers={"from": "override"}, **options)


class OwnShadow(Task):
    def shadow_name(self, args, kwargs, options):
        return f"ship-{args[0]}"


class Receipt(AsyncResult):
    pass


class OwnResult(Task):
    def AsyncResult(self, task_id, **kwargs):  # noqa: N802 - Celery's name
        return Receipt(task_id, app=self.app)


def by_tenant(name, args, kwargs, options, task=None):
    return {"priority": len(args[0])}


FEATURES = {
    "plain": ({}, {}),
    "ignored": ({"ignore_result": True}, {}),
    "fair": ({"fair_by": "tenant"}, {}),
    "ordered": ({"ordered_by": "tenant"}, {}),
    "limit": ({"limit_by": "tenant", "max_concurrency": 1}, {}),
    "then by": ({"fair_by": "note", "then_by": "tenant"}, {}),
    "two keys": ({"fair_by": ("tenant", "note"), "priority": 2}, {}),
    "rate": ({"rate_limit": "5/s"}, {}),
    "named limit": ({"fair_by": "note", "limits": [Limit("carrier", max_concurrency=1, by="tenant")]}, {}),
    "unique": ({"unique_for": 60}, {}),
    "debounce": ({"debounce": 5}, {}),
    "durable": ({"durable": True}, {}),
    "priority": ({"priority": 7}, {}),
    "expires": ({"expires": 60}, {}),
    "time limit": ({"time_limit": 9}, {}),
    "compression": ({"compression": "zlib"}, {}),
    "pickle": ({"serializer": "pickle"}, {}),
    "unchecked": ({"typing": False}, {}),
    "delay": ({"base": OwnDelay}, {}),
    "apply_async": ({"base": OwnApplyAsync}, {}),
    "shadow": ({"base": OwnShadow}, {}),
    "result class": ({"base": OwnResult}, {}),
    "route": ({}, {"task_routes": {"ship": {"priority": 2}}}),
    "router": ({}, {"task_routes": [by_tenant]}),
    "hidden": ({}, {"task_hidden_arguments": ["tenant"]}),
    "protocol 1": ({}, {"task_protocol": 1}),
}


def described(results, messages):
    """Return all that a sender has made, without the ids and times, which differ between two sends."""
    by_id = {message.id: message for message in messages}
    rows = []
    for result in results:
        message = by_id[result.id]
        fields = asdict(message) | {"id": None, "eta_at": message.eta_at is None}
        fields["body"] = message.body.replace(result.id.encode(), b"")
        fields["headers"] = json.loads(message.headers.replace(result.id.encode(), b"") or b"{}")
        fields["headers"]["expires"] = bool(fields["headers"].get("expires"))
        fields["properties"] = sorted(json.loads(message.properties or b"{}"))
        rows.append((fields, type(result), result.name, result.ignored, result.destination[0]))
    return rows


@both_forms
@pytest.mark.parametrize("feature", FEATURES)
def test_the_messages_and_results_are_those_of_delay_in_a_batch(app, send, feature):
    options, settings = FEATURES[feature]
    app.conf.update(settings)
    task = app.task(ship, name="ship", **options)
    published = []
    app._celeriac.producer.broker()
    app._celeriac.producer.on_sent = published.append

    expected = in_a_batch(task, ARGS, KWARGS)
    results = send(task, ARGS, KWARGS)

    assert len(published) == 2
    assert [message.id for message in published[1]] == [result.id for result in results]
    assert described(results, published[1]) == described(expected, published[0])


@both_forms
def test_a_task_gets_positional_arguments_keywords_or_both(app, drain, send):
    task = app.task(ship)

    results = send(task, iter([("ann", 1), Row("bob", 2)]))
    results += send(task, kwargs=[{"tenant": "cy", "order": 3}, MappingProxyType({"tenant": "di", "order": 4})])
    results += send(task, [("ed",)], [{"order": 5, "note": "rush"}])
    drain(app)

    assert [result.get(timeout=1) for result in results] == [
        ["ann", 1, ""],
        ["bob", 2, ""],
        ["cy", 3, ""],
        ["di", 4, ""],
        ["ed", 5, "rush"],
    ]
    assert send(task, []) == []


def test_each_call_is_encoded_before_the_next_is_read(app, drain):
    def changing():
        order = {}
        for order["id"] in range(3):
            yield ("ann", order)

    results = app.task(ship).delay_many(changing())
    drain(app)

    assert [result.get(timeout=1)[1] for result in results] == [{"id": 0}, {"id": 1}, {"id": 2}]


@both_forms
@pytest.mark.parametrize(
    ("given", "error", "text"),
    [
        ({}, TypeError, "needs args"),
        ({"args": ["ab"]}, TypeError, r"args\[0\] must be a tuple, not str; .*\[\(item,\) for item in items\]"),
        ({"args": [("ann", 1), {"tenant": "bob", "order": 2}]}, TypeError, r"args\[1\] .* kwargs=items"),
        ({"args": [["ann", 1]]}, TypeError, r"map\(tuple, items\)"),
        ({"args": [None]}, TypeError, "not NoneType"),
        ({"args": "ab"}, TypeError, "args must be an iterable with a tuple for each call, not str"),
        ({"args": 7}, TypeError, "args must be an iterable"),
        ({"kwargs": {"tenant": "ann"}}, TypeError, "kwargs must be an iterable with a dict for each call, not dict"),
        ({"kwargs": [("ann", 1)]}, TypeError, r"kwargs\[0\] must be a mapping, not tuple"),
        ({"kwargs": [{1: 2}]}, TypeError, r"keys of kwargs\[0\] must be strings"),
        ({"args": [("ann", 1)], "kwargs": [{}, {}]}, ValueError, "args has 1 items and kwargs has more"),
        ({"args": [("ann", 1), ("bob", 2)], "kwargs": [{}]}, ValueError, "kwargs has 1 items and args has more"),
        ({"args": [("ann", 1), ("bob",)]}, TypeError, "missing a required argument: 'order'"),
        ({"args": [("ann", 1)], "kwargs": [{"countdown": 3}]}, TypeError, "options of the call are for apply_async"),
        ({"args": [("ann", 1), ("bob", object())]}, EncodeError, r"args\[1\]"),
        ({"args": [("ann", 1), ("bob", "x" * 2000)]}, EncodeError, "task_send_bytes_max"),
    ],
)
def test_a_mistake_in_any_call_sends_nothing(app, peek, send, given, error, text):
    app.conf.task_send_bytes_max = 1000

    with pytest.raises(error, match=text):
        send(app.task(ship), **given)

    assert peek(app) == []


def test_the_calls_join_an_outer_batch_which_keeps_those_before_a_caught_error(app, peek):
    task = app.task(ship)

    with app.batch():
        first = task.delay("ann", 0)
        task.delay_many([("ann", 1)])
        with pytest.raises(TypeError):
            task.delay_many([("ann", 2), ("ann",), ("ann", 3)])
        assert peek(app) == []

    assert peek(app)[0].id == first.id
    assert [json.loads(message.body)[0][1] for message in peek(app)] == [0, 1, 2]


@both_forms
def test_the_publish_signals_are_sent_for_each_call(app, peek, send):
    task = app.task(ship)
    send(task, [("ann", 0)])  # a receiver counts also after the task's options were resolved
    seen = []

    def before(headers, **_):
        headers["trace"] = "7"
        seen.append(("before", len(peek(app))))

    def after(**_):
        seen.append(("after", len(peek(app))))

    signals.before_task_publish.connect(before)
    signals.after_task_publish.connect(after)
    try:
        send(task, [("ann", 1), ("bob", 2)])
    finally:
        signals.before_task_publish.disconnect(before)
        signals.after_task_publish.disconnect(after)

    assert seen == [("before", 1), ("before", 1), ("after", 3), ("after", 3)]
    assert [json.loads(message.headers).get("trace") for message in peek(app)] == [None, "7", "7"]


@both_forms
def test_in_eager_mode_the_calls_run_at_once(app, peek, send):
    app.conf.task_always_eager = True

    results = send(app.task(ship), [("ann", 1), ("bob", 2)])

    assert [result.get() for result in results] == [["ann", 1, ""], ["bob", 2, ""]]
    assert peek(app) == []


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_the_calls_that_a_task_sends_are_its_children(app, is_coroutine):
    @app.task(bind=True)
    def child(self, number):
        return [number, self.request.parent_id]

    def fan_out():
        return len(child.delay_many([(1,), (2,)]))

    async def afan_out():
        return len(await child.adelay_many([(1,), (2,)]))

    parent = app.task(afan_out if is_coroutine else fan_out)
    with Sandbox(app) as sandbox:
        result = parent.delay()

        assert result.get(timeout=5) == 2
        assert [one.get(timeout=5) for one in result.children] == [[1, result.id], [2, result.id]]
        sandbox.assert_sent(child, args=(2,))


class WithTenant(Task):
    def delay(self, *args):
        return super().delay("ann", *args)


class AlsoAwaited(WithTenant):
    async def adelay(self, *args):
        return await super().adelay("ann", *args)


@pytest.mark.parametrize("way", ["plain", "unique", "eager"])
@pytest.mark.parametrize("base", [WithTenant, AlsoAwaited])
def test_adelay_applies_an_override_of_delay_once(app, way, base):
    task = app.task(ship, base=base, unique_for=60 if way == "unique" else None)
    with Sandbox(app):
        app.conf.task_always_eager = way == "eager"
        assert asyncio.run(task.adelay(7)).get() == ["ann", 7, ""]


@pytest.mark.parametrize("method", ["delay", "adelay"])
def test_an_asynchronous_delay_that_calls_adelay_sends_once(app, peek, method):
    class Awaited(Task):
        async def delay(self, *args, **kwargs):
            return await self.adelay(*args, **kwargs)

    task = app.task(name="awaited", base=Awaited)(lambda number: None)
    result = asyncio.run(getattr(task, method)(1))

    assert [message.id for message in peek(app)] == [result.id]


def test_adelay_returns_what_a_replaced_delay_returns(app, peek, monkeypatch):
    task = app.task(ship)
    monkeypatch.setattr(task, "delay", lambda *args, **kwargs: (args, kwargs))

    assert asyncio.run(task.adelay("ann", order=7)) == (("ann",), {"order": 7})
    assert peek(app) == []


@pytest.mark.parametrize("way", ["plain", "unique", "eager"])
def test_adelay_many_reads_each_item_on_the_callers_thread_as_it_is_then(app, way):
    def items(cursor):
        lines = []
        for (number,) in cursor:
            lines[:] = [number]
            yield "ann", lines

    task = app.task(ship, unique_for=60 if way == "unique" else None)
    with Sandbox(app), closing(sqlite3.connect(":memory:")) as database:
        app.conf.task_always_eager = way == "eager"
        results = awaited(task, items(database.execute("VALUES (1), (2)")))
        assert [result.get() for result in results] == [["ann", [1], ""], ["ann", [2], ""]]


def test_a_patch_of_the_base_class_sees_each_call(app, monkeypatch):
    task = app.task(ship)
    task.delay_many([("ann", 0)])
    seen = []
    original = Task.apply_async

    def traced(self, args, kwargs):
        seen.append(args)
        return original(self, args, kwargs)

    monkeypatch.setattr(Task, "apply_async", traced)
    task.delay_many([("ann", 1), ("bob", 2)])

    assert seen == [("ann", 1), ("bob", 2)]


@pytest.mark.parametrize("feature", ["plain", "ignored", "priority", "time limit", "route"])
def test_a_message_from_the_template_is_that_of_the_full_path(app, peek, feature):
    options, settings = FEATURES[feature]
    app.conf.update(settings)
    task = app.task(ship, name="ship", **options)
    assert task._celeriac.resolved().template is not None

    # Any option leads to the full path, and this one changes nothing.
    expected = [task.apply_async(args, kwargs, add_to_parent=True) for args, kwargs in zip(ARGS, KWARGS, strict=True)]
    results = task.delay_many(ARGS, KWARGS)

    assert described(results, peek(app)) == described(expected, peek(app))


@pytest.mark.parametrize("send", [blocking, lambda task, args: in_a_batch(task, args, [{}] * len(args))])
@pytest.mark.parametrize("feature", ["fair", "ordered", "limit", "then by", "named limit"])
def test_each_call_gets_the_lane_of_its_own_key(app, feature, send):
    task = app.task(ship, name="ship", **FEATURES[feature][0])
    args = [(key, 1) for key in (*(1, True, 1.0, "1", None, (1, 2)) * 3, *range(1010), 1, 1009, 1009)]
    published = []
    app._celeriac.producer.broker()
    app._celeriac.producer.on_sent = published.extend

    with app.batch():
        expected = [task.apply_async(one, add_to_parent=True) for one in args]
    results = send(task, args)

    assert described(results, published) == described(expected, published)
    templates = task._celeriac.resolved().templates_by_key
    assert any(templates.values())
    assert len(templates) < 1000


@pytest.mark.parametrize("feature", ["plain", "priority", "fair", "limit"])
def test_the_templates_of_a_running_task_give_the_messages_of_the_full_path(app, feature):
    app.conf.task_inherit_parent_priority = True
    task = app.task(ship, name="ship", **FEATURES[feature][0])
    published = []
    app._celeriac.producer.broker()
    app._celeriac.producer.on_sent = published.extend

    @app.task(bind=True)
    def parent(self):
        expected = in_a_batch(task, ARGS, KWARGS)
        results = task.delay_many(ARGS, KWARGS)

        assert described(results, published) == described(expected, published)
        assert self.request.children == expected + results

    task.delay_many(ARGS, KWARGS)
    parent.apply(throw=True, priority=4, root_id="root")
    parent.apply(throw=True)
    last = task.delay_many(ARGS, KWARGS)[-1]

    assert {name: json.loads(published[-1].headers)[name] for name in ("root_id", "parent_id")} == {
        "root_id": last.id,
        "parent_id": None,
    }


def test_a_body_over_the_limit_is_refused_also_from_the_template(app):
    app.conf.task_body_bytes_max = 200

    with pytest.raises(EncodeError, match=r"the arguments of ship are \d+ bytes .* task_body_bytes_max"):
        app.task(ship, name="ship").delay_many([("ann", "x" * 200)])


# ---------------------------------------------------------------- options

LATER = datetime(2090, 1, 15, 9, tzinfo=timezone.utc)
OPTIONS = {
    "priority": {"priority": "high"},
    "eta": {"eta": LATER, "expires": LATER + timedelta(hours=1)},
    "countdown": {"countdown": 60, "expires": timedelta(hours=1)},
    "queue": {"queue": "other", "time_limit": 5, "soft_time_limit": 4},
    "exchange": {"exchange": "celery", "routing_key": "celery", "delivery_mode": 1, "countdown": 1},
    "unset": {"priority": None, "queue": None, "expires": None, "ignore_result": None},
    "ignored": {"ignore_result": True},
    "not ignored": {"ignore_result": False},
    "fair_key": {"fair_key": {"tenant": "ann"}},
    "order_key": {"order_key": "invoice"},
    "no template": {"headers": {"id": "own", "trace": 7}, "shadow": "shown", "serializer": "pickle"},
}


def made_or_refused(sandbox, send):
    """Return all that a send has made, with its exact times, or else its error."""
    first = len(sandbox.sent)
    try:
        results = send()
    except (TypeError, ValueError) as error:
        return repr(error), sandbox.sent[first:]

    sent = sandbox.sent[first:]
    times = [(each.countdown, each.expires) for each in sent], [result.destination for result in results]
    return described(results, [each.message for each in sent]), times


@pytest.mark.slow
@pytest.mark.parametrize("feature", sorted(FEATURES.keys() - {"delay"}))
def test_with_options_each_call_is_that_of_apply_async_in_a_batch(app, feature):
    task_options, settings = FEATURES[feature]
    app.conf.update(settings, accept_content=["json", "pickle"])
    task = app.task(ship, name="ship", **task_options)
    args, kwargs = ARGS * 2, KWARGS * 2

    def one_by_one(options):
        with app.batch():
            return [task.apply_async(*call, **options) for call in zip(args, kwargs, strict=True)]

    with Sandbox(app, now=LATER - timedelta(days=1)) as sandbox:
        for name, options in OPTIONS.items():
            expected = made_or_refused(sandbox, partial(one_by_one, options))
            for send in (blocking, awaited):
                assert made_or_refused(sandbox, partial(send, task, args, kwargs, **options)) == expected, name


def test_the_options_of_one_send_do_not_reach_the_next(app):
    task = app.task(ship, fair_by="tenant")
    with Sandbox(app) as sandbox:
        for options in ({}, {"priority": 3}, {}):
            task.delay_many([("ann", 1)] * 3, **options)

    assert [each.message.priority for each in sandbox.sent] == [None] * 3 + [3] * 3 + [None] * 3


@both_forms
def test_an_option_and_an_argument_may_have_one_name(app, send):
    task = app.task(name="ticket")(lambda priority, eta=None: None)
    with Sandbox(app) as sandbox:
        send(task, kwargs=[{"priority": "urgent"}] * 3, priority=3, countdown=5)
        sandbox.assert_sent(task, (), {"priority": "urgent"}, priority=3, countdown=5, times=3)


def test_a_countdown_counts_from_when_its_call_is_read(app):
    def slowly():
        for _ in range(3):
            yield from [("ann", 1)] * 3
            sandbox.clock.move_to(sandbox.clock.monotonic() + 10)

    with Sandbox(app, now=LATER) as sandbox:
        app.task(ship).delay_many(slowly(), countdown=60)

    assert [each.message.eta_at - LATER.timestamp() for each in sandbox.sent] == [60] * 3 + [70] * 3 + [80] * 3


def test_an_eta_from_the_real_clock_is_translated_in_a_sandbox(app):
    with Sandbox(app) as sandbox:
        sandbox.advance("1 day")
        app.task(ship).delay_many([("ann", 1)] * 3, eta=app.now() + timedelta(hours=1))

    assert [each.countdown for each in sandbox.sent] == pytest.approx([3600] * 3, abs=60)


def test_with_options_the_calls_of_a_task_are_its_children(app):
    child = app.task(name="child", bind=True)(lambda self: self.request.parent_id)
    parent = app.task(name="parent")(lambda: len(child.delay_many([()] * 3, countdown=5)))
    with Sandbox(app):
        result = parent.delay()
        assert result.get() == 3
        assert [one.get() for one in result.children] == [result.id] * 3


@both_forms
def test_with_options_eager_calls_run_at_once(app, send):
    app.conf.task_always_eager = True
    assert [result.get() for result in send(app.task(ship), [("ann", 1)] * 3, priority=3)] == [["ann", 1, ""]] * 3


@both_forms
@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"task_id": "one"}, TypeError, r"task_id identifies one call; .*app\.batch\(\)"),
        ({"MessageDeduplicationId": "one"}, TypeError, "MessageDeduplicationId identifies one call"),
        ({"note": "rush"}, TypeError, "note is not an option of a call. The task's arguments go into args and kwargs"),
        ({"priorty": 3}, TypeError, "did you mean 'priority'"),
        ({"eta": LATER.replace(tzinfo=None)}, ValueError, "has no time zone"),
        ({"countdown": "soon"}, TypeError, "not a number of seconds"),
        ({"countdown": 5}, TypeError, "missing a required argument: 'order'"),
    ],
)
def test_a_mistake_in_an_option_or_beside_one_sends_nothing(app, peek, send, options, error, text):
    with pytest.raises(error, match=text):
        send(app.task(ship), [("ann", 1)] * 3 + [("bob",)], **options)

    assert peek(app) == []


@both_forms
def test_options_are_refused_if_delay_is_overridden(app, peek, send):
    calls = iter([("ann", 1)])
    with pytest.raises(TypeError, match=r"override of delay; .*app\.batch\(\)"):
        send(app.task(ship, base=OwnDelay, unique_for=60), calls, priority=3)

    assert (peek(app), list(calls)) == ([], [("ann", 1)])


@both_forms
@pytest.mark.parametrize("commits", [True, False])
def test_the_option_transaction_sends_the_calls_at_its_commit(app, send, commits):
    sqlalchemy = pytest.importorskip("sqlalchemy")
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with Sandbox(app) as sandbox, engine.connect() as connection:
        connection.begin()
        send(app.task(ship), [("ann", 1)] * 3, transaction=connection, priority=3)
        assert sandbox.sent == []

        (connection.commit if commits else connection.rollback)()
        assert [each.message.priority for each in sandbox.sent] == [3] * 3 * commits
