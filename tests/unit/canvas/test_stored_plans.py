"""What follows a task, kept in the result store: the same workflows, with small messages, and nothing left behind."""

from __future__ import annotations

import itertools
import sys

import pytest

from celeriac import Task
from celeriac.canvas import chain, chord, group
from celeriac.core.engine.effects import FinalState
from celeriac.exceptions import BackendRejected, CeleriacError, ChordError, TaskRevokedError
from celeriac.model.context import RunEnvironment
from celeriac.model.message import Bury, Settlement
from celeriac.wire.plans import MARK, PREFIX
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import perform
from celeriac.worker.node.committer import Committer


@pytest.fixture(autouse=True)
def all_is_stored(app):
    """Also what is short."""
    app.conf.workflow_stored_steps_min = 1


@pytest.fixture
def pages(app):
    """The keys of the plans that are kept now."""
    return lambda: sorted(app.result_consumer.backend().kv.scan(PREFIX))


@pytest.fixture
def work(app):
    """Run what waits, committed as a node does it. With `lose` each run is done twice, the first one being lost."""
    broker = app.producer.broker()
    committer = Committer(broker, app.result_consumer.backend(), lambda action, text, **_: pytest.fail(text))

    def run(lose=False, final_state=None):
        done = []
        seat = ExecutionSlot(ProcessEnv(RunEnvironment("n"), app.worker_config().results))
        while deliveries := broker.take(("celery",), 64, 0):
            for delivery in deliveries:
                if lose:
                    perform(app.tasks, delivery.message, seat, final_state=final_state)
                ended = perform(app.tasks, delivery.message, seat, final_state=final_state)
                one = Settlement(delivery.receipt, ended.verdict, ended.records, ended.follow_ups, ended.obsolete_keys)
                committer.commit([one], None)
                done.append((delivery.message, ended))
        seat.close()
        return done

    return run


@pytest.fixture
def same(app):
    """Returns what it is given."""

    @app.task(name="t.same")
    def same(value, text=""):
        return value

    return same


def size(message):
    return len(message.headers) + len(message.body)


