"""Chords run on a worker in the test's thread: what is counted, what follows, and what is told when it does not."""

from __future__ import annotations

import pytest

from celeriac._core.engine.effects import FinalState
from celeriac._core.execution import chords
from celeriac._core.model.message import Requeue, Settlement
from celeriac._core.model.runs.context import RunEnvironment
from celeriac._core.wire.protocol2 import decode_request
from celeriac.canvas import chain, chord, group
from celeriac.exceptions import BackendUnavailable, ChordError, Ignore, Reject
from celeriac.testing import Sandbox
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import perform


@pytest.fixture
def t(app, tasks):
    """Tasks that take what a header gives, too."""
    tasks.total = app.task(name="t.total")(lambda values, more=0: sum(values) + more)
    tasks.same = app.task(name="t.same")(lambda *args: list(args))
    return tasks


@pytest.fixture
def run_next(app):
    """Perform the next message as often as asked, and settle it; with `final`, only conclude it."""
    seat = ExecutionSlot(ProcessEnv(RunEnvironment("n"), app._celeriac.worker_config().results))

    def run_next(times=1, final=None):
        (delivery,) = app._celeriac.producer.broker().take(("celery",), 1, 0)
        ended = [perform(app.tasks, delivery.message, seat, final_state=final) for _ in range(times)]
        last = ended[-1]
        app._celeriac.producer.broker().settle(
            [Settlement(delivery.receipt, last.verdict, last.records, last.follow_ups)]
        )
        return ended

    yield run_next
    seat.close()


def pair(t):
    return [t.add.s(1, 1), t.add.s(2, 2)]


