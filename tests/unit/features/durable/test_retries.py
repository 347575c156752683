"""The retries, time limits and idempotency keys of single steps, and of calls."""

import asyncio
from contextlib import suppress
from datetime import datetime, timedelta, timezone

import pytest

from celeriac import Celeriac, durable, group
from celeriac.exceptions import ChordError, JournalLost, NoEffectWarning, SoftTimeLimitExceeded
from celeriac.testing import Sandbox
from support.waiting import SCALE

RETRIED = {"autoretry_for": (ConnectionError,), "max_retries": 2, "default_retry_delay": 10}
DAY_S = 86400


@pytest.mark.parametrize(
    ("task_options", "step_options", "times_s"),
    [
        ({}, {}, [0]),
        (RETRIED, {}, [0, 10, 20]),
        ({}, RETRIED, [0, 10, 20]),
        (RETRIED, {"max_retries": 0}, [0]),
        (RETRIED, {"autoretry_for": (KeyError,)}, [0]),
        (RETRIED, {"dont_autoretry_for": (ConnectionError,)}, [0]),
        (RETRIED, {"retry_backoff": 2, "retry_jitter": False, "retry_backoff_max": 5, "max_retries": 3}, [0, 2, 6, 11]),
        ({**RETRIED, "retry_backoff": True}, {"default_retry_delay": 7}, [0, 7, 14]),
        ({**RETRIED, "retry_kwargs": {"max_retries": 1, "countdown": 3}}, {}, [0, 3]),
        ({**RETRIED, "retry_kwargs": {"max_retries": 1, "countdown": 3}}, {"max_retries": 2}, [0, 3, 6]),
        ({**RETRIED, "default_retry_delay": 2 * DAY_S}, {"max_retries": 1}, [0, 2 * DAY_S]),
    ],
)
def test_the_body_sees_an_error_once_when_the_retries_are_used_up(
    app, sandbox, did, task_options, step_options, times_s
):
    def ship():
        did(round(sandbox.clock.monotonic()), ConnectionError())

    @app.task(durable=True, **task_options)
    def task():
        try:
            durable.step(durable.Step("ship", **step_options), ship)
        except ConnectionError:
            durable.step("refund", did, "refund")
            raise

    with pytest.raises(ConnectionError):
        task.delay().get()
    assert did == [*times_s, "refund"]
    assert [run.state for run in sandbox.ran] == ["RETRY"] * (len(times_s) - 1) + ["FAILURE"]


def test_a_task_fails_with_the_original_error_and_a_retry_by_hand_gives_the_step_its_retries_again(app, sandbox, did):
    def ship():
        raise did("ship") or ConnectionError() from KeyError("cause")

    result = app.task(durable=True, name="task", **RETRIED)(lambda: durable.step("ship", ship)).delay()
    sandbox.advance(60)
    assert "KeyError: 'cause'" in result.traceback
    assert "in ship" in result.traceback
    assert "in <lambda>" in result.traceback
    app.operations.failures.retry(result.id)
    sandbox.advance(60)
    assert len(did) == 6


@pytest.mark.filterwarnings("error::celeriac.exceptions.NoEffectWarning")
@pytest.mark.parametrize(
    ("step_options", "arguments", "times_s"),
    [
        ({}, {}, [0, 10, 20]),
        ({}, {"countdown": 3}, [0, 3, 6]),
        ({}, {"countdown": 2 * DAY_S, "max_retries": 1}, [0, 2 * DAY_S]),
        ({"max_retries": 3, "default_retry_delay": 7}, {}, [0, 7, 14, 21]),
        (RETRIED, {"max_retries": 1}, [0, 10]),
    ],
)
def test_retry_in_a_step_follows_its_arguments_and_then_the_steps_options(
    app, sandbox, did, step_options, arguments, times_s
):
    def ship():
        did(round(sandbox.clock.monotonic()))
        raise task.retry(exc=ConnectionError(), **arguments)

    @app.task(durable=True, bind=True, max_retries=2, default_retry_delay=10)
    def task(self):
        try:
            return durable.step(durable.Step("ship", **step_options), ship)
        except Exception as error:
            return repr(error)

    assert (task.delay().get(), did) == ("ConnectionError()", times_s)


