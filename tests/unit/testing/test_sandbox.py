"""The sandbox: an app and its worker in one test, on a clock that the test moves."""

from __future__ import annotations

import asyncio
import time
from datetime import datetime, timedelta, timezone
from unittest.mock import ANY

import pytest

from celeriac import Celeriac, Task, chain, exceptions, group
from celeriac.exceptions import SoftTimeLimitExceeded, TaskRevokedError, WorkerLostError
from celeriac.operations import WaitingFilter
from celeriac.testing import Sandbox


@pytest.fixture
def app():
    with Celeriac("sandboxed", broker="redis://nobody.invalid", set_as_current=False) as app:
        yield app


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as sandbox:
        yield sandbox


def names(runs):
    return [(run.task.rpartition(".")[2], run.state) for run in runs]


# ---------------------------------------------------------------- running


def test_tasks_run_only_on_drain(app, sandbox):
    done = []

    @app.task
    def note(value):
        done.append(value)
        return value * 2

    result = note.delay(1)
    note.delay(value=2)
    assert (done, result.state) == ([], "PENDING")
    assert names(sandbox.drain()) == [("note", "SUCCESS"), ("note", "SUCCESS")]
    assert [(run.args, run.kwargs) for run in sandbox.ran] == [((1,), {}), ((), {"value": 2})]
    assert (done, result.get()) == ([1, 2], 2)
    assert sandbox.drain() == []


def test_a_sandbox_captures_the_calls_of_an_app_that_was_closed_before():
    app = Celeriac("again", broker="memory://again", task_always_eager=True, set_as_current=False)
    add = app.task(lambda x, y: x + y, name="add")
    add.delay(1, 2)
    app.close()
    assert add.delay(1, 2).get() == 3
    with Sandbox(app) as sandbox:
        add.delay(1, 2)
        assert [one.task for one in sandbox.sent] == ["add"]


def test_arguments_and_results_pass_the_wire_as_in_production(app, sandbox):
    @app.task
    def echo(value):
        return value

    assert echo.delay((1, {2: "a"})).get() == [1, {"2": "a"}]
    with pytest.raises(Exception, match="object"):
        echo.delay(object())


def test_get_runs_the_task_that_it_waits_for(app, sandbox):
    @app.task
    def add(x, y):
        return x + y

    assert add.delay(2, 3).get(timeout=10) == 5
    workflow = chain(add.s(1, 1), add.s(10))
    assert workflow.apply_async().get() == 12
    assert sorted(group(add.s(i, i) for i in range(3)).apply_async().get()) == [0, 2, 4]


def test_a_task_that_waits_for_another_one_gives_it_a_slot(app, sandbox):
    @app.task
    def inner(x):
        return x + 1

    @app.task
    def outer(x):
        return inner.delay(x).get(disable_sync_subtasks=False) * 10

    assert outer.delay(1).get() == 20


def test_a_wait_that_can_never_end_raises(app, sandbox):
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("unknown").get(timeout=3600)
    with pytest.raises(RuntimeError, match="would never end"):
        app.AsyncResult("unknown").get()


def test_coroutines_run_and_may_be_awaited(app, sandbox):
    @app.task
    async def double(x):
        await asyncio.sleep(0)
        return 2 * x

    assert double.delay(2).get() == 4

    async def test():
        result = await double.adelay(3)
        double.delay(4)
        runs = sandbox.drain()
        return await result, len(runs)

    assert asyncio.run(test()) == (6, 2)


@pytest.mark.parametrize("is_awaited", [False, True], ids=["get", "await"])
@pytest.mark.parametrize(
    ("how", "value", "elapsed_s"),
    [
        ("await", 1, 0),
        ("countdown", 1, 60),
        ("gather", [0, 1], 0),
        ("group", [0, 1], 0),
        ("nested", 1, 0),
        ("advance", None, 60),
    ],
)
def test_a_coroutine_task_may_wait(app, sandbox, is_awaited, how, value, elapsed_s):
    @app.task
    def echo(value):
        return value

    @app.task(time_limit=3600)
    async def outer(how):
        if how == "gather":
            return await asyncio.gather(*[echo.delay(number).aget() for number in range(2)])
        if how == "group":
            return await group(echo.s(number) for number in range(2)).delay()
        if how == "nested":
            return await outer.delay("await")
        if how == "advance":
            sandbox.advance(60)
            return None
        return await (await echo.aapply_async((1,), countdown=60 if how == "countdown" else None))

    result = outer.delay(how)
    assert (asyncio.run(result.aget()) if is_awaited else result.get()) == value
    assert sandbox.clock.monotonic() == pytest.approx(elapsed_s, abs=1)


