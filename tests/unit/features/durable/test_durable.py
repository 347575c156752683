"""Durable tasks in the sandbox, which runs the worker's own code on a virtual clock."""

import asyncio
import contextvars
import logging
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone

import pytest

from celeriac import chain, chord, durable, group, signals
from celeriac._client.integration import Integration
from celeriac._features.durable.journals.views import read_journal
from celeriac.exceptions import ChordError, DecodeError, EncodeError, Ignore, JournalLost, TaskRevokedError
from celeriac.operations import FailureFilter
from celeriac.testing import Sandbox

DAY_S = 86400


@dataclass
class Receipt:
    number: int


class DeclinedError(Exception):
    def __init__(self, code, reason):
        super().__init__(f"{code}: {reason}")
        self.code = code


def states(sandbox, task):
    return [run.state for run in sandbox.ran if run.task == task.name]


def retry(app, sandbox, result):
    assert app.operations.failures.retry(result.id).count == 1
    sandbox.drain()


def charge(number: int) -> Receipt:
    return Receipt(number)


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_every_durable_call_works_and_the_workflow_continues_once(app, sandbox, did, kind):
    @app.task
    def label(number) -> Receipt:
        return did(f"label {number}", Receipt(number))

    @app.task
    def after(value):
        return did("after", value)

    def lines(last, count):
        for number in range((last or 0) + 1, count + 1):
            yield did(f"line {number}", number)

    async def alines(last, count):
        for number in lines(last, count):
            yield number

    async def acharge(number: int) -> Receipt:
        return did("charge", Receipt(number))

    def blocking():
        receipt = durable.step("charge", charge, durable.step("log", did, "charge", 1))
        approval = durable.wait_for("approval", Receipt, timeout=timedelta(days=3))
        durable.sleep("cooling off", timedelta(hours=1))
        durable.loop("reserve", lines, 2)
        return [each.number for each in (receipt, approval, *durable.call("labels", group(label.s(3), label.s(4))))]

    async def awaiting():
        receipt = await durable.astep("charge", acharge, 1)
        approval = await durable.await_for("approval", Receipt, timeout=timedelta(days=3))
        await durable.asleep("cooling off", timedelta(hours=1))
        await durable.aloop("reserve", alines, 2)
        labels = await durable.acall("labels", group(label.s(3), label.s(4)))
        return [each.number for each in (receipt, approval, *labels)]

    fulfil = app.task(durable=True, name="fulfil")(blocking if kind == "def" else awaiting)
    result = chain(fulfil.s(), after.s()).delay()
    sandbox.advance("1 day")
    journal = read_journal(app, result.parent.id)
    assert (journal.wait.name, journal.wait.until_at) == ("approval", sandbox.clock.wall() + 2 * DAY_S)
    assert result.parent.state == "PENDING"
    assert asyncio.run(result.parent.anotify("approval", Receipt(2), key="mail 1"))
    assert not result.parent.notify("approval", Receipt(9), key="mail 1")
    sandbox.advance("59 minutes")
    assert did == ["charge"]
    sandbox.advance("40 days")
    assert did == ["charge", "line 1", "line 2", "label 3", "label 4", "after"]
    assert states(sandbox, fulfil) == ["SUSPENDED"] * 3 + ["SUCCESS"]
    assert not sandbox.dead()


def test_results_and_names_of_steps_are_there_at_the_end(app, sandbox):
    @app.task(durable=True)
    def task():
        durable.sleep("until", datetime.now(timezone.utc) + timedelta(days=2))
        durable.sleep("past", datetime(2001, 1, 1, tzinfo=timezone.utc))
        return durable.step("later", int, "3")

    began_at, result = sandbox.clock.wall(), task.delay()
    assert result.get() == 3
    assert sandbox.clock.wall() - began_at == pytest.approx(2 * DAY_S, abs=5)
    assert sandbox.steps(result) == ["until", "past", "later"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("point", "step", "expected"),
    [
        ("before_record", "b", ["a", "b", "b", "c"]),
        ("after_record", "b", ["a", "b", "c"]),
        *((point, None, ["a", "b", "c"]) for point in ("before_body", "after_body", "before_commit", "after_commit")),
    ],
)
@pytest.mark.parametrize("runs_before", [0, 1, 2])
def test_a_kill_repeats_only_the_unrecorded_step_and_no_child(app, sandbox, did, point, step, expected, runs_before):
    child = app.task(name="child")(lambda: did("child"))
    after = app.task(name="after")(lambda _: did("after"))

    @app.task(durable=True)
    def task():
        try:
            durable.step("a", did, "a")
            durable.step("b", did, "b")
        finally:
            durable.step("c", did, "c")
        durable.sleep("nap", 5)
        durable.call("child", child.s())

    sandbox.crash_at(point, task, step=step, after=0 if step else runs_before)
    result = (task.s() | after.s()).delay()
    sandbox.advance("2 days" if runs_before else "1 minute")
    assert did == [*expected, "child", "after"]
    assert runs_before or result.state == "SUCCESS"