def test_retry_in_a_step_takes_a_time_and_call_options(app, sandbox):
    def ship():
        if not task.request.retries:
            raise task.retry(eta=datetime.now(timezone.utc) + timedelta(hours=5), priority=7)
        return [round(sandbox.clock.monotonic() / 3600), task.request.delivery_info["priority"]]

    task = app.task(durable=True, name="task")(lambda: durable.step("ship", ship))
    assert task.delay().get() == [5, 7]


@pytest.mark.parametrize("way", ["delay", "apply", "__call__"])
def test_an_item_that_catches_its_retry_is_repeated_and_the_next_has_a_new_count(app, sandbox, did, way):
    def pages(cursor):
        for page in range(cursor or 0, 3):
            did(page)
            if not task.request.retries:
                with suppress(Exception):
                    task.retry()
            yield page + 1

    task = app.task(durable=True, name="task", max_retries=1)(lambda: durable.loop("pages", pages))
    getattr(task, way)()
    sandbox.advance("1 hour")
    assert did == [0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize("kind", ["steps", "loop"])
@pytest.mark.parametrize(
    ("setting", "options", "states", "page_count"),
    [
        ("task_time_limit", {}, ["SUSPENDED", "SUSPENDED", "SUCCESS"], 5),
        ("task_soft_time_limit", {}, ["SUSPENDED", "SUSPENDED", "SUCCESS"], 5),
        ("task_time_limit", {"soft_time_limit": 95}, ["FAILURE"], 3),
    ],
)
def test_only_a_tasks_own_time_limit_bounds_a_series_of_steps(app, did, kind, setting, options, states, page_count):
    app.conf[setting] = 100

    def read(page):
        sandbox.advance(30)
        return did(page, page + 1)

    @app.task(durable=True, **options)
    def task():
        if kind == "loop":
            durable.loop("pages", lambda cursor: map(read, range(cursor or 0, 5)))
        else:
            for page in range(5):
                durable.step("page", read, page)

    with Sandbox(app) as sandbox:
        task.delay().get(propagate=False)
        assert ([run.state for run in sandbox.ran], did) == (states, [*range(page_count)])


def test_the_handler_of_the_apps_soft_limit_stays_in_its_run(app):
    app.conf.task_soft_time_limit = 100

    @app.task(durable=True)
    def task():
        durable.step("begin", int)
        try:
            sandbox.advance(200)
        except SoftTimeLimitExceeded:
            durable.step("save", int)

    with Sandbox(app) as sandbox:
        task.delay().get()
        assert [run.state for run in sandbox.ran] == ["SUCCESS"]


def test_a_retry_lets_concurrent_steps_end(app, sandbox, did):
    @app.task(durable=True, **RETRIED)
    async def task():
        slow = durable.astep("slow", did.later, "slow", 1, 3)
        flaky = durable.astep("flaky", did.later, "flaky", 2 if did else ConnectionError())
        return await asyncio.gather(slow, flaky)

    assert (task.delay().get(), did) == ([1, 2], ["flaky", "slow", "flaky"])


def test_a_step_that_the_body_has_cancelled_does_not_run_in_a_replay(app, sandbox, did):
    async def slow():
        did("slow")
        await asyncio.Event().wait()

    @app.task(durable=True)
    async def task():
        try:
            await asyncio.wait_for(durable.astep("slow", slow), 0.5 * SCALE)
        except asyncio.TimeoutError:
            await durable.asleep("nap", 1)
            return "too slow"

    assert (task.delay().get(), did) == ("too slow", ["slow"])


def test_a_step_has_a_time_limit_of_its_own_for_each_attempt(app, sandbox, did):
    step = durable.Step("slow", soft_time_limit=30, autoretry_for=(SoftTimeLimitExceeded,), default_retry_delay=1)

    def slow():
        did("attempt")
        sandbox.advance(40 if len(did) == 1 else 20)
        return "in time"

    task = app.task(durable=True, name="task", soft_time_limit=10)(lambda: durable.step(step, slow))
    assert (task.delay().get(), len(did)) == ("in time", 2)


def test_a_task_whose_journal_is_lost_during_a_step_or_before_a_retry_does_not_start_over(app, sandbox, did):
    def lose_journals():
        store = app._celeriac.state_store.open("test")
        store.delete_many([*store.scan("durable:")])

    @app.task(durable=True, **RETRIED)
    def task(moment):
        durable.step("charge", did, moment)
        durable.step("ship", lose_journals if moment == "in a step" else lambda: did("ship", ConnectionError()))

    results = [task.delay("in a step"), task.delay("before a retry")]
    sandbox.drain()
    lose_journals()
    sandbox.advance(600)
    assert [type(each.result) for each in results] == [JournalLost, JournalLost]
    assert did == ["in a step", "before a retry", "ship"]


def test_a_key_is_the_same_in_every_attempt_and_differs_between_uses_and_tasks(app, sandbox, did):
    def charge(key):
        assert durable.key("charge") == key
        did(key, None if key in did else ConnectionError())

    def body():
        for _ in range(2):
            durable.step("charge", charge, durable.key("charge"))

    for name, task_id in [("one", "a"), ("one", "b"), ("other", "a")]:
        task = app.tasks.get(name) or app.task(durable=True, name=name, **RETRIED)(body)
        task.apply_async(task_id=task_id)
        sandbox.advance(60)
    assert did[::2] == did[1::2]
    assert len(set(did)) == 6


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"retries": 3}, TypeError, "no option retries; its options are .*max_retries"),
        ({"time_limit": 3}, TypeError, "no option time_limit; .*soft_time_limit"),
        ({"autoretry_for": "OSError"}, TypeError, "not an exception class"),
        ({"max_retries": -1}, ValueError, "max_retries=-1"),
        ({"soft_time_limit": 0}, ValueError, "soft_time_limit=0"),
        ({"default_retry_delay": "5s"}, TypeError, "number of seconds"),
        ({"retry_kwargs": 3}, TypeError, "not a dict"),
    ],
)
def test_a_wrong_option_of_a_step_is_refused_at_its_definition(options, error, text):
    with pytest.raises(error, match=f"step 'ship': .*{text}"):
        durable.Step("ship", **options)