def test_a_coroutine_may_wait_for_what_another_one_sends_later(app, sandbox):
    @app.task
    def echo(value):
        return value

    async def test():
        waits = asyncio.ensure_future(app.AsyncResult("known").aget())
        await asyncio.sleep(0.02)
        await echo.aapply_async((5,), task_id="known")
        return await waits

    assert asyncio.run(test()) == 5


def test_a_task_that_sends_itself_endlessly_raises_an_error(app, sandbox, monkeypatch):
    monkeypatch.setattr("celeriac.testing.sandbox._RUNS_MAX", 50)

    @app.task
    def again():
        again.delay()

    again.delay()
    with pytest.raises(RuntimeError, match="more than 50 runs"):
        sandbox.drain()


# ---------------------------------------------------------------- time


def test_delayed_tasks_run_in_the_order_of_their_times(app, sandbox):
    seen = []

    @app.task
    def note(name):
        seen.append((name, sandbox.clock.monotonic()))

    note.apply_async(("week",), countdown=7 * 86400)
    note.apply_async(("hour",), countdown=3600)
    note.apply_async(("second",), countdown=1)
    assert sandbox.drain() == []
    sandbox.advance("59 minutes, 59 s")
    assert [name for name, _ in seen] == ["second"]
    sandbox.advance(1)
    assert seen[-1] == ("hour", 3600)
    sandbox.advance("2 weeks")
    assert seen == [("second", 1), ("hour", 3600), ("week", 7 * 86400)]


def test_retries_come_after_their_backoff(app, sandbox):
    tried = []

    @app.task(bind=True, autoretry_for=(OSError,), retry_backoff=10, retry_jitter=False, max_retries=3)
    def fetch(self):
        tried.append(sandbox.clock.monotonic())
        raise OSError("away")

    result = fetch.delay()
    sandbox.drain()
    assert (tried, result.state) == ([0], "RETRY")
    sandbox.advance("1 hour")
    assert (tried, result.state) == ([0, 10, 30, 70], "FAILURE")


def test_an_eta_is_relative_to_the_clock_that_the_code_under_test_reads(app, sandbox):
    seen = []

    @app.task
    def first():
        second.apply_async(
            eta=datetime.now(timezone.utc) + timedelta(days=1), expires=datetime.now(timezone.utc) + timedelta(days=2)
        )

    @app.task
    def second():
        seen.append(sandbox.clock.monotonic())

    first.apply_async(eta=datetime.now(timezone.utc) + timedelta(days=3))
    assert sandbox.advance("2 days 23 hours") == []
    sandbox.advance("1 hour")
    assert seen == []
    sandbox.advance("1 day")
    assert seen == [4 * 86400]


def test_a_short_delay_before_sending_does_not_shift_an_eta(app, sandbox):
    seen = []

    @app.task
    def note():
        seen.append(sandbox.clock.monotonic())

    for ahead_s in (60, 0.25):
        point = datetime.now(timezone.utc) + timedelta(seconds=ahead_s)
        if ahead_s == 60:
            time.sleep(0.05)
        note.apply_async(eta=point)
    sandbox.advance("1 minute")
    assert seen[0] <= 0.25
    assert seen[1:] == [60]


@pytest.mark.posix("needs time.tzset")
def test_for_celery_a_naive_point_in_time_is_in_utc_on_any_machine(app, sandbox, monkeypatch):
    monkeypatch.setattr(app._celeriac, "follows_celery", True)
    work = app.task(name="work")(lambda: None)
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    try:
        moment = datetime.now(timezone.utc).replace(tzinfo=None) + timedelta(hours=1)
        work.apply_async(eta=moment, expires=moment)
        sent = sandbox.assert_sent(work, eta=moment, expires=moment)
        assert 3500 < sent.countdown <= 3600
    finally:
        monkeypatch.undo()
        time.tzset()