def test_progress_resets_the_crash_count_and_the_retries(app, sandbox, did):
    def flaky(name):
        did(name, ConnectionError() if did.count(name) < 2 else None)

    @app.task(durable=True, autoretry_for=(ConnectionError,), max_retries=2, default_retry_delay=1)
    def task():
        for number in range(6):
            durable.step(f"flaky {number}", flaky, number)
        for number in range(6):
            durable.step(f"killed {number}", int)

    for number in range(6):
        sandbox.crash_at("before_record", task, step=f"killed {number}")
    task.delay().get()
    assert states(sandbox, task).count("CRASHED") == 6
    assert states(sandbox, task).count("RETRY") == 12


def test_a_step_that_always_kills_its_process_is_a_dead_letter_and_resumes_there(app, sandbox, did):
    @app.task(durable=True)
    def task():
        durable.step("a", did, "a")
        durable.sleep("nap", 1)
        durable.step("b", did, "b")

    sandbox.crash_at("before_record", task, step="b", times=4)
    result = task.delay()
    sandbox.advance(60)
    assert (result.state, len(sandbox.dead())) == ("FAILURE", 1)
    retry(app, sandbox, result)
    assert (result.state, did.count("a")) == ("SUCCESS", 1)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_failed_task_is_kept_and_resumes_at_its_failed_step(app, did, is_deleted):
    app.conf.update(task_keep_failures=False, task_acks_late=False)

    @app.task(durable=True)
    def task():
        durable.step("a", did, "a")
        durable.sleep("nap", 1)
        return durable.step("b", lambda: did("b", 7 if "b" in did else KeyError()))

    with Sandbox(app) as sandbox:
        result = task.delay()
        sandbox.advance("3 days")
        assert len(app.operations.failures.groups().groups) == 1
        if is_deleted:
            assert app.operations.failures.delete(result.id).count == 1
        retry(app, sandbox, result)
        assert (result.get(), did) == (7, ["a", "b", "b"])


def test_a_task_can_declare_that_its_failure_is_not_kept(app, sandbox):
    @app.task(durable=True, keep_failures=False)
    def task():
        durable.step("parse", int, "no number")

    result = task.delay()
    sandbox.drain()
    assert result.state == "FAILURE"
    assert not app.operations.failures.find(result.id)


@pytest.mark.parametrize(
    ("listed", "propagate", "runs"),
    [
        ((KeyError, OSError), True, [2, 2]),
        ((ChordError,), True, [2, 2]),
        ((KeyError,), True, [1, 1]),
        ((KeyError,), False, [2, 1]),
    ],
)
def test_the_listed_errors_decide_which_members_are_sent_again(app, sandbox, did, listed, propagate, runs):
    errors = {"key": KeyError, "os": OSError}

    @app.task
    def member(name):
        did(name, errors[name]())

    @app.task(durable=True, autoretry_for=listed, max_retries=1)
    def caller():
        durable.call("members", group([member.s(name) for name in errors]), propagate=propagate)

    caller.delay()
    sandbox.advance("1 hour")
    assert [did.count(name) for name in errors] == runs


def test_sending_the_same_id_again_runs_no_step(app, sandbox, did):
    short = app.task(durable=True, name="short")(lambda: durable.step("a", did, "short", 1))
    long = app.task(durable=True, name="long")(lambda: durable.step("a", did, "long") or durable.sleep("nap", 5))
    for _ in range(4):
        results = [task.apply_async(task_id=task.name) for task in (short, long)]
        sandbox.advance(2)
    assert (did, [each.get() for each in results]) == (["short", "long"], [1, None])