@pytest.mark.parametrize("many", [1_000, pytest.param(10_000, marks=pytest.mark.proof)])
def test_a_chain_of_ten_thousand_steps_moves_no_message_over_4_kb_and_linear_bytes(tasks, work, pages, many):
    def moved(steps):
        result = chain(tasks.keep.s(0), *(tasks.keep.s(index) for index in range(1, steps))).delay()
        kept = sum(len(value) for value in tasks.app.result_consumer.backend().kv.get_many(pages()))
        done = work()
        assert len(done) == steps
        assert max(size(message) for message, _ in done) < 4096
        assert result.id == done[-1][0].id
        return kept + sum(size(message) for message, _ in done)

    assert moved(many) < 11 * moved(many // 10)
    assert pages() == []


@pytest.mark.parametrize("form", ["stored", "embedded"])
def test_the_work_of_a_wide_chord_is_linear_in_its_width(tasks, same, work, form):
    tasks.app.conf.workflow_form = form

    def spent(width):
        """Calls of functions, and bytes of messages."""
        calls = itertools.count()
        sys.setprofile(lambda *_: next(calls))
        try:
            result = chord(tasks.add.si(1, 1) for _ in range(width))(same.s())
            done = work()
        finally:
            sys.setprofile(None)
        assert result.get() == [2] * width
        return next(calls), sum(size(message) for message, _ in done)

    spent(2)  # what is done once
    (few_calls, few_bytes), (many_calls, many_bytes) = spent(30), spent(300)
    assert many_calls < 11 * few_calls
    assert many_bytes < 11 * few_bytes


def test_a_long_stored_chain_gives_no_warning(tasks, recwarn):
    chain(tasks.add.s(0, 0), *(tasks.add.s(1) for _ in range(300))).delay()
    assert not recwarn.list


@pytest.mark.parametrize("serializer", ["json", "msgpack", "pickle"])
def test_results_parents_and_children_are_those_that_the_client_knows(tasks, work, pages, serializer):
    tasks.app.conf.update(task_serializer=serializer, accept_content=[serializer])
    result = chain(tasks.add.s(0, 1), *(tasks.add.s(1) for _ in range(99))).delay()
    handles = [result, *result.parents()]
    assert [message.id for message, _ in work(lose=True)] == [handle.id for handle in reversed(handles)]
    assert [handle.get() for handle in handles] == list(range(100, 0, -1))
    assert handles[5].children == [handles[4]]
    assert pages() == []


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_failed_step_fails_all_later_steps_and_deletes_the_plan_unless_failures_are_kept(tasks, work, pages, is_kept):
    tasks.app.conf.task_keep_failures = is_kept
    result = chain(tasks.add.s(0, 1), tasks.fail.s(), *(tasks.add.s(1) for _ in range(98))).delay()
    done = work(lose=True)
    handles = [result, *result.parents()]
    assert len(done) == 2
    assert [handle.state for handle in handles] == ["FAILURE"] * 99 + ["SUCCESS"]
    assert {repr(handle.result) for handle in handles[:-1]} == {"ValueError('no', 1)"}
    assert len(pages()) == (4 if is_kept else 0)


def test_a_dead_letter_keeps_its_plan_and_continues_when_revived(tasks, work, pages):
    @tasks.app.task(acks_on_failure=False, name="t.flaky")
    def flaky():
        if not tasks.seen:
            tasks.seen.append("once")
            raise ValueError("not yet")
        return 1

    result = chain(flaky.s(), *(tasks.add.s(1) for _ in range(40))).delay()
    work()
    assert result.state == "FAILURE"
    broker = tasks.app.producer.broker()
    broker.admin.revive([broker.admin.dead("celery", 10)[0].message.id])
    work()
    assert result.get() == 41
    assert pages() == []


def test_a_missing_plan_page_fails_every_later_step(tasks, work, pages):
    result = chain(tasks.add.s(0, 1), *(tasks.add.s(1) for _ in range(98)), tasks.add.s(1)).apply_async(task_id="last")
    tasks.app.result_consumer.backend().kv.delete_many([page for page in pages() if page.endswith("-1")])
    done = work()
    handles = [result, *result.parents()][::-1]
    ran = len(done)
    assert 30 < ran < 40
    assert [handle.state for handle in handles] == ["SUCCESS"] * (ran - 1) + ["FAILURE"] * (101 - ran)
    assert all("cannot be found in the result store" in str(handle.result) for handle in handles[ran:])


def test_a_chord_whose_header_task_has_lost_its_plan_fails_and_is_not_waited_for(tasks, same, work, pages):
    long = chain(tasks.add.s(0, 1), *(tasks.add.s(1) for _ in range(50)))
    result = chord([long, tasks.add.s(1, 1)])(same.s())
    tasks.app.result_consumer.backend().kv.delete_many([page for page in pages() if page.endswith("-1")])
    work()
    with pytest.raises(ChordError, match="cannot be found"):
        result.get(timeout=1, follow_parents=False)


def test_a_chord_whose_own_plan_is_gone_fails_by_name(tasks, same, work, pages):
    result = (group(tasks.add.s(1, n) for n in range(3)) | same.s() | same.s()).delay()
    tasks.app.result_consumer.backend().kv.delete_many(pages())
    work()
    for handle in (result, result.parent):
        with pytest.raises(ChordError, match="cannot be found in the result store"):
            handle.get(timeout=1)


def test_the_header_tasks_of_a_wide_chord_do_not_carry_its_body(tasks, same, work, pages):
    text = "a long argument of the body " * 100
    work_ = group(tasks.add.s(n, n) for n in range(50)) | same.s(text=text) | same.s(text=text)
    result = work_.delay()
    done = work(lose=True)
    assert max(size(message) for message, _ in done[:50]) < 2000
    assert result.get() == [2 * n for n in range(50)]
    assert pages() == []


def test_a_chord_that_fails_keeps_the_plan_of_its_body_for_a_retry(tasks, same, work, pages):
    result = (group(tasks.add.s(1, 1), tasks.fail.s()) | same.s() | same.s()).delay()
    work()
    assert (result.state, result.parent.state) == ("FAILURE", "FAILURE")
    assert len(pages()) == 1


def test_a_replacement_is_followed_by_what_followed_the_task(tasks, work, pages):
    @tasks.app.task(bind=True)
    def more(task, value):
        raise task.replace(chain(tasks.add.s(value, 1), *(tasks.add.s(1) for _ in range(40))))

    result = chain(tasks.add.s(0, 1), more.s(), *(tasks.add.s(1) for _ in range(40))).delay()
    work(lose=True)
    assert result.get() == 1 + 41 + 40
    assert pages() == []


def test_a_step_that_was_cancelled_revokes_all_behind_it(tasks, work, pages):
    result = chain(tasks.add.s(0, 1), *(tasks.add.s(1) for _ in range(40))).delay()
    work(final_state=FinalState("REVOKED", "TaskRevokedError", ("revoked",)))
    assert {handle.state for handle in (result, *result.parents())} == {"REVOKED"}
    assert isinstance(result.result, TaskRevokedError)
    assert pages() == []


def test_plan_pages_last_until_their_workflow_completes(tasks, work, pages, monkeypatch):
    from celeriac.wire import plans

    monkeypatch.setattr(plans, "KEEP_S", 1)
    result = chain(tasks.add.s(0, 1), *(tasks.add.s(1).set(countdown=0) for _ in range(70))).delay()
    assert len(pages()) == 3
    work()
    assert result.get() == 71


@pytest.mark.parametrize("backend", ["disabled", "rpc://"])
def test_asking_for_what_the_result_store_cannot_do_raises_at_the_call_and_names_the_setting(tasks, backend):
    # Nobody is there: it would be heard of if anything were sent.
    tasks.app.conf.update(broker_url="amqp://127.0.0.1:1", result_backend=backend, workflow_form="stored")
    tasks.app.result_consumer.close()
    with pytest.raises(NotImplementedError, match=r"workflow_form='stored' needs .* result_backend"):
        chain(tasks.add.s(0, 1), tasks.add.s(1), tasks.add.s(1)).delay()


def test_chains_are_embedded_in_messages_without_a_result_backend(tasks, work):
    tasks.app.conf.update(result_backend="disabled")
    chain(tasks.add.s(0, 1), *(tasks.add.s(1) for _ in range(9))).delay()
    assert len(work()) == 10


def test_the_embedded_workflow_form_stores_no_plan(tasks, work, pages):
    tasks.app.conf.workflow_form = "embedded"
    result = chain(tasks.add.s(0, 1), *(tasks.add.s(1) for _ in range(40))).delay()
    assert pages() == []
    work()
    assert result.get() == 41


@pytest.mark.parametrize(("steps_min", "stored"), [(1, [0, 1, 0]), (2, [0, 0, 0])])
def test_a_worker_stores_a_single_remaining_step_if_the_setting_says_so(tasks, work, steps_min, stored):
    tasks.app.conf.workflow_form = "embedded"
    result = (tasks.add.s(1, 1) | tasks.add.s(1) | tasks.add.s(1)).delay()
    tasks.app.conf.update(workflow_form="stored", workflow_stored_steps_min=steps_min)
    assert [MARK.encode() in message.body for message, _ in work()] == stored
    assert result.get(timeout=1) == 4


def test_a_header_may_begin_with_a_chord_that_has_an_empty_header(same, work):
    result = chord([chord([], same.s())], same.s()).delay()
    work()
    assert result.get(timeout=1) == [[]]


def test_error_callbacks_of_a_task_and_of_its_chord_are_kept_apart(tasks, work):
    failing, body = tasks.fail.s(), tasks.keep.s()
    failing.link_error(chain(tasks.keep.si("own", step) for step in range(3)))
    body.link_error(chain(tasks.keep.si("body", step) for step in range(3)))
    chord([failing])(body)
    work()
    assert sorted(tasks.seen[1:]) == [("keep", name, step) for name in ("body", "own") for step in range(3)]


def test_a_retry_requested_by_a_hook_continues_the_stored_plan(app, tasks, work):
    class Twice(Task):
        def on_success(self, retval, task_id, args, kwargs):
            if not self.request.retries:
                self.retry(countdown=0, throw=False)

    twice = app.task(name="t.twice", base=Twice)(lambda: 5)
    result = (twice.s() | tasks.add.s(1)).delay()
    work()
    assert result.get(timeout=1) == 6


def test_a_task_whose_workflow_the_store_refuses_to_give_is_a_dead_letter(app, tasks, work, monkeypatch):
    def refuse(*_args):
        raise BackendRejected("that key is a list")

    result = chain(tasks.add.s(1, step) for step in range(4)).delay()
    monkeypatch.setattr(app.result_consumer.plans, "next_step", refuse)
    ((_, ended),) = work()
    assert isinstance(ended.verdict, Bury)
    with pytest.raises(CeleriacError, match="a list"):
        result.get(timeout=1)