def test_advancing_the_clock_expires_tasks_and_results(app, sandbox):
    app.conf.result_expires = 3600

    @app.task
    def work():
        return "done"

    kept, late = work.delay(), work.apply_async(countdown=120, expires=60)
    sandbox.advance("3 minutes")
    assert kept.get() == "done"
    with pytest.raises(TaskRevokedError):
        late.get()
    sandbox.advance("1 hour")
    assert app.AsyncResult(kept.id).state == "PENDING"


def test_a_task_over_its_soft_limit_gets_the_exception_where_time_passes(app, sandbox):
    seen = []

    @app.task(soft_time_limit=60)
    def slow():
        try:
            sandbox.advance("2 minutes")
        except SoftTimeLimitExceeded:
            seen.append(sandbox.clock.monotonic())
            return "cut short"

    assert slow.delay().get() == "cut short"
    assert seen == [60]


def test_a_coroutine_can_wait_for_a_result_on_another_thread(app, sandbox):
    @app.task
    async def count_down(number):
        return number and 1 + await asyncio.to_thread(count_down.delay(number - 1).get, disable_sync_subtasks=False)

    assert count_down.delay(2).get() == 2


def test_a_task_over_its_hard_limit_fails(app, sandbox):
    @app.task(time_limit=60)
    def slow():
        sandbox.advance("2 minutes")
        return "never"

    result = slow.delay()
    sandbox.drain()
    assert (result.state, type(result.result).__name__) == ("FAILURE", "TimeLimitExceeded")


def test_other_tasks_run_after_a_coroutine_has_passed_its_hard_limit_without_awaiting(app, sandbox):
    @app.task(time_limit=60)
    async def slow():
        sandbox.advance("2 minutes")

    @app.task
    def other():
        return "ran"

    slow.delay()
    sandbox.drain()
    assert other.delay().get(timeout=10) == "ran"


def test_the_time_limit_of_a_task_does_not_interrupt_an_older_batch_that_runs_meanwhile(app, sandbox):
    starts = []

    @app.batch_task(size=2, wait=1)
    def store(items):
        starts.append(items)
        sandbox.advance(120)

    @app.task(time_limit=60)
    def slow():
        sandbox.advance(2)

    stored = store.delay("row")
    sandbox.drain()
    slow.delay()
    stored.get(timeout=600)
    assert len(starts) == 1


@pytest.mark.parametrize("said", ["", "3 fortnights", "soon", "3", -1, "1 day ago"])
def test_an_invalid_duration_is_refused(sandbox, said):
    with pytest.raises(ValueError, match="duration"):
        sandbox.advance(said)


def test_advance_accepts_durations_in_many_forms(sandbox):
    for said in ("1h 30m", "90 minutes", "1.5 hours", timedelta(minutes=90), 5400, "1 hour and 30 minutes"):
        before = sandbox.clock.monotonic()
        sandbox.advance(said)
        assert sandbox.clock.monotonic() - before == 5400, said


# ---------------------------------------------------------------- crashes


@pytest.mark.parametrize(
    ("point", "bodies"),
    [("before_body", 1), ("after_body", 2), ("before_commit", 2), ("after_commit", 1)],
)
def test_a_task_whose_process_dies_is_run_again_unless_all_was_committed(app, sandbox, point, bodies):
    ran = []

    @app.task
    def work():
        ran.append(1)
        return "done"

    sandbox.crash_at(point)
    assert work.delay().get() == "done"
    assert len(ran) == bodies


def test_a_process_may_die_as_the_body_calls_something(app, sandbox, monkeypatch):
    calls = []
    monkeypatch.setattr(time, "ctime", lambda: calls.append("charged"))

    @app.task
    def pay():
        calls.append("began")
        time.ctime()

    sandbox.crash_at("in_body", pay, calling="time.ctime")
    pay.delay()
    assert names(sandbox.drain()) == [("pay", "CRASHED"), ("pay", "SUCCESS")]
    assert calls == ["began", "began", "charged"]


def test_a_task_that_kills_its_process_each_time_becomes_a_dead_letter(app, sandbox):
    @app.task
    def poison():
        sandbox.kill()

    result = poison.delay()
    runs = sandbox.advance("1 minute")
    assert names(runs) == [("poison", "CRASHED")] * 3
    assert [letter.message.id for letter in sandbox.dead()] == [result.id]
    with pytest.raises(WorkerLostError):
        result.get()


def test_a_task_cannot_survive_a_simulated_kill_by_catching_it(app, sandbox):
    deaths = []

    @app.task
    def stubborn():
        if not deaths:
            deaths.append(1)
            try:
                sandbox.kill()
            except BaseException:
                return "survived"
        return "again"

    assert stubborn.delay().get() == "again"