def test_gathered_coroutines_keep_their_values_in_a_replay(app, sandbox, did):
    async def branch(name, turns):
        return [await durable.astep(f"{name}{n}", did.later, name, f"{name}{n}", turns) for n in (1, 2)]

    @app.task(durable=True)
    async def task():
        values = await asyncio.gather(branch("a", 3), branch("b", 0))
        await durable.asleep("nap", 1)
        return values

    assert task.delay().get() == [["a1", "a2"], ["b1", "b2"]]
    assert len(did) == 4


def test_a_failed_branch_is_repeated_and_its_slower_sibling_is_not(app, sandbox, did):
    async def slow():
        await durable.astep("slow 1", did.later, "slow 1", None, 3)
        await durable.astep("slow 2", did.later, "slow 2")

    @app.task(durable=True, autoretry_for=(KeyError,))
    async def task():
        await asyncio.gather(slow(), durable.astep("bad", did.later, "bad", None if did else KeyError()))

    task.delay().get()
    assert sorted(did) == ["bad", "bad", "slow 1", "slow 2"]


def test_steps_run_on_threads_that_have_the_context(app, sandbox, did):
    @app.task(durable=True)
    def task():
        with ThreadPoolExecutor(8) as pool:
            run = [contextvars.copy_context().run for _ in range(200)]
            futures = [pool.submit(run[n], durable.step, f"s{n}", did, n, n) for n in range(200)]
        durable.sleep("nap", 1)
        return [future.result() for future in futures]

    assert task.delay().get() == sorted(did) == [*range(200)]


@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_a_suspension_outlasts_handlers_and_runs_no_step_in_finally(app, sandbox, did, caught):
    nap = app.task(name="nap")(lambda: None)

    @app.task(durable=True, bind=True, autoretry_for=(BaseException,))
    def task(self):
        try:
            durable.call("nap", nap.s().set(countdown=60))
        except caught:
            self.retry(throw=False)
            return "swallowed"
        finally:
            durable.step("unlock", did, "unlock")
        return "slept"

    result = task.delay()
    sandbox.advance(59)
    assert (did, result.state) == ([], "PENDING")
    assert (result.get(), did, states(sandbox, task)) == ("slept", ["unlock"], ["SUSPENDED", "SUCCESS"])


def test_a_suspension_is_not_an_outcome_for_hooks_signals_and_unique_calls(app, sandbox, did):
    hooks = {name: lambda *_, name=name: did(name) for name in ("on_success", "on_failure", "on_retry", "after_return")}
    task = app.task(durable=True, name="task", unique_for=100, **hooks)(lambda: durable.sleep("nap", 60))
    watched = (signals.task_retry, signals.task_success, signals.task_failure, signals.task_postrun)

    def note(signal, state=None, **_):
        did(state or signal.name)

    for signal in watched:
        signal.connect(note)
    try:
        result = task.delay()
        sandbox.advance(30)
        assert (did, task.delay().id) == (["SUSPENDED"], result.id)
        result.get()
    finally:
        for signal in watched:
            signal.disconnect(note)
    assert did == ["SUSPENDED", "on_success", "task_success", "after_return", "SUCCESS"]


def test_a_suspended_periodic_task_keeps_the_next_runs_from_overlapping(app, did):
    @app.task(durable=True)
    def task():
        durable.step("begin", did, "begin")
        durable.sleep("nap", 2.5 * DAY_S)
        durable.step("end", did, "end")

    app.conf.beat_schedule = {"daily": {"task": task.name, "schedule": DAY_S, "overlap": "skip"}}
    with Sandbox(app) as sandbox:
        sandbox.advance("6.9 days")
    assert did == ["begin", "end", "begin", "end"]


@pytest.mark.parametrize("moment", ["before the start", "in a step", "while it unwinds", "suspended", "at the timer"])
def test_an_event_is_received_once_whenever_it_comes(app, sandbox, did, moment):
    def send(at):
        if at == moment:
            did(("won", app.AsyncResult("id").notify("go", len(did))))

    @app.task(durable=True)
    def task():
        durable.step("a", send, "in a step")
        try:
            return durable.wait_for("go", int, timeout=60)
        except BaseException:
            send("while it unwinds")
            raise

    after = app.task(name="after")(lambda value: did(("after", value)))
    send("before the start")
    chain(task.s().set(task_id="id"), after.s()).delay()
    sandbox.drain()
    send("suspended")
    if moment == "at the timer":
        sandbox.clock.move_to(60)
        send(moment)
        assert app.AsyncResult("id").notify("go", 5)  # a second wakeup
        sandbox.drain()
    sandbox.drain()
    assert did == [("won", True), ("after", 0)]
    sandbox.advance("2 days")
    assert len(did) == 2