GIVES = {
    "a list and a body": (lambda t: chord(pair(t), t.total.s()), 6),
    "a group and a task": (lambda t: group(pair(t)) | t.total.s() | t.add.s(5), 11),
    "in a chain": (lambda t: chain(t.add.s(1, 1), group(t.add.s(1), t.add.s(2)), t.total.s(), t.add.s(9)), 16),
    "a group and a group": (lambda t: chain(group(pair(t)), group(t.total.s(), t.same.s())), [6, [[2, 4]]]),
    "groups and a task": (lambda t: chain(group(pair(t)), group(t.total.s(), t.total.s(1)), t.total.s()), 13),
    "chords in a chord": (lambda t: chord([chord(pair(t), t.total.s()), t.add.s(5, 5)], t.same.s()), [[6, 10]]),
    "more behind a chord": (lambda t: chord([chain(group(pair(t)), t.total.s(), t.add.s(1))], t.same.s()), [[7]]),
    "chains": (lambda t: chord([t.add.s(1, 1) | t.add.s(1), t.add.s(5, 5)], t.same.s()), [[3, 10]]),
    "a group behind a task": (
        lambda t: chord([t.add.s(1, 1), t.add.s(2, 2) | group(t.add.s(1), t.add.s(2))], t.same.s()),
        [[2, [5, 6]]],
    ),
    "groups in order": (
        lambda t: chord([t.add.s(0, 0), group(t.add.s(1, 0), t.add.s(2, 0)), t.add.s(3, 0)], t.same.s()),
        [[0, 1, 2, 3]],
    ),
    "body a group": (lambda t: chord(pair(t), group(t.total.s(), t.total.s(1))), [6, 7]),
    "body a chain": (lambda t: chord(pair(t), t.total.s() | t.add.s(1)), 7),
    "body a chord": (lambda t: chord(pair(t), chord([t.total.s(), t.total.s(1)], t.total.s())), 13),
    "body immutable": (lambda t: chord(pair(t), t.add.si(7, 7)), 14),
    "nothing": (lambda t: chord([], t.same.s()), [[]]),
    "nothing, then a chord, and more": (
        lambda t: chain(chord([], chord([t.same.s(), t.same.s(1)], t.same.s())), t.same.s(2)),
        [[[[[]], [[], 1]]], 2],
    ),
    "no body, in a group": (lambda t: group(chord(pair(t), chain()), t.add.s(5, 5)), [2, 4, 10]),
    "a group of nothing": (lambda t: group(t.add.s(n) for n in ()) | t.same.s() | t.same.s("more"), [[[]], "more"]),
    "one task": (lambda t: chord([t.add.s(1, 1)], t.same.s()), [[2]]),
    "ignored results": (lambda t: chord([t.keep.s(1), t.keep.s(2)], t.total.s()), 3),
    "in a group": (lambda t: group(chord(pair(t), t.total.s()), t.add.s(1, 1)), [6, 2]),
    "a group of bodies": (
        lambda t: chord([chord(pair(t), group(t.total.s(), t.total.s(1)))], t.same.s()),
        [[[6, 7]]],
    ),
    "maps": (
        lambda t: chord([t.add.starmap([(1, 1), (2, 2)]), t.add.chunks([(1, 1), (2, 2), (3, 3)], 2)], t.same.s()),
        [[[2, 4], [2, 4], [6]]],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", GIVES)
def test_a_chord_gives_the_expected_result_on_a_worker_and_eagerly(app, t, drain, name):
    build, expected = GIVES[name]
    result = build(t).delay()
    drain(app)
    assert result.get(timeout=1) == expected
    assert build(t).apply().get(timeout=1) == expected


def test_the_result_of_a_chord_leads_back_to_its_header(app, t, drain):
    result = chain(t.add.s(1, 0), group(t.add.s(1), t.add.s(2)), t.total.s()).apply_async(task_id="body")
    drain(app)
    assert (result.id, result.get(timeout=1)) == ("body", 5)
    assert result.parent.get(timeout=1) == [2, 3]
    assert result.parent.parent.get(timeout=1) == 1


def test_options_of_a_chord_are_for_its_header_and_its_body_but_its_delay_for_the_header_alone(app, t, peek):
    chord(pair(t), t.total.s()).apply_async(queue="q", countdown=60)
    first = decode_request(peek(app, "q")[0])
    assert first.eta is not None
    assert first.chord["options"]["queue"] == "q"
    assert "countdown" not in first.chord["options"]


@pytest.mark.parametrize(
    ("send", "delay_s"),
    [
        (lambda body: chord([], body).apply_async(countdown=60), 60),
        (lambda body: chord([], body).set(countdown=60).delay(), 60),
        (lambda body: chord(iter([]), body).apply_async(countdown=60), 60),
        (lambda body: chord(iter([]), body).set(countdown=60).delay(), 60),
        (lambda body: (group([]) | body).apply_async(countdown=60), 60),
        (lambda body: chord([], body.set(countdown=600)).apply_async(countdown=60), 600),
    ],
)
def test_the_delay_of_a_chord_without_members_is_for_a_body_that_has_none(app, t, send, delay_s):
    with Sandbox(app) as sandbox:
        result = send(t.total.s())
        assert not sandbox.advance(delay_s - 1)
        sandbox.advance(2)
        assert result.result == 0


def test_a_failed_header_task_fails_the_body_once_and_names_the_task_that_has_failed(app, t, drain):
    body = t.total.s().on_error(t.on_error3.s()) | t.add.s(1)
    result = chord([t.add.s(1, 1), t.add.s(1, 1) | t.fail.s() | t.add.s(1), t.fail.s()], body).delay()
    drain(app)
    failed = result.parent.parent.results[1].parent.id
    for one in (result, result.parent):
        with pytest.raises(ChordError, match=f"Dependency {failed} raised ValueError"):
            one.get(timeout=1, follow_parents=False)
    assert [seen[:2] for seen in t.seen if seen[0] == "on_error3"] == [("on_error3", result.parent.id)]


def test_the_failure_of_an_inner_chord_fails_the_outer_one_whatever_stands_behind_its_body(app, t, drain):
    inner = chain(chord([t.fail.s()], t.total.s()), t.add.s(1), group(t.add.s(1), t.add.s(2)))
    result = chord([t.add.s(1, 1), inner], t.same.s()).delay()
    drain(app)
    with pytest.raises(ChordError, match="raised ChordError"):
        result.get(timeout=1)


@pytest.mark.parametrize(
    "final",
    [
        FinalState("REVOKED", "TaskRevokedError", ("expired",)),
        FinalState("FAILURE", "WorkerLostError", ("gone",)),
        FinalState("FAILURE", "TimeLimitExceeded", (1,)),
    ],
    ids=lambda final: final.error,
)
def test_a_header_task_that_never_runs_to_an_end_is_counted_as_failed(app, t, run_next, final):
    result = chord([t.add.s(1, 1) | t.add.s(1)], t.total.s()).delay()
    run_next(final=final)
    with pytest.raises(ChordError, match=final.error):
        result.get(timeout=1, follow_parents=False)


@pytest.mark.parametrize("raised", [Ignore(), Reject("no", requeue=False)], ids=["ignored", "rejected"])
def test_a_header_task_that_leaves_no_result_does_not_keep_the_others_waiting(app, t, drain, raised):
    @app.task
    def leave():
        raise raised

    result = chord([t.add.s(1, 1), leave.s()], t.total.s()).delay()
    drain(app)
    with pytest.raises(ChordError, match=type(raised).__name__):
        result.get(timeout=1, follow_parents=False)


def test_a_run_that_is_repeated_is_counted_once_and_begins_the_same_body(app, t, run_next):
    result = chain(group(pair(t)), group(t.total.s(), t.total.s(1)), t.total.s()).delay()
    assert [ended.follow_ups for ended in run_next(times=3)] == [()] * 3
    begun = [[message.id for message in ended.follow_ups] for ended in run_next(times=3)]
    assert begun == [[member.id for member in result.parent.results]] * 3
    for _ in range(3):
        run_next(times=2)
    assert result.get(timeout=1) == 13


def test_header_tasks_that_retry_are_counted_when_they_are_done(app, t, drain):
    @app.task(bind=True, max_retries=5)
    def flaky(self, times):
        if self.request.retries < times:
            raise self.retry(countdown=0)
        return self.request.retries

    result = chord([flaky.s(2), flaky.s(0), flaky.s(1) | t.add.s(5)], t.same.s()).delay()
    drain(app)
    assert result.get(timeout=1) == [[2, 0, 6]]


def test_callbacks_that_are_chords_are_counted_too(app, t, drain):
    t.add.apply_async((1, 1), link=group(t.add.s(1), t.add.s(2)) | t.total.s())
    t.fail.apply_async(link_error=[chord([t.on_error.s(), t.on_error.s()], t.same.s("seen"))])
    ended = drain(app)
    assert [end.state for end in ended].count("FAILURE") == 1
    assert t.seen.count(("add", 2, 1)) == 1
    assert len([seen for seen in t.seen if seen[0] == "on_error"]) == 2


@pytest.mark.parametrize("settings", [{"result_backend": "disabled"}, {"result_backend": "rpc://"}])
def test_a_chord_without_a_chord_store_is_refused_at_the_call_and_names_the_setting(app, t, settings):
    # Nobody is there: it would be heard of if anything were sent.
    app.conf.update(settings, broker_url="amqp://127.0.0.1:1")
    app._celeriac.result_consumer.close()
    works = [chord(pair(t), t.total.s()), chain(t.add.s(1, 1), group(t.add.s(1), t.add.s(2)), t.total.s())]
    for work in works:
        with pytest.raises(NotImplementedError, match="result_backend"):
            work.delay()
    assert works[0].apply().get() == 6


def test_header_tasks_may_end_days_after_each_other_whenever_results_expire(app, tasks):
    app.conf["result_expires"] = 60
    with Sandbox(app) as sandbox:
        chord([tasks.add.s(1, 1), tasks.add.s(2, 2).set(countdown=3 * 86400)])(tasks.keep.s())
        sandbox.advance("4 days")
    assert tasks.seen[-1] == ("keep", [2, 4])


def test_a_header_task_is_requeued_without_records_while_the_chord_store_is_unavailable(app, t, run_next, monkeypatch):
    def away(part):
        raise BackendUnavailable("away")

    result = chord([t.add.s(1, 1)])(t.total.s())
    monkeypatch.setattr(chords, "_UNAVAILABLE_S_MAX", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(app._celeriac.result_consumer.chord_store(), "add_result", away)
        (ended,) = run_next(final=FinalState("REVOKED", "TaskRevokedError", ("expired",)))
    assert (ended.records, ended.follow_ups) == ((), ())
    assert isinstance(ended.verdict, Requeue)
    assert result.state == "PENDING"


def test_forget_reaches_the_steps_before_a_group(app, tasks, drain):
    add = tasks.add
    result = (add.s(1, 1) | group(add.s(1), add.s(2)) | add.si(1, 2) | group(add.s(3), add.s(4)) | add.si(3, 4)).delay()
    drain(app)
    ids = [leaf.id for leaf in (result, *result.leaves_before())]
    assert [app.AsyncResult(each).state for each in ids] == ["SUCCESS"] * 7
    result.forget()
    assert [app.AsyncResult(each).state for each in ids] == ["PENDING"] * 7
