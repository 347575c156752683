"""`app.backend`: results read and written by the ids of their tasks."""

from __future__ import annotations

import pytest

from celeriac import AsyncResult, Celeriac, GroupResult, group
from celeriac._core.model.runs.context import Context
from celeriac.exceptions import Ignore, NoEffectWarning, TaskRevokedError, TimeoutError  # noqa: A004
from celeriac.result import result_from_tuple
from celeriac.result.backend import DisabledBackend


@pytest.fixture
def invert(app):
    return app.task(lambda x: 1 / x, name="invert")


def test_the_backend_reads_stored_results_by_id(app, drain, invert):
    sender = app.task(lambda: invert.delay(2).id, name="sender").delay()
    failed = invert.delay(0)
    assert app.backend.get_task_meta(failed.id)["status"] == "PENDING"
    drain(app)
    (child,) = map(result_from_tuple, app.backend.get_children(sender.id))
    assert (app.backend.get_state(child.id), app.backend.get_result(child.id)) == ("SUCCESS", 0.5)
    assert isinstance(app.backend.get_task_meta(failed.id)["result"], ZeroDivisionError)
    assert "division by zero" in app.backend.get_traceback(failed.id)


def test_wait_for_and_get_many_return_records_without_raising_task_errors(app, drain, invert):
    good, bad = invert.delay(4).id, invert.delay(0).id
    with pytest.raises(TimeoutError):
        app.backend.wait_for(good, timeout=0.01)
    drain(app)
    assert app.backend.wait_for(good, timeout=1)["result"] == 0.25
    ends = {task_id: meta["status"] for task_id, meta in app.backend.get_many([good, bad], timeout=1)}
    assert ends == {good: "SUCCESS", bad: "FAILURE"}


def test_each_mark_as_method_sets_the_state_and_a_success_stays_until_forgotten(app):
    result = app.AsyncResult("by-hand")
    app.backend.mark_as_started(result.id, pid=7)
    assert (result.state, result.info) == ("STARTED", {"pid": 7})
    app.backend.mark_as_retry(result.id, OSError("away"), "first trace")
    assert (result.state, type(result.info), result.traceback) == ("RETRY", OSError, "first trace")
    app.backend.mark_as_failure(result.id, KeyError("k"), "second trace")
    assert (result.state, type(result.info), result.traceback) == ("FAILURE", KeyError, "second trace")
    app.backend.mark_as_revoked(result.id, "too late")
    app.backend.mark_as_done(result.id, 1, store_result=False)
    with pytest.raises(TaskRevokedError, match="too late"):
        result.get(timeout=1)
    app.backend.mark_as_done(result.id, 5)
    app.backend.store_result(result.id, None, "SENT")
    assert result.get(timeout=1) == 5
    app.backend.forget(result.id)
    assert app.backend.get_state(result.id) == "PENDING"


@pytest.mark.parametrize("data", ["out of paper", 7, ["a"], {"page": 3}])
def test_any_data_under_failure_comes_back_as_the_argument_of_an_exception(app, data):
    app.backend.store_result("by-hand", data, "FAILURE")
    assert app.backend.get_result("by-hand").args == (data,)


def test_mark_as_done_inside_a_task_uses_the_current_request(app, drain):
    @app.task(bind=True)
    def own(self):
        self.backend.mark_as_done(self.request.id, self.request.taskset)
        raise Ignore

    sent = group([own.s()]).delay()
    drain(app)
    meta = app.backend.get_task_meta(sent[0].id)
    assert (meta["result"], meta["group_id"]) == (sent.id, sent.id)


def test_marking_a_workflow_step_by_hand_warns_that_the_workflow_does_not_continue(app, invert):
    with pytest.warns(NoEffectWarning, match="returns or raises"):
        app.backend.mark_as_done("part", 1, Context(id="part", chord=invert.s()))
    assert app.backend.get_result("part") == 1


def test_groups_are_saved_found_and_deleted(app, invert):
    sent = group(invert.s(1), invert.s(2)).delay()
    app.backend.save_group(sent.id, sent)
    assert app.backend.restore_group(sent.id) == sent
    app.backend.delete_group(sent.id)
    assert app.backend.restore_group(sent.id) is None


def test_a_handle_that_is_given_a_backend_asks_that_one_and_not_the_current_app(app):
    with Celeriac("other", broker="memory://other-results", set_as_current=False) as other:
        other.backend.mark_as_done("there", 3)
        GroupResult("both", [AsyncResult("there")]).save(backend=other.backend)
        assert AsyncResult("there").state == "PENDING"
        assert AsyncResult("there", backend=other.backend).get(timeout=1) == 3
        assert GroupResult.restore("both", backend=other.backend).get(timeout=1) == [3]


def test_as_uri_hides_the_password_and_does_not_connect():
    backend = Celeriac("far", broker="redis://:secret@127.0.0.1:1/0", set_as_current=False).backend
    assert "secret" not in backend.as_uri() + repr(backend)
    assert backend.as_uri(include_password=True) == "redis://:secret@127.0.0.1:1/0"


def test_update_state_does_not_fail_a_task_when_results_are_disabled(app):
    app.conf.update(result_backend="disabled", task_store_eager_result=True)

    @app.task(bind=True)
    def climb(self):
        self.update_state(state="CLIMBING")
        return "on top"

    assert climb.apply().get() == "on top"
    assert isinstance(climb.backend, DisabledBackend)
    assert app.backend.as_uri() == "disabled://"
    for ask in (app.backend.ensure_chords_allowed, lambda: app.backend.get_state("id")):
        with pytest.raises(NotImplementedError, match="set result_backend"):
            ask()