def test_a_timeout_stays_one_if_the_event_comes_later(app, sandbox):
    @app.task(durable=True)
    def task():
        try:
            value = durable.wait_for("go", timeout=10)
        except durable.WaitTimeout:
            value = "timeout"
        for number in range(100):  # the timeout moves to a page
            durable.step(f"step {number}", str, "x" * 100)
        durable.sleep("nap", 60)
        return value

    result = task.delay()
    sandbox.advance(20)
    assert result.notify("go", "late")
    assert result.get() == "timeout"
    assert not result.notify("other")


def test_a_lost_wakeup_is_recovered_by_the_timer(app, sandbox):
    task = app.task(durable=True, name="task")(lambda: durable.wait_for("go"))
    result = task.delay()
    sandbox.drain()
    app._celeriac.producer.collect_messages(lambda: result.notify("go", 1))
    sandbox.advance("12 hours")
    assert result.state == "SUCCESS"


@pytest.mark.slow
def test_waiting_for_an_event_that_is_never_sent_raises(app, sandbox):
    with pytest.raises(RuntimeError, match="would never end"):
        app.task(durable=True, name="task")(lambda: durable.wait_for("go")).delay().get()


@pytest.mark.slow
def test_a_long_sleep_outlasts_limits_expiry_and_the_lifetimes_of_journal_and_pages(app, sandbox, did):
    @app.task(durable=True, time_limit=5, soft_time_limit=4, expires=10)
    def task():
        values = [durable.step(f"step {number}", did, number, "x" * 1000) for number in range(20)]
        durable.sleep("nap", timedelta(days=200))
        return len("".join(values))

    assert (task.delay().get(), len(did), len(sandbox.ran)) == (20_000, 20, 2)
    sandbox.advance("2 days")  # the pages expire with the result
    assert [key.partition(":")[0] for key in app._celeriac.state_store.open("test").scan("") if "durable" in key] == [
        "durable"
    ]


@pytest.mark.parametrize("prefix", ["durable:", "page:"])
def test_a_task_whose_journal_is_lost_fails_and_never_starts_over(app, sandbox, did, prefix):
    @app.task(durable=True, autoretry_for=(Exception,))
    def task():
        durable.step("a", did, "a", "x" * 5000)
        durable.sleep("nap", 5)

    result = task.delay()
    sandbox.drain()
    store = app._celeriac.state_store.open("test")
    store.delete_many([*store.scan(prefix)])
    sandbox.advance(5)
    retry(app, sandbox, result)
    assert (type(result.result), did, states(sandbox, task)[1:]) == (JournalLost, ["a"], ["FAILURE", "FAILURE"])


@pytest.mark.parametrize(("how", "expected"), [("raise", [1, 2, 3, 4, 4, 5]), ("kill", [1, 2, 3, 4, 3, 4, 5])])
def test_a_loop_continues_at_its_cursor_and_skips_nothing(app, sandbox, did, how, expected):
    def days(last: date | None) -> Iterator[date]:
        for day in range(last.day + 1 if last else 1, 6):
            did(day)
            sandbox.clock.move_to(sandbox.clock.monotonic() + 0.6)  # every second cursor is saved
            if did == [1, 2, 3, 4]:
                sandbox.kill() if how == "kill" else did(did.pop(), KeyError())
            yield date(2030, 1, day)

    task = app.task(durable=True, name="task", autoretry_for=(KeyError,))(lambda: durable.loop("days", days))
    task.delay().get()
    assert did == expected


@pytest.mark.parametrize("serializer", ["json", "pickle", "msgpack"])
def test_the_first_run_gets_the_same_values_as_a_replay(app, serializer):
    app.conf.update(result_serializer=serializer, result_accept_content=[serializer])
    seen = []

    @app.task(durable=True)
    def task():
        values = [durable.step(f"v{n}", lambda each=each: each) for n, each in enumerate([(1, 2), None, {"a": ()}])]
        seen.append([*values, durable.step("model", charge, 1), durable.step("class", Receipt, 2)])
        durable.sleep("nap", 1)

    with Sandbox(app):
        task.delay().get()
    assert seen[0] == seen[1]
    assert seen[0][3:] == [Receipt(1), Receipt(2)]