def test_tasks_sent_before_a_crash_stay_sent_and_are_sent_again_by_the_rerun(app, sandbox):
    @app.task
    def first():
        second.delay()

    @app.task
    def second():
        pass

    sandbox.crash_at("after_body", first)
    first.delay()
    assert names(sandbox.drain()).count(("second", "SUCCESS")) == 2


def test_some_runs_may_pass_before_the_crash(app, sandbox):
    @app.task
    def work(number):
        pass

    sandbox.crash_at("after_body", after=2)
    for number in range(4):
        work.delay(number)
    assert [state for _, state in names(sandbox.drain())] == ["SUCCESS", "SUCCESS", "CRASHED", "SUCCESS", "SUCCESS"]


def test_a_crash_that_never_came_fails_the_test(app):
    with pytest.raises(AssertionError, match="after_body"), Sandbox(app) as sandbox:
        sandbox.crash_at("after_body")


def test_an_invalid_crash_point_is_refused(sandbox):
    with pytest.raises(ValueError, match="before_body"):
        sandbox.crash_at("sometime")
    with pytest.raises(ValueError, match="calling"):
        sandbox.crash_at("in_body")
    with pytest.raises(ValueError, match="cannot be found"):
        sandbox.crash_at("in_body", calling="time.nothing")


# ---------------------------------------------------------------- what was sent


def test_assert_sent_matches_arguments_and_options(app, sandbox):
    @app.task
    def charge(user, amount, note=None):
        pass

    charge.apply_async((7, (1, 2)), {"note": "x"}, countdown=60, queue="slow", headers={"tenant": "a"})
    sent = sandbox.assert_sent(charge, (7, (1, 2)), {"note": ANY}, queue="slow", countdown=60, headers={"tenant": "a"})
    sandbox.assert_sent("charge" if False else charge.name, times=1)
    sandbox.assert_not_sent(charge, args=(8,))
    assert sent.headers["task"] == charge.name
    assert b'"note":"x"' in sent.body.replace(b" ", b"")


@pytest.mark.parametrize("passed", [((7, 30), {}), ((7,), {"amount": 30}), ((), {"user": 7, "amount": 30, "note": ""})])
def test_arguments_match_however_they_were_passed(app, sandbox, passed):
    @app.task(bind=True)
    def charge(self, user, amount=1, note=""):
        pass

    charge.apply_async(*passed)
    for task in (charge, charge.name, None):
        for args, kwargs in [((7,), None), ((7, ANY, ""), None), (None, {"user": 7}), ((7,), {"amount": 30})]:
            sandbox.assert_sent(task, args, kwargs, times=1)
            with pytest.raises(AssertionError, match="was sent"):
                sandbox.assert_not_sent(task, args, kwargs)
        for args, kwargs in [((30,), None), (None, {"note": "x"}), ((7,), {}), ((), {"amount": 30})]:
            sandbox.assert_not_sent(task, args, kwargs)
    with pytest.raises(TypeError, match="unexpected keyword argument 'usr'"):
        sandbox.assert_not_sent(charge, kwargs={"usr": 7})


@pytest.mark.parametrize("name", ["variadic", "changed", "unknown"])
def test_arguments_without_a_parameter_match_as_they_were_passed(app, sandbox, name):
    app.task(name="variadic")(lambda *args, **kwargs: None)
    app.task(name="changed")(lambda only: None)
    app.send_task(name, (1, 2), {"to": 3})
    sandbox.assert_sent(name, (1, 2))
    sandbox.assert_sent(name, kwargs={"to": 3})
    for args, kwargs in [((1,), None), ((), None), (None, {})]:
        sandbox.assert_not_sent(name, args, kwargs)


def test_a_failed_assert_sent_lists_the_messages_that_were_sent(app, sandbox):
    @app.task
    def charge(user):
        pass

    @app.task
    def refund(user):
        pass

    refund.delay(1)
    charge.apply_async((7,), countdown=60)
    with pytest.raises(AssertionError) as raised:
        sandbox.assert_sent(charge, (8,), queue="slow")
    text = str(raised.value)
    assert "charge with args=(8,), queue='slow' was not sent" in text
    assert "args are (7,); queue is 'celery'" in text
    assert text.index("charge(7)  queue='celery' countdown=60") < text.index("refund(1)")
    with pytest.raises(AssertionError, match="was sent 1 times, not 2"):
        sandbox.assert_sent(charge, times=2)
    with pytest.raises(AssertionError, match=r"charge\(7\)"):
        sandbox.assert_not_sent(charge)
    with pytest.raises(TypeError, match="qeue"):
        sandbox.assert_sent(charge, qeue="slow")