def test_retry_options_without_errors_to_retry_are_reported(app):
    task = app.task(durable=True, name="task")(lambda: durable.step(durable.Step("a", max_retries=5), int))
    with pytest.warns(NoEffectWarning, match="max_retries has no effect; .*autoretry_for"):
        task()


# Calls


def members(app, did, outages):
    """Return a group whose member n fails `outages[n]` times."""

    @app.task
    def label(number: int) -> tuple[int]:
        return did(number, ConnectionError(number) if did.count(number) < outages[number] else (number,))

    return group(label.s(number) for number in range(len(outages)))


@pytest.mark.parametrize("way", ["delay", "apply"])
def test_only_the_failed_members_of_a_group_are_sent_again(app, sandbox, did, way):
    labels = members(app, did, [0, 1, 2])
    task = app.task(durable=True, name="task", **RETRIED)(lambda: repr(durable.call("labels", labels)))
    assert getattr(task, way)().get() == "[(0,), (1,), (2,)]"
    assert did == [0, 1, 2, 1, 2, 2]


@pytest.mark.parametrize("way", ["delay", "apply"])
def test_a_call_that_does_not_propagate_returns_the_errors_that_remain_after_the_retries(app, sandbox, did, way):
    labels = members(app, did, [0, 1, 9])

    @app.task(durable=True, **RETRIED)
    def task():
        outcomes = durable.call("all", labels, propagate=False), durable.call("one", labels.tasks[2], propagate=False)
        durable.sleep("nap", 1)
        return repr(outcomes)

    assert getattr(task, way)().get() == "([(0,), (1,), ConnectionError(2)], ConnectionError(2))"
    assert did.count(2) == 6


