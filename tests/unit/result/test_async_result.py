from __future__ import annotations

import asyncio
import pickle
import queue
import threading
import time
from datetime import datetime, timezone

import pytest

from celeriac import AsyncResult, Celeriac
from celeriac._core.control.messages import CONTROL_TOPIC, decode_request
from celeriac._core.model.message import Settlement
from celeriac._core.model.runs.context import RunEnvironment
from celeriac.exceptions import Ignore, TaskError, TaskRevokedError, TimeoutError  # noqa: A004 - the public name
from celeriac.result import allow_join_result, result_from_tuple
from celeriac.result import backend as result_backend
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import perform
from support.stamps import stamps_can_be_revoked


class OwnError(Exception):
    pass


class Leaving(BaseException):
    pass


@pytest.fixture
def div(app: Celeriac):
    @app.task
    def div(x, y):
        if y == 0:
            raise OwnError("zero", x)
        return x / y

    return div


def test_a_result_goes_from_pending_to_success(app, div, drain):
    result = div.delay(4, 2)
    assert (result.state, result.ready(), result.result, result.exists()) == ("PENDING", False, None, False)
    drain(app)
    assert (result.state, result.status, result.ready(), result.successful(), result.failed()) == (
        "SUCCESS",
        "SUCCESS",
        True,
        True,
        False,
    )
    assert result.get(timeout=1) == result.wait() == result.result == result.info == 2
    assert abs((datetime.now(timezone.utc) - result.date_done).total_seconds()) < 60
    assert result.name == div.name


def test_a_failed_task_raises_its_own_exception_with_the_workers_traceback(app, div, drain):
    result = div.delay(4, 0)
    drain(app)
    assert (result.state, result.failed(), result.successful()) == ("FAILURE", True, False)
    with pytest.raises(OwnError) as caught:
        result.get(timeout=1)
    assert caught.value.args == ("zero", 4)
    assert 'raise OwnError("zero", x)' in str(caught.value.__cause__)
    assert "OwnError" in result.traceback
    with pytest.raises(OwnError):
        result.maybe_throw()
    with pytest.raises(OwnError):
        result.throw()
    with pytest.raises(LookupError):
        result.throw(LookupError())
    assert isinstance(result.get(timeout=1, propagate=False), OwnError)
    assert isinstance(result.maybe_throw(propagate=False), OwnError)


@pytest.mark.parametrize("kind", [asyncio.CancelledError, GeneratorExit, Leaving])
def test_a_base_exception_is_raised_as_the_cause_of_a_task_error(app, drain, kind):
    @app.task
    def leave():
        raise kind("off")

    result = leave.delay()
    drain(app)
    for look in (lambda: result.get(timeout=1), result.maybe_throw, lambda: asyncio.run(result.aget(timeout=1))):
        with pytest.raises(TaskError, match=rf"{kind.__name__}\('off'\)") as caught:
            look()
        assert type(caught.value.__cause__) is kind
        assert "raise kind" in str(caught.value.__cause__.__cause__)
    assert type(result.get(timeout=1, propagate=False)) is type(result.result) is kind
    told: queue.Queue[BaseException] = queue.Queue()
    result.then(print, told.put)
    assert type(told.get(timeout=10)) is TaskError


def test_an_unknown_id_is_pending_and_times_out_with_id_and_state(app):
    result = app.AsyncResult("unknown")
    assert result.state == "PENDING"
    assert result.maybe_throw() is None
    with pytest.raises(TimeoutError, match=r"no result of unknown after 0.01 s; its state is PENDING"):
        result.get(timeout=0.01)
    with pytest.raises(AsyncResult.TimeoutError):
        result.get(timeout=0)


def test_get_wakes_when_the_result_arrives(app, div, drain):
    result = div.delay(6, 2)
    got = []
    waiting = threading.Thread(target=lambda: got.append(result.get(timeout=20)))
    waiting.start()
    drain(app)
    waiting.join(timeout=20)
    assert got == [3]