def test_every_run_gets_the_arguments_as_they_were_sent(app, sandbox, did):
    errors = [ConnectionError()]

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    def task(mails, options):
        pause_s, number = options.pop("pause_s"), 0
        while mails:
            number += 1
            durable.step(f"mail {number}", did, mails.pop(0))
            durable.sleep(f"pause {number}", pause_s)
            if errors:
                raise errors.pop()

    task.delay(["a", "b", "c"], options={"pause_s": 1}).get()
    assert did == ["a", "b", "c"]


def test_a_duration_that_has_become_negative_in_a_replay_is_accepted(app, sandbox):
    @app.task(durable=True)
    def task(due_at):
        durable.sleep("until due", due_at - sandbox.clock.wall())
        with pytest.raises(durable.WaitTimeout):
            durable.wait_for("reply", timeout=due_at + 50 - sandbox.clock.wall())
        durable.sleep("nap", 100)
        return "done"

    assert task.delay(sandbox.clock.wall() + 100).get() == "done"


def test_a_step_sends_tasks_once_and_returns_their_results(app, sandbox, did):
    mail = app.task(name="mail")(lambda to: did(to, True))

    @app.task(durable=True)
    def task():
        one = durable.step("one", mail.delay, "ann")
        many = durable.step("many", group(mail.s("bob"), mail.s("eve")).delay)
        durable.sleep("nap", 1)
        return [each.id for each in (one, *many.results)]

    assert task.delay().get() == [sent.id for sent in sandbox.sent_of(mail)]
    assert did == ["ann", "bob", "eve"]


def test_a_caught_error_takes_the_same_branch_in_a_replay(app, sandbox, did):
    class LocalError(OSError):
        pass

    @app.task(durable=True)
    def task():
        try:
            durable.step("charge", did, "charge", DeclinedError(402, "no funds"))
        except DeclinedError as error:
            seen = durable.step("refund", did, "refund", [error.code]), error.code, str(error)
        try:
            durable.step("local", did, "local", LocalError())
        except OSError:
            durable.sleep("nap", 1)
        return seen

    assert (task.delay().get(), did) == ([[402], 402, "402: no funds"], ["charge", "refund", "local"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workflow", "expected"),
    [
        (lambda ok, bad: ok.s(1), 1),
        (lambda ok, bad: group(), []),
        (lambda ok, bad: group(ok.s(1)), [1]),
        (lambda ok, bad: group(ok.s(1), group(ok.s(2), ok.s(3))), [1, 2, 3]),
        (lambda ok, bad: group(ok.s(n) for n in range(30)), [*range(30)]),
        (lambda ok, bad: ok.map([1, 2]), [1, 2]),
        (lambda ok, bad: ok.chunks([[1], [2], [3]], 2), [[1, 2], [3]]),
        (lambda ok, bad: bad.s(), DeclinedError),
        (lambda ok, bad: group(ok.s(1), bad.s()), ChordError),
        (lambda ok, bad: ok.s(1).set(countdown=10, expires=1), TaskRevokedError),
        (lambda ok, bad: group(ok.s(1), ok.s(1).set(countdown=10, expires=1)), ChordError),
    ],
)
def test_a_call_delivers_every_outcome_of_its_tasks(app, did, workflow, expected):
    ok = app.task(name="ok")(lambda value: value)
    bad = app.task(name="bad")(lambda: did("bad", DeclinedError(402, "no funds")))

    @app.task(durable=True)
    def task():
        try:
            value = durable.call("children", workflow(ok, bad))
        except (DeclinedError, ChordError, TaskRevokedError) as error:
            value = type(error).__name__
        durable.sleep("nap", 1)
        return value

    with Sandbox(app) as sandbox:
        assert task.delay().get(timeout=60) == getattr(expected, "__name__", expected)
        sandbox.assert_not_sent("celery.notify")
    assert len(did) <= 1


def test_a_failed_call_goes_on_after_the_retry_of_the_caller_and_not_of_the_member(app, sandbox, did):
    child = app.task(name="child")(lambda: did("child", 5 if did else KeyError()))
    task = app.task(durable=True, name="task")(lambda: durable.call("child", child.s()))
    result = task.delay()
    sandbox.drain()
    assert isinstance(result.result, KeyError)

    child_id = sandbox.sent_of(child)[0].id
    report = app.operations.failures.retry(child_id)
    sandbox.drain()
    assert (report.count, len(did)) == (0, 1)
    assert result.id in report.skipped[child_id]

    retry(app, sandbox, result)
    assert (result.get(), len(did)) == (5, 2)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["outermost", "all", "inside out"])