def test_a_call_that_keeps_failing_raises(app, sandbox, did):
    labels = members(app, did, [0, 9])
    with pytest.raises(ChordError, match=r"ConnectionError\(1\)"):
        app.task(durable=True, name="task", **RETRIED)(lambda: durable.call("labels", labels)).delay().get()
    assert did == [0, 1, 1, 1]


def test_a_called_durable_task_resumes_when_its_caller_retries_it(app, sandbox, did):
    @app.task(durable=True)
    def child():
        durable.step("charge", did, "charge")
        durable.step("ship", did, "ship", None if "ship" in did else ConnectionError())

    app.task(durable=True, name="task", **RETRIED)(lambda: durable.call("child", child.s())).delay().get()
    assert did == ["charge", "ship", "ship"]


def test_a_call_that_times_out_revokes_the_members_that_have_not_ended(app, sandbox, did):
    child = app.task(name="child")(did.append)

    @app.task(durable=True)
    def task():
        with pytest.raises(durable.WaitTimeout, match="its tasks have not ended in time"):
            durable.call("both", group(child.s("quick"), child.s("slow").set(countdown=100)), timeout=50)
        return round(sandbox.clock.monotonic())

    assert task.delay().get() == 50
    sandbox.advance(100)
    assert did == ["quick"]


@pytest.mark.slow
@pytest.mark.parametrize(("days", "expected"), [(45, 45), (100, 90)])
def test_a_long_call_of_a_group_ends_with_its_members_or_at_the_limit(app: Celeriac, sandbox, days, expected):
    child = app.task(durable=True, name="child")(lambda days: durable.sleep("nap", days * DAY_S))
    both = group(child.s(0), child.s(days))
    result = app.task(durable=True, name="task")(lambda: durable.call("both", both)).delay()
    value = result.get(propagate=False)
    assert round(sandbox.clock.monotonic() / DAY_S) == expected
    assert value == [None, None] if expected == days else isinstance(value, durable.WaitTimeout)


@pytest.mark.parametrize(("tracks_start", "state"), [(False, "PENDING"), (True, "STARTED")])
def test_a_task_is_no_longer_in_retry_once_its_step_has_succeeded(app, sandbox, did, tracks_start, state):
    @app.task(durable=True, autoretry_for=(KeyError,), default_retry_delay=10, track_started=tracks_start)
    def task():
        durable.step("a", did, "a", None if did else KeyError())
        durable.wait_for("go")

    result = task.delay()
    sandbox.advance(5)
    assert result.state == "RETRY"
    sandbox.advance(10)
    assert result.state == state


@pytest.mark.parametrize("way", ["delay", "apply"])
@pytest.mark.parametrize("kind", ["step", "call"])
def test_the_key_of_an_absent_step_is_not_given_to_two_others(app, sandbox, did, way, kind):
    pay = app.task(name="pay")(lambda headers: did(headers["key"]))

    @app.task(durable=True)
    def task():
        for number in range(3):
            signature = pay.s(headers={"key": f"shop-{durable.key('pay')}"})
            getattr(durable, kind)(f"pay {number}", *([signature] if kind == "call" else [did, signature.kwargs]))
            durable.sleep("nap", 1)

    with pytest.raises(RuntimeError, match=r"'pay 1'.* same idempotency key as 'pay 0'"):
        getattr(task, way)().get()
    assert len(did) == 1


def test_a_key_may_be_stored_before_its_step_and_other_uses_are_logged(app, sandbox, did, caplog):
    @app.task(durable=True)
    def task():
        for name in ("store", "charge"):
            durable.step(name, did, durable.key("charge"))
        durable.step("pay 1", lambda: durable.key("pay"))

    task.delay().get()
    assert did[0] == did[1]
    assert "asks for durable.key('pay') in the step 'pay 1'" in caplog.text
    assert "has asked for the keys of ['pay'], but ran no such step" in caplog.text