def test_get_passes_each_state_to_on_message(app, drain):
    seen = []

    @app.task(bind=True)
    def slow(self):
        self.update_state(state="PROGRESS", meta={"done": 1})
        deadline = time.monotonic() + 10
        while len(seen) < 1 and time.monotonic() < deadline:
            time.sleep(0.002)
        return "end"

    result = slow.delay()
    got = []
    told = lambda message: seen.append((message["status"], message["result"]))  # noqa: E731
    waiting = threading.Thread(target=lambda: got.append(result.get(timeout=20, on_message=told)))
    waiting.start()
    drain(app)
    waiting.join(timeout=20)
    assert got == ["end"]
    assert seen == [("PROGRESS", {"done": 1}), ("SUCCESS", "end")]


def test_callback_and_interval_are_called(app, div, drain):
    result = div.delay(6, 2)
    calls = []

    def tick():
        if not calls:
            drain(app)
        calls.append("tick")

    assert result.get(timeout=10, interval=0.01, on_interval=tick, callback=lambda *got: calls.append(got)) == 3
    assert calls[0] == "tick"
    assert calls[-1] == (result.id, 3)


def test_get_on_an_ignored_result_returns_none_at_once_and_the_state_stays_pending(app, drain):
    @app.task(ignore_result=True)
    def silent():
        return 5

    @app.task
    def loud():
        return 5

    for result in (silent.delay(), loud.apply_async(ignore_result=True)):
        assert result.get(timeout=5) is None
        drain(app)
        assert result.state == "PENDING"
    kept = silent.apply_async(ignore_result=False)
    drain(app)
    assert kept.get(timeout=5) == 5


def test_forget_deletes_the_record(app, div, drain):
    result = div.delay(1, 1)
    drain(app)
    assert result.get(timeout=1) == 1
    result.forget()
    assert result.state == "PENDING"


def test_waiting_within_a_task_is_refused_unless_allowed(app, div, drain):
    errors = []

    @app.task
    def waits(how):
        other = div.delay(2, 1)
        try:
            if how == "plain":
                other.get(timeout=0.01)
            elif how == "option":
                other.get(timeout=0.01, disable_sync_subtasks=False)
            else:
                with allow_join_result():
                    other.get(timeout=0.01)
        except (RuntimeError, TimeoutError) as exc:
            errors.append(type(exc).__name__)

    for how in ("plain", "option", "context"):
        waits.delay(how)
    drain(app)
    assert errors == ["RuntimeError", "TimeoutError", "TimeoutError"]


def test_a_revoked_task_does_not_run_and_its_result_says_so(app, drain):
    ran = []
    app.task(name="never")(lambda: ran.append(1))
    result = app.tasks["never"].delay()
    listener = app._celeriac.producer.broker().bus.subscribe([CONTROL_TOPIC])
    result.revoke(terminate=True, signal="SIGKILL")
    assert result.state == "REVOKED"
    with pytest.raises(TaskRevokedError, match="revoked"):
        result.get(timeout=1)
    assert isinstance(result.get(timeout=1, propagate=False), TaskRevokedError)
    heard = listener.receive(5)
    listener.close()
    said = decode_request(heard[0][1])
    expected = {"task_id": [result.id], "terminate": True, "signal": "SIGKILL", "stored": True}
    assert (said.command, dict(said.arguments)) == ("revoke", expected)
    assert app._celeriac.producer.broker().take(["celery"], 1, 0)[0].cancelled


def test_a_revoke_does_not_undo_a_success_and_works_for_ids_no_one_knows(app, div, drain):
    result = div.delay(1, 1)
    drain(app)
    app.revoke([result.id, "never-sent"])
    assert app.AsyncResult(result.id).state == "SUCCESS"
    assert app.AsyncResult("never-sent").state == "REVOKED"


