"""Weights and `then_by`, with the sandbox as the worker."""

from __future__ import annotations

import json
from collections import Counter

import pytest
from msgspec.structs import replace

from celeriac import Celeriac, Limit
from celeriac._core.limits.lanes import SUBLANE_HEADER, SUBLANE_MAX, sublane_of
from celeriac._core.model.message import Message
from celeriac._core.model.stores.facts import BrokerFacts
from celeriac._core.rules.options import require_lanes
from celeriac.exceptions import NoEffectWarning, UnknownOption
from celeriac.testing import Sandbox

LIMITS = {
    "no limit": None,
    "a shared rate": [Limit("provider", rate="20/s")],
    "a concurrency for each": [Limit("each", max_concurrency=2, by="tenant")],
    "both": [Limit("provider", rate="20/s"), Limit("each", max_concurrency=2, by="tenant")],
}


@pytest.fixture
def app(tmp_path):
    with Celeriac("shares", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as made:
        yield made


def convert(tenant, upload="usual", page=0):
    return tenant


def recording_task(app, **options):
    """Return a task with nested turns, and the list of the tenant and the upload of each of its starts."""
    starts = []

    @app.task(fair_by="tenant", then_by="upload", shared=False, **options)
    def record(tenant, upload="usual"):
        starts.append((tenant, upload))

    return record, starts


def sublanes(sandbox, task):
    return [sublane_of(sent.message) for sent in sandbox.sent_of(task)]


# ---------------------------------------------------------------- the order


@pytest.mark.slow
@pytest.mark.parametrize("limits", LIMITS.values(), ids=LIMITS)
def test_a_key_gets_as_many_turns_as_its_weight_however_many_uploads_another_has(app, sandbox, limits):
    task, starts = recording_task(app, limits=limits)
    app.operations.queues.set_weight("tenant=paid", 3)
    for number in range(100):
        task.delay("free", number % 5)
        task.delay("paid")

    sandbox.advance(20)
    assert len(starts) == 200
    assert 57 <= Counter(tenant for tenant, _ in starts[40:120])["paid"] <= 63


@pytest.mark.slow
def test_a_new_weight_changes_the_calls_that_wait(app, sandbox):
    task, starts = recording_task(app, limits=LIMITS["a shared rate"])
    for tenant in ["paid", "free"] * 300:
        task.delay(tenant)
    sandbox.advance(2)

    app.operations.queues.set_weight("tenant=paid", 4)
    sandbox.advance(5)
    starts.clear()
    sandbox.advance(5)
    assert 76 <= Counter(tenant for tenant, _ in starts)["paid"] <= 84


@pytest.mark.slow
@pytest.mark.parametrize("limits", LIMITS.values(), ids=LIMITS)
def test_a_small_upload_passes_a_large_one_of_its_tenant(app, sandbox, limits):
    task, starts = recording_task(app, limits=limits)
    for upload in ["large"] * 200 + ["small"] * 3:
        task.delay("acme", upload)

    sandbox.advance(20)
    assert len(starts) == 203
    assert starts[:100].count(("acme", "small")) == 3


def test_a_priority_goes_before_weights_and_nested_turns(app, sandbox):
    task, starts = recording_task(app)
    app.operations.queues.set_weight("tenant=paid", 10)
    for tenant in ["paid", "free"] * 5:
        task.delay(tenant)
    task.apply_async(("free", "urgent"), priority="high")

    sandbox.drain()
    assert starts[0] == ("free", "urgent")


# ---------------------------------------------------------------- the sublane of a call


def test_equal_values_have_one_sublane_however_they_are_passed(app, sandbox):
    task = app.task(fair_by="tenant", then_by=("upload", "page"), shared=False)(convert)
    task.delay("a", 7)
    task.delay("b", "7", 0)
    task.s(page=0.0, upload=7.0, tenant="a").delay()
    task.delay("a", 7, 1)

    *equal, other = sublanes(sandbox, task)
    assert len(set(equal)) == 1
    assert other not in {0, *equal}


def test_calls_that_are_sent_together_have_the_sublanes_of_single_ones(app, sandbox):
    task = app.task(fair_by="tenant", then_by="upload", shared=False)(convert)
    calls = [("a", number % 3) for number in range(12)]
    for call in calls:
        task.delay(*call)
    task.delay_many(calls)

    found = sublanes(sandbox, task)
    assert found[:12] == found[12:]
    assert len(set(found)) == 3


def test_then_by_takes_a_field_and_refuses_a_value_that_is_no_key(app, sandbox):
    task = app.task(fair_by="tenant", then_by="upload.id", shared=False)(convert)
    task.delay("a", {"id": 1, "name": "one"})
    task.delay("a", {"id": 1, "name": "two"})
    assert len(set(sublanes(sandbox, task))) == 1

    with pytest.raises(TypeError, match=r"upload\.id is a dict"):
        task.delay("a", {"id": {}})


@pytest.mark.parametrize("upload", ["first", "second"])
@pytest.mark.parametrize("way", ["retry", "replace", "snooze"])
def test_the_next_run_has_the_sublane_of_its_own_arguments(app, sandbox, way, upload):
    @app.task(bind=True, fair_by="tenant", then_by="upload", shared=False)
    def task(self, tenant, upload, next_upload=None):
        if next_upload is None:
            return None
        if way == "replace":
            return self.replace(task.s(tenant, next_upload))
        if way == "snooze":
            return self.snooze(1, args=(tenant, next_upload))
        raise self.retry(args=(tenant, next_upload), countdown=1)

    task.delay("a", upload)
    task.delay("a", "first", upload)
    sandbox.advance(2)

    expected, _, found = sublanes(sandbox, task)
    assert found == expected


def test_a_task_without_then_by_inherits_no_sublane(app, sandbox):
    plain = app.task(name="plain", fair_by="tenant", shared=False)(convert)

    @app.task(bind=True, fair_by="tenant", then_by="upload", shared=False)
    def nested(self, tenant, upload):
        plain.apply_async((tenant,), headers={SUBLANE_HEADER: 7})
        return self.replace(plain.s(tenant))

    nested.delay("a", 1)
    sandbox.drain()
    assert sublanes(sandbox, plain) == [0, 0]


@pytest.mark.parametrize(
    ("value", "sublane"), [(17, 17), (9999, SUBLANE_MAX), (123456, 0), (-1, 0), (1.5, 0), ("7", 0), (None, 0)]
)
def test_any_header_gives_a_valid_sublane(value, sublane):
    message = Message("id", "task", "q", json.dumps({SUBLANE_HEADER: value}).encode(), b"", lane="a")
    assert sublane_of(message) == sublane
    assert sublane_of(replace(message, ordered=True)) == sublane_of(replace(message, lane="")) == 0


# ---------------------------------------------------------------- refusals


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"then_by": "upload"}, "then_by needs fair_by"),
        ({"then_by": "upload", "ordered_by": "tenant"}, "then_by needs fair_by"),
        ({"then_by": "uplaod", "fair_by": "tenant"}, "then_by: 'uplaod' is not a parameter"),
        ({"then_by": "tenant", "fair_by": ("tenant", "upload")}, "then_by: tenant is equal in all calls of one key"),
    ],
)
def test_then_by_is_refused_at_the_definition_where_it_cannot_work(app, options, text):
    with pytest.raises(ValueError, match=text):
        app.task(shared=False, lazy=False, **options)(convert)


def test_a_weight_on_a_task_or_a_call_is_refused(app, sandbox):
    task = app.task(fair_by="tenant", shared=False)(convert)
    ways = (
        lambda: app.task(name="other", fair_by="tenant", fair_weight=3, shared=False)(convert),
        lambda: task.apply_async(("a",), fair_weight=3),
        lambda: task.s("a").set(fair_weight=3).delay(),
        lambda: app.send_task(task.name, ("a",), fair_weight=3),
    )
    for way in ways:
        with pytest.raises(UnknownOption, match=r"queues\.set_weight"):
            way()
    sandbox.assert_not_sent()


def test_a_broker_that_shares_in_its_own_way_warns_only_of_then_by(app):
    facts: BrokerFacts = replace(app._celeriac.make_broker().facts, lanes="fair")
    require_lanes(facts, "task", is_ordered=False, is_nested=False)
    with pytest.warns(NoEffectWarning, match="then_by has no effect"):
        require_lanes(facts, "task", is_ordered=False, is_nested=True)