# ---------------------------------------------------------------- around it


def test_the_app_is_restored_when_the_sandbox_closes():
    app = Celeriac("outside", broker="memory://outside", set_as_current=False)
    app.conf.task_always_eager = True
    before = app._celeriac.producer, app._celeriac.result_consumer, app._celeriac.times

    @app.task
    def add(x, y):
        return x + y

    with Sandbox(app) as sandbox:
        assert add.delay(1, 2).state == "PENDING"
        assert sandbox.drain()
    assert (app._celeriac.producer, app._celeriac.result_consumer, app._celeriac.times) == before
    assert add.delay(1, 2).get() == 3
    with pytest.raises(RuntimeError, match="not open"):
        sandbox.drain()


# ---------------------------------------------------------------- revoking


def test_a_revoked_call_that_the_worker_holds_for_a_limit_does_not_run(app, sandbox):
    task = app.task(name="rated", rate_limit="1/s", shared=False)(lambda: None)
    results = [task.delay(), task.delay()]
    sandbox.drain()
    results[1].revoke()
    sandbox.advance(5)
    assert [result.state for result in results] == ["SUCCESS", "REVOKED"]


@pytest.mark.parametrize(("signal", "state"), [("SIGTERM", "REVOKED"), ("SIGUSR1", "SUCCESS")])
def test_a_terminated_task_is_interrupted_where_it_advances_the_clock(app, sandbox, signal, state):
    @app.task(bind=True, shared=False)
    def work(self):
        app.control.revoke(self.request.id, terminate=True, signal=signal)
        with pytest.raises(SoftTimeLimitExceeded):
            sandbox.advance(1)

    result = work.delay()
    sandbox.advance(5)
    assert result.state == state


def test_a_terminated_call_leaves_the_batch_that_it_waits_for(app, sandbox):
    @app.batch_task(size=3, wait=1, shared=False)
    def store(items):
        return [list(items)] * len(items)

    terminated, other = store.delay(1), store.delay(2)
    sandbox.drain()
    terminated.revoke(terminate=True)
    assert other.get() == [2]
    assert terminated.state == "REVOKED"


def test_a_task_can_take_days_while_a_due_message_waits_for_its_slot(app, sandbox):
    @app.task(shared=False)
    def work(duration):
        sandbox.advance(duration)
        return sandbox.clock.monotonic()

    work.delay("3 days")
    delayed = work.apply_async([0], countdown=1)

    assert delayed.get() == 3 * 86400


def test_a_coroutine_runs_again_if_its_worker_crashes_while_it_takes_time(app):
    @app.task(shared=False)
    def other():
        return "done"

    @app.task(bind=True, shared=False)
    async def slow(self):
        sandbox.advance(1)
        return self.request.attempt

    with Sandbox(app, concurrency=2) as sandbox:
        sandbox.crash_at("before_commit", other)
        results = [slow.delay(), other.apply_async(countdown=0.5)]

        assert [result.get(timeout=60) for result in results] == [2, "done"]


def test_a_filter_deletes_a_task_that_was_sent_after_the_clock_has_advanced(app, sandbox):
    task = app.task(name="mail", shared=False)(lambda: None)
    sandbox.advance("1 day")
    result = task.delay()

    report = app.operations.queues.deleting("celery", WaitingFilter(task="mail")).run()

    assert (report.count, result.state) == (1, "REVOKED")


def test_a_test_does_not_pay_for_the_policies_of_tasks_that_it_does_not_use():
    reads = []

    class Counting(Task):
        send_events = property(lambda self: reads.append(self.name) or True)

    with Celeriac("large", broker="memory://", set_as_current=False) as large_app:
        used, _unused = (
            large_app.task(name=name, base=Counting, shared=False)(lambda: 1) for name in ("used", "unused")
        )
        large_app.finalize()
        reads.clear()

        with Sandbox(large_app):
            assert used.delay().get() == 1
    assert set(reads) == {"used"}