def test_revoke_leaves_the_state_of_a_claimed_task_to_its_node(app, div, drain):
    held, waiting, delayed = div.delay(6, 2), div.delay(1, 1), div.apply_async((1, 1), countdown=3600)
    node = app._celeriac.make_broker()
    node.open()
    (delivery,) = node.take(["celery"], 1, 0)
    assert delivery.message.id == held.id
    app.revoke([held.id, waiting.id, delayed.id])
    assert [each.state for each in (held, waiting, delayed)] == ["PENDING", "REVOKED", "REVOKED"]
    seat = ExecutionSlot(ProcessEnv(RunEnvironment("n"), app._celeriac.worker_config().results))
    ended = perform(app.tasks, delivery.message, seat)
    seat.close()
    node.settle([Settlement(delivery.receipt, ended.verdict, ended.records)])
    node.close()
    assert held.get(timeout=1) == 3


def test_handles_of_one_id_are_equal_and_survive_pickling(app, div):
    result = div.delay(1, 1)
    same = app.AsyncResult(result.id)
    assert result == same == result.id
    assert hash(result) == hash(same)
    assert {result: 1}[same] == 1
    assert result != app.AsyncResult("other")
    assert str(result) == result.id == result.task_id
    assert pickle.loads(pickle.dumps(result)) == result
    assert repr(result) == f"<AsyncResult: {result.id}>"


def test_a_handle_needs_an_id():
    for wrong in (None, "", 5):
        with pytest.raises(ValueError, match="needs the id"):
            AsyncResult(wrong)


def test_a_handle_has_a_form_that_can_be_serialized(app):
    parent = app.AsyncResult("p")
    child = AsyncResult("c", app=app, parent=parent)
    assert child.as_tuple() == (("c", (("p", None), None)), None)
    again = result_from_tuple(child.as_tuple(), app)
    assert (again, again.parent) == (child, parent)
    assert child.as_list() == ["c", "p"]


def test_extended_results_have_the_name_arguments_worker_and_queue(app, div, drain):
    app.conf.result_extended = True
    result = div.delay(4, 2)
    drain(app)
    fresh = app.AsyncResult(result.id)
    assert (fresh.name, fresh.args, fresh.kwargs, fresh.worker, fresh.retries, fresh.queue) == (
        div.name,
        [4, 2],
        {},
        "celery@test",
        0,
        "celery",
    )


def test_a_returned_handle_is_stored_as_its_tuple(app, div, drain):
    @app.task
    def starts():
        return div.delay(4, 2)

    result = starts.delay()
    drain(app)
    inner = result_from_tuple(result.get(timeout=1), app)
    assert inner.get(timeout=1) == 2


def test_without_a_backend_results_say_what_to_do():
    app = Celeriac("disabled", broker="memory://disabled", backend="disabled", set_as_current=False)
    result = app.task(name="x")(lambda: 1).delay()
    with pytest.raises(NotImplementedError, match="set result_backend"):
        result.get(timeout=1)
    result.revoke()
    app.close()


def test_update_state_needs_an_id_and_defaults_to_progress(app):
    @app.task(bind=True)
    def me(self): ...

    with pytest.raises(RuntimeError, match="needs a task_id"):
        me.update_state(state="X")
    me.update_state("some-id", meta=1)
    assert app.AsyncResult("some-id").state == "PROGRESS"
    me.update_state("some-id", "X", {"a": 1})
    assert (app.AsyncResult("some-id").state, app.AsyncResult("some-id").info) == ("X", {"a": 1})


def test_pickled_results_are_refused_unless_accepted(app, div, drain):
    app.conf.result_serializer = "pickle"
    result = div.delay(4, 2)
    drain(app)
    with pytest.raises(Exception, match="accept_content"):
        _ = result.state
    app.conf.result_accept_content = ["pickle"]
    assert result.get(timeout=1) == 2


def test_intermediate_states_do_not_end_a_wait(app, div, drain):
    result = div.delay(6, 2)
    got = []
    waiting = threading.Thread(target=lambda: got.append(result.get(timeout=20)))
    waiting.start()
    for done in range(5):
        app.backend.store_result(result.id, {"done": done}, "PROGRESS")
    assert got == []
    drain(app)
    waiting.join(timeout=20)
    assert got == [3]