def test_a_retry_resumes_the_failed_tasks_of_a_call_and_repeats_no_other(app, did, way):
    broken = [True]
    label = app.task(name="label")(lambda n: did(f"label {n}", KeyError() if broken and n else n))

    @app.task(durable=True)
    def order():
        durable.step("charge", did, "charge")
        return durable.call("labels", group(label.s(n) for n in range(3)))

    basket = app.task(durable=True, name="basket")(lambda: durable.call("order", order.s()))
    with Sandbox(app) as sandbox:
        result = basket.delay()
        sandbox.drain()
        ids = [sent.id for sent in (*sandbox.sent_of(label)[1:], sandbox.sent_of(order)[0], result)]
        for _ in ("fails again", "is fixed"):
            assert result.state == "FAILURE"
            selections = {"outermost": [result.id], "all": [FailureFilter()], "inside out": ids}[way]
            reports = [app.operations.failures.retry(each) for each in selections]
            assert sum(report.count for report in reports) == 1
            assert not any("error callbacks" in warning for report in reports for warning in report.warnings)
            sandbox.drain()
            broken.clear()
        assert result.get() == [0, 1, 2]
        assert not app.operations.failures.groups().groups
    assert sorted(did) == ["charge", "label 0", *["label 1"] * 3, *["label 2"] * 3]


def test_a_call_is_sent_again_if_one_of_its_failures_is_not_kept(app, sandbox, did):
    errors = [KeyError(), ValueError()]
    child = app.task(name="child", throws=(KeyError,))(lambda: did("child", errors.pop() if errors else 1))
    result = app.task(durable=True, name="task")(lambda: durable.call("both", group(child.s(), child.s()))).delay()
    sandbox.drain()
    retry(app, sandbox, result)
    assert (result.get(), len(did)) == ([1, 1], 4)


def test_a_call_fails_if_its_task_raises_ignore(app, sandbox, did):
    child = app.task(name="child")(lambda: did("child", Ignore()))
    result = app.task(durable=True, name="task")(lambda: durable.call("child", child.s())).delay()
    sandbox.drain()
    assert result.state == "FAILURE"
    assert "has raised Ignore" in str(result.result)


def test_revoking_a_waiting_task_ends_it_and_its_workflow_at_once(app, sandbox):
    child = app.task(durable=True, name="child")(lambda: durable.wait_for("go"))
    result = app.task(durable=True, name="task")(lambda: durable.call("child", child.s())).delay()
    sandbox.advance(1)
    (child_id,) = app.operations.tasks.journal(result.id).wait.task_ids
    app.revoke(child_id)
    sandbox.advance(1)
    assert isinstance(result.result, TaskRevokedError)
    assert not app.AsyncResult(child_id).notify("go")


def test_durable_tasks_are_members_of_chords_children_and_replacements(app, sandbox):
    inner = app.task(durable=True, name="inner")(lambda n: durable.sleep("nap", n * DAY_S) or n)
    total = app.task(name="total")(sum)

    @app.task(durable=True, bind=True)
    def outer(self):
        durable.sleep("nap", 1)
        days = durable.call("days", group(inner.s(1), inner.s(5)))
        return self.replace(chord([inner.s(1), inner.s(max(days))], total.s()))

    began_at = sandbox.clock.wall()
    assert outer.delay().get() == 6
    assert sandbox.clock.wall() - began_at == pytest.approx(10 * DAY_S, abs=5)


def test_a_task_that_is_revoked_in_a_step_records_it_and_ends_at_its_next_call(app, sandbox, did):
    @app.task(durable=True, bind=True)
    def task(self):
        durable.step("a", app.revoke, self.request.id)
        durable.wait_for("go")
        did("after")

    result = task.delay()
    sandbox.drain()
    assert (result.state, sandbox.steps(result)) == ("REVOKED", ["a"])
    sandbox.advance("5 days")  # the broker has forgotten the revocation
    assert not result.notify("go")
    sandbox.advance("1 day")
    assert not did


def test_the_integration_encloses_each_step_and_item_and_not_the_body(app, sandbox, did):
    class Transactions(Integration):
        def run(self, request, body):
            value = body()
            did("commit")
            return value

    app.integration = Transactions()

    @app.task(durable=True)
    def task():
        durable.step("a", did, "a")
        durable.loop("items", lambda _: map(did, ["item"]))
        durable.sleep("nap", 1)

    task.delay().get()
    assert did == ["a", "commit", "item", "commit", "commit"]


