"""Runs of durable tasks that have lost their lease, and writes that lose a race or their reply."""

import itertools

import pytest

from celeriac import durable
from celeriac._core.model.message import Requeue
from celeriac._core.wire.ipc import JobFrame
from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
from celeriac.adapters.sqlite.kv import SqliteKv
from celeriac.exceptions import BackendUnavailable
from celeriac.testing import Sandbox
from celeriac.worker.child.execute import JobSlot
from celeriac.worker.child.main import make_env
from support.signers import make_signer

WRITES_BEFORE_TIMEOUT = 4
"""The claim, the step, the suspension, and the claim of the timer."""
KEY = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="


def run_without_lease(sandbox, sent):
    """Run a message as a worker does whose outcome the broker will drop."""
    app = sandbox.app
    env = make_env(app._celeriac.worker_config(), app.tasks, lambda: False, sandbox.clock)
    return JobSlot(app.tasks, env).perform(JobFrame(1, 0, sent.message, 1, 0))


def make_order(app, did):
    child = app.task(name="child")(lambda: did.append("child"))
    after = app.task(name="after")(did.append)

    @app.task(durable=True)
    def order():
        durable.step("a", lambda: did.append("a") or "x" * 5000)
        try:
            value = durable.wait_for("go", timeout=10)
        except durable.WaitTimeout:
            value = "timeout"
        durable.call("child", child.s())
        durable.step("b", did.append, "b")
        return value

    return order.s().set(task_id="id") | after.s()


@pytest.mark.slow
@pytest.mark.parametrize("turns", range(0, 30, 2))
@pytest.mark.parametrize("message", [0, -1])
def test_a_run_that_was_frozen_before_its_start_loses_nothing_whenever_it_wakes(app, turns, message):
    did = []
    with Sandbox(app) as sandbox:
        make_order(app, did).delay()
        app.AsyncResult("id").notify("go", "event")
        polls = itertools.count()
        sandbox.run_until(lambda: [True] * (next(polls) >= turns), 1, None)
        run_without_lease(sandbox, [each for each in sandbox.sent if each.id == "id"][message])
        sandbox.advance("1 day")
    assert did == ["a", "child", "b", "event"]


def test_a_run_that_wakes_after_a_failure_leaves_the_task_to_its_retry(app):
    did = []

    @app.task(durable=True)
    def task():
        durable.sleep("first", 1)
        durable.step("fails once", lambda: did.append(1) or did[1])
        durable.sleep("second", 1)

    with Sandbox(app) as sandbox:
        result = task.delay()
        sandbox.advance(5)
        assert run_without_lease(sandbox, sandbox.sent[0]).state == "SKIPPED"
        app.operations.failures.retry(result.id)
        sandbox.advance(5)
        assert (result.state, did) == ("SUCCESS", [1, 1])


def test_a_run_that_is_taken_over_starts_no_further_step_and_releases_its_message(app):
    did, outcomes = [], []

    def slow():
        did.append("slow")
        if len(did) == 1:
            sandbox.clock.move_to(30)
            outcomes.append(run_without_lease(sandbox, sandbox.sent[0]))

    @app.task(durable=True)
    def task():
        try:
            durable.step("slow", slow)
        except BaseException:
            durable.step("handler", did.append, "handler")
        return durable.step("next", lambda: did.append("next") or 7)

    with Sandbox(app) as sandbox:
        result = task.delay()
        sandbox.drain()
        assert [run.state for run in sandbox.ran] == ["REJECTED"]
        assert not isinstance(outcomes[0].verdict, Requeue)
        assert (result.get(), sandbox.clock.monotonic()) == (7, pytest.approx(90, abs=0.1))
    assert did == ["slow", "slow", "next"]


@pytest.mark.slow
@pytest.mark.parametrize("write", range(1, 12))
@pytest.mark.parametrize("fault", ["lost reply", "event first", "event first and lost reply"])
def test_each_write_survives_an_event_before_it_and_the_loss_of_its_reply(app, monkeypatch, write, fault):
    did, won, writes, original = [], [], itertools.count(1), SqliteKv.compare_and_set

    def compare_and_set(store, *args):
        number = next(writes)
        if number == write and "event" in fault:
            is_accepted = app.AsyncResult("id").notify("go", "event")
            won.append(is_accepted and write <= WRITES_BEFORE_TIMEOUT)
        is_written = original(store, *args)
        if is_written and number >= write and "lost" in fault and "lost" not in won and len(won) == ("event" in fault):
            won.append("lost")
            raise BackendUnavailable("the reply was lost")
        return is_written

    monkeypatch.setattr(SqliteKv, "compare_and_set", compare_and_set)
    with Sandbox(app, schedules=False) as sandbox:
        make_order(app, did).delay()
        sandbox.advance("1 minute")
    assert won
    assert did == ["a", "child", "b", "event" if won[0] is True else "timeout"]


@pytest.mark.parametrize("settings", [{"result_serializer": "encrypted", "task_serializer": "encrypted"}, {}])
def test_the_journal_of_an_encrypted_task_holds_no_plain_value(app, settings):
    app.conf.update(encryption_keys=[KEY], accept_content=["json", "encrypted"], **settings)
    child = app.task(name="child")(lambda value: value)

    @app.task(durable=True, serializer="encrypted")
    def task(argument):
        values = [durable.step("page", str, argument * 1000)[:6], durable.step("a", str, argument)]
        values += [durable.call("child", child.s(argument)), durable.wait_for("go")]
        return values

    with Sandbox(app) as sandbox:
        result = task.delay("secret")
        for _ in range(2):
            result.notify("unread", "secret")
            store = app._celeriac.state_store.open("test")
            stored = [*store.get_many([*store.scan("")]), *(repr(each.message).encode() for each in sandbox.sent)]
            assert not [value for value in stored if b"secret" in value]
            sandbox.drain()
        result.notify("go", "secret")
        assert result.get() == ["secret"] * 4


def test_a_continuation_keeps_its_queue_priority_and_fair_lane(app):
    task = app.task(durable=True, name="task", fair_by="user")(lambda user: durable.wait_for("go"))
    with Sandbox(app) as sandbox:
        result = task.apply_async(["ann"], queue="orders", priority=7)
        sandbox.drain()
        result.notify("go")
        first, *later = [(each.message.queue, each.message.priority, each.message.lane) for each in sandbox.sent]
    assert later == [first, first]
    assert first[2].startswith("fair:")


def test_a_durable_task_takes_no_turn_in_an_ordered_lane(app):
    task = app.task(durable=True, name="task")(lambda: durable.wait_for("go"))
    with Sandbox(app), pytest.raises(ValueError, match="order_key cannot go with durable"):
        task.apply_async(order_key=1)


def test_the_copy_of_a_signed_continuation_is_still_valid(app, tmp_path, request):
    request.addfinalizer(enable_insecure_serializers)
    request.addfinalizer(lambda: unregister("auth"))
    app.conf.update(make_signer(tmp_path, "shop").settings())
    app.setup_security()
    child = app.task(name="child")(lambda value: value)
    task = app.task(durable=True, name="task")(lambda: durable.call("child", child.s(durable.wait_for("go"))))
    with Sandbox(app) as sandbox:
        result = task.delay()
        sandbox.drain()
        result.notify("go", 5)
        assert result.get(timeout=1) == 5