def test_a_custom_state_is_not_replaced_by_a_late_started_record(app, monkeypatch):
    monkeypatch.setattr(result_backend, "_START_WAIT_S", 20.0)

    @app.task(bind=True, track_started=True)
    def own(self):
        self.update_state(state="HALTED")
        raise Ignore

    result = own.delay()
    reports = []

    def report_later(record):
        reports.append(threading.Timer(0.05, app._celeriac.result_consumer.backend().write, ([record],)))
        reports[-1].start()

    seat = ExecutionSlot(
        ProcessEnv(RunEnvironment("celery@test"), app._celeriac.worker_config().results, on_started=report_later)
    )
    (waiting,) = app._celeriac.producer.broker().admin.peek("celery", 1)
    perform(app._celeriac.load_tasks(), waiting.message, seat)
    reports[0].join()
    assert result.state == "HALTED"
    seat.close()


def test_custom_states_are_queued_behind_a_slow_started_record(app, monkeypatch):
    monkeypatch.setattr(result_backend, "_START_WAIT_S", 0.01)

    @app.task(bind=True, track_started=True)
    def own(self):
        self.update_state(state="FIRST")
        app._celeriac.result_consumer.backend().write([with_the_node.pop(0)])
        self.update_state(state="LAST")
        raise Ignore

    result = own.delay()
    with_the_node = []
    seat = ExecutionSlot(
        ProcessEnv(
            RunEnvironment("celery@test"), app._celeriac.worker_config().results, on_started=with_the_node.append
        )
    )
    (waiting,) = app._celeriac.producer.broker().admin.peek("celery", 1)
    perform(app._celeriac.load_tasks(), waiting.message, seat)
    seat.close()
    assert [record.state for record in with_the_node] == ["FIRST", "LAST"]
    app._celeriac.result_consumer.backend().write(with_the_node)
    assert result.state == "LAST"


def test_a_custom_state_stays_if_the_task_raises_ignore(app, drain):
    @app.task(bind=True)
    def own(self, state, meta):
        self.update_state(state=state, meta=meta)
        raise Ignore

    results = [own.delay("HALTED", {"at": 3}), own.delay("FAILURE", {"at": 3}), own.delay("FAILURE", KeyError.__name__)]
    drain(app)
    assert [result.state for result in results] == ["HALTED", "FAILURE", "FAILURE"]
    assert results[0].info == {"at": 3}
    # Data of a state that exceptions have is the argument of one, so that every client can read it.
    assert results[1].info.args == ({"at": 3},)
    with pytest.raises(Exception, match="KeyError"):
        results[2].get(timeout=1)


def test_ignore_result_of_the_call_overrides_that_of_the_task(app, drain):
    kept, ignored = app.task(lambda: 1, name="kept"), app.task(lambda: 1, name="ignored", ignore_result=True)
    results = [kept.apply_async(ignore_result=True), ignored.apply_async(ignore_result=False)]
    drain(app)
    assert [result.exists() for result in results] == [False, True]
    assert [result.get(timeout=1) for result in results] == [None, 1]


def test_errors_of_a_task_whose_result_is_ignored_are_kept_if_it_says_so(app, drain):
    @app.task(ignore_result=True, store_errors_even_if_ignored=True)
    def fails(bad):
        return 1 / (0 if bad else 1)

    results = [fails.delay(True), fails.delay(False)]
    drain(app)
    assert [app.AsyncResult(result.id).state for result in results] == ["FAILURE", "PENDING"]


@stamps_can_be_revoked()
def test_tasks_are_revoked_by_their_stamps_from_a_handle(app):
    listener = app._celeriac.producer.broker().bus.subscribe([CONTROL_TOPIC])
    handle = app.AsyncResult("an-id")
    handle.revoke_by_stamped_headers({"customer": ["acme"]}, terminate=True)
    said = decode_request(listener.receive(5)[0][1])
    handle.revoke_by_stamped_headers({"customer": ["acme"]}, wait=True, timeout=0.01)
    assert decode_request(listener.receive(5)[0][1]).reply_to
    assert said.reply_to
    listener.close()
    assert said.command == "revoke_by_stamped_headers"
    assert dict(said.arguments) == {"headers": {"customer": ["acme"]}, "terminate": True, "signal": "SIGTERM"}