def test_an_item_that_the_integration_rolls_back_and_repeats_is_not_skipped(app, sandbox, did):
    class RepeatsConflicts(Integration):
        def run(self, request, body):
            value = body()
            return body() if did == [0, 1] else value

    app.integration = RepeatsConflicts()

    def items(last):
        for number in range(last or 0, 3):
            yield did(number, number + 1)

    app.task(durable=True, name="task")(lambda: durable.loop("items", items)).delay().get()
    assert did == [0, 1, 1, 2]


def test_changed_code_keeps_values_of_steps_and_warns_of_removed_ones(app, sandbox, did, caplog):
    def old():
        durable.step("kept", did, "kept", 1)
        durable.step("old name", did, "old name")
        durable.sleep("nap", 60)

    def new():
        if durable.changed("new first step"):
            durable.step("only for new tasks", did, "only for new tasks")
        value = durable.step("kept", did, "changed", 2)
        durable.sleep("nap", 60)
        durable.step("added", did, "added")
        return value

    code = [old]
    result = app.task(durable=True, name="task")(lambda: code[-1]() or None).delay()
    sandbox.drain()
    code.append(new)
    with caplog.at_level(logging.WARNING):
        assert (result.get(), did) == (1, ["kept", "old name", "added"])
    assert "has not reached the recorded steps ['old name']" in caplog.text


@pytest.mark.parametrize(
    ("changed", "text"), [(lambda: durable.step("a", charge, 1), "annotation"), (lambda: durable.sleep("a", 1), "name")]
)
def test_a_step_that_no_longer_fits_fails_the_task_until_the_code_is_fixed(app, sandbox, changed, text):
    code = [lambda: durable.step("a", str, "text")]

    @app.task(durable=True, autoretry_for=(Exception,))
    def task():
        try:
            value = code[-1]()
        except Exception:
            return "swallowed"
        durable.sleep("nap", 1)
        return value

    result = task.delay()
    sandbox.drain()
    code.append(changed)
    with pytest.raises(DecodeError, match=f"task .*task, step 'a': .*{text}"):
        result.get()
    code.pop()
    retry(app, sandbox, result)
    assert app.AsyncResult(result.id).get() == "text"


def test_the_timer_of_a_finished_task_runs_nothing_after_the_option_is_removed(app, sandbox, did):
    task = app.task(durable=True, name="task")(lambda: did("body") or durable.wait_for("go"))
    result = task.delay()
    sandbox.drain()
    result.notify("go")
    result.get()
    task.durable = False
    sandbox.advance("1 day")
    assert did == ["body", "body"]


def test_an_event_that_does_not_fit_is_logged_once_and_passed_over(app, sandbox, caplog):
    result = app.task(durable=True, name="task")(lambda: durable.wait_for("go", Receipt).number).delay()
    assert result.notify("go", "text")
    sandbox.advance("2 days")
    assert result.state == "PENDING"
    assert result.notify("go", Receipt(3))
    assert result.get() == 3
    assert caplog.text.count("passes over an event 'go'") == 1


def _wait_on_a_thread():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(contextvars.copy_context().run, durable.sleep, "a", 1).result()


async def _blocking_on_a_loop():
    durable.step("a", int)


async def _one_name_in_two_branches():
    await asyncio.gather(*(durable.astep("a", asyncio.sleep, 0) for _ in range(2)))


async def _concurrent_calls():
    await asyncio.gather(durable.acall("a", group()), durable.acall("b", group()))


async def _wait_in_another_task():
    await asyncio.gather(durable.asleep("a", 1))


