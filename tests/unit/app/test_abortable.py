"""Tasks that can be asked to stop."""

from __future__ import annotations

import pytest

from celeriac.contrib.abortable import ABORTED, AbortableAsyncResult, AbortableTask


@pytest.fixture
def export(app):
    @app.task(bind=True, base=AbortableTask, name="export")
    def export(self, rows):
        done = 0
        for row in range(rows):
            if row == 2:  # as somebody elsewhere does
                self.AsyncResult(self.request.id).abort()
            if self.is_aborted():
                break
            done += 1
        return done

    return export


def test_a_task_that_checks_is_aborted_stops_after_abort(app, drain, export):
    result = export.delay(10)
    assert isinstance(result, AbortableAsyncResult)
    drain(app)
    assert result.get(timeout=1) == 2
    assert not result.is_aborted()


def test_abort_marks_a_waiting_task_as_aborted(app, export):
    result = export.apply_async((1,))
    result.abort()
    assert (result.state, result.is_aborted(), result.ready()) == (ABORTED, True, False)


def test_abort_does_not_change_a_finished_task(app, drain, export):
    result = export.delay(1)
    drain(app)
    result.abort()
    assert (result.state, result.result) == ("SUCCESS", 1)


def test_outside_of_a_run_no_task_is_aborted(export):
    assert not export.is_aborted()
    assert export(1) == 1


def test_abort_without_a_result_backend_names_the_setting(app, export):
    app.conf.result_backend = "disabled"
    with pytest.raises(NotImplementedError, match="result_backend"):
        export.AsyncResult("an-id").abort()


def test_a_request_to_stop_outlasts_progress_and_ends_with_the_task(app, drain):
    @app.task(bind=True, base=AbortableTask, name="generate")
    def generate(self):
        self.update_state(meta="first token")
        return self.is_aborted()

    first = generate.delay()
    first.abort()
    drain(app)
    assert first.get(timeout=1) is True

    app.AsyncResult(first.id).forget()
    again = generate.apply_async(task_id=first.id)
    assert not again.is_aborted()
    again.abort()
    again.forget()
    assert not again.is_aborted()