@pytest.mark.slow_variants("use durable.loop")  # 10,000 steps
@pytest.mark.parametrize(
    ("body", "error", "text"),
    [
        (lambda: durable.step("outer", durable.step, "a", int), RuntimeError, "a step cannot make durable calls"),
        (_wait_on_a_thread, RuntimeError, "own thread"),
        (_wait_in_another_task, RuntimeError, "own thread or asyncio task"),
        (_concurrent_calls, RuntimeError, "give one call a group"),
        (_blocking_on_a_loop, RuntimeError, "await durable.astep"),
        (lambda: durable.step("a", asyncio.sleep, 0), TypeError, "use durable.astep"),
        (_one_name_in_two_branches, ValueError, "two concurrent branches"),
        (lambda: durable.sleep(durable.Step("a"), 1), ValueError, "no options"),
        (lambda: durable.call(durable.Step("a", soft_time_limit=1), group()), TypeError, "give timeout="),
        (lambda: durable.step("", int), ValueError, "text that is not empty"),
        (lambda: durable.step(int, int), ValueError, "text that is not empty"),
        *((lambda s=s: durable.sleep("a", s), ValueError, "") for s in (-math.inf, math.inf, math.nan, None, 1e300)),
        (lambda: durable.call("a", int), TypeError, "give a signature"),
        (lambda: [durable.step(f"s{n}", int) for n in range(10_001)], ValueError, "use durable.loop"),
        (lambda: durable.step("a", object), EncodeError, "cannot be recorded"),
        (lambda: durable.step("a", str, "x" * 20_000), EncodeError, "task_body_bytes_max"),
        (lambda: durable.loop("a", lambda _: [object()]), EncodeError, "cannot be recorded"),
    ],
)
def test_bad_input_fails_the_task_with_its_name_and_step(app, body, error, text):
    app.conf.task_body_bytes_max = 10_000
    task = app.task(durable=True, name="job", autoretry_for=(Exception,))(body)
    with Sandbox(app) as sandbox:
        with pytest.raises(error, match=f"task job, step .*{text}"):
            task.delay().get()
        assert states(sandbox, task) == ["FAILURE"]


def test_durable_calls_outside_a_durable_body_are_refused(app, sandbox):
    with pytest.raises(RuntimeError, match="no task is running"):
        durable.step("a", int)
    with pytest.raises(RuntimeError, match="task plain lacks durable=True"):
        app.task(name="plain")(lambda: durable.sleep("a", 1)).delay().get()
    with pytest.raises(RuntimeError, match="hooks"):
        app.task(name="hook", durable=True, before_start=lambda *_: durable.sleep("a", 1))(lambda: 1).delay().get()


@pytest.mark.parametrize("option", [{"acks_late": False}, {"ordered_by": "key"}])
def test_options_that_cannot_be_durable_are_refused_at_the_definition(app, option):
    with pytest.raises(ValueError, match=f"task job: .*{next(iter(option))}"):
        app.task(name="job", durable=True, lazy=False, **option)(lambda key: key)


@pytest.mark.slow
def test_bad_events_are_refused_and_the_awaited_one_always_fits(app, sandbox):
    result = app.task(durable=True, name="task")(lambda: durable.wait_for("go")).delay()
    sandbox.drain()
    with pytest.raises(ValueError, match="event '': its name"):
        result.notify("")
    with pytest.raises(EncodeError, match="event 'go'"):
        result.notify("go", object())
    assert all(result.notify(f"other {number}") for number in range(1000))
    with pytest.raises(ValueError, match="1,000 unread events"):
        result.notify("one more")
    assert result.notify("go", 1)
    assert result.get() == 1


def test_eager_mode_and_plain_calls_do_not_wait(app, did):
    child = app.task(name="child")(lambda value: value)

    @app.task(durable=True)
    def blocking():
        durable.sleep("nap", DAY_S)
        durable.loop("items", lambda last: map(did, [last]))
        return [durable.step("a", int, "1"), durable.call("b", group(child.s(2)))]

    @app.task(durable=True)
    async def awaiting():
        await durable.asleep("nap", DAY_S)
        return [await durable.astep("a", did.later, "a", 1), await durable.acall("b", group(child.s(2)))]

    values = [blocking(), blocking.apply().get(), asyncio.run(awaiting()), awaiting.apply().get()]
    assert (values, did) == ([[1, [2]]] * 4, [None, None, "a", "a"])
    with pytest.raises(RuntimeError, match="Sandbox"):
        app.task(durable=True, name="waits")(lambda: durable.wait_for("go")).apply().get()


def test_astep_records_a_sent_task_without_waiting_for_it(app, sandbox, did):
    mail = app.task(name="mail")(lambda: did("mail"))

    @app.task(durable=True)
    async def pay():
        sent = await durable.astep("mail", mail.delay)
        await durable.asleep("pause", 1)
        return sent.id

    assert app.AsyncResult(pay.delay().get()).successful()
    assert did == ["mail"]


def test_astep_records_the_value_of_a_plain_function(app, sandbox, did):
    @app.task(durable=True)
    async def pay():
        receipt = await durable.astep("charge", did, "charge", 7)
        await durable.asleep("pause", 1)
        return receipt

    assert pay.delay().get() == 7
    assert did == ["charge"]
