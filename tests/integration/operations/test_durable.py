"""What an operator sees of a durable task, and sending it an event."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator

import pytest

from celeriac import Celeriac, durable
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.exceptions import TimeoutError as ResultTimeout
from celeriac.operations import InvalidArgument, NotFound
from celeriac.result import diagnosis
from support.console import WAIT_S, serving
from support.deploy import url_of
from support.memory_app import drain, plain_environment

__all__ = ["drain", "plain_environment"]

on_sqlite = pytest.mark.parametrize("app", ["sqlite"], indirect=True)


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def app(request, tmp_path) -> Iterator[Celeriac]:
    with Celeriac("durable", broker=url_of(request, request.param, tmp_path)) as app:
        app.conf.worker_enable_remote_control = False  # so that the lack of a worker is not the reason

        @app.task(name="fulfil", bind=True, durable=True, shared=False)
        def fulfil(self, then=""):
            durable.step("charge", str, "receipt")
            approval = durable.wait_for("approval", timeout=86400)
            if then == "sleep":
                durable.sleep("cooling off", 3600)
            elif then == "call":
                durable.call("labels", app.signature("plain", queue="other"))
            elif then == "retry":
                raise self.retry(countdown=3600)
            elif then == "fail":
                raise KeyError("price")
            return approval

        app.task(name="plain", shared=False)(lambda *_: None)
        yield app


@pytest.mark.parametrize("way", ["python", "command", "console"])
def test_the_steps_are_shown_and_the_event_is_sent_once(app, drain, capsys, caplog, way):
    result = app.tasks["fulfil"].delay()
    drain(app)
    caplog.set_level(logging.INFO)
    value = {"by": "ann"}
    if way == "python":
        found = app.operations.tasks.describe(result.id)
        state, why, steps = found.state, found.why.sentence, [step.name for step in found.journal.steps]
        accepted = [app.operations.tasks.notify(result.id, "approval", value) for _ in range(2)]
    elif way == "command":
        assert main(["task", result.id], app=app) == 0
        assert "wait_for  approval: not finished, until" in capsys.readouterr().out
        assert main(["task", result.id, "--json"], app=app) == 0
        found = json.loads(capsys.readouterr().out)
        state, why, steps = found["state"], found["reason"], [step["name"] for step in found["journal"]["steps"]]
        accepted = [main(["notify", result.id, "approval", json.dumps(value)], app=app) == 0 for _ in range(2)]
    else:
        with serving(console_app(app)) as client:
            found = client.get(f"/api/task?id={result.id}").json()
            body = {"id": result.id, "name": "approval", "value": value}
            accepted = [client.post("/api/task/notify", json=body).json()["accepted"] for _ in range(2)]
        state, why, steps = found["state"], found["why"]["text"], [step["name"] for step in found["journal"]["steps"]]
        assert "task/notify" in caplog.text
        assert "ann" not in caplog.text
    assert (state, steps, accepted) == ("SUSPENDED", ["charge", "approval"], [True, False])
    assert why.startswith('It waits for "approval" until 20')
    assert app.operations.tasks.why(result.id).kind == "queued"  # although the timer of the wait is still there
    drain(app)
    assert result.get(timeout=WAIT_S) == value
    assert app.operations.tasks.why(result.id).kind == "finished"


@on_sqlite
@pytest.mark.parametrize(
    ("then", "kind", "text"),
    [
        ("sleep", "suspended", 'it sleeps in the step "cooling off" until'),
        ("call", "suspended", 'it waits for the tasks of the call "labels"'),
        ("retry", "not_due", "(retry 1)"),
    ],
)
def test_why_and_a_timeout_name_the_current_wait_and_not_an_earlier_one(app, drain, monkeypatch, then, kind, text):
    monkeypatch.setattr(diagnosis, "WAIT_S", WAIT_S)
    result = (app.tasks["fulfil"].s(then) | app.signature("plain")).delay()
    drain(app)
    result.parent.notify("approval")
    drain(app)
    reason = app.operations.tasks.why(result.parent.id)
    assert reason.kind == kind
    assert text in reason.text
    assert text.removeprefix("it ") in app.operations.tasks.why(result.id).text
    with pytest.raises(ResultTimeout) as raised:
        result.parent.get(timeout=0.01)
    assert text in str(raised.value)


def test_why_and_task_lead_from_a_call_to_its_tasks(app, drain, capsys):
    result = app.tasks["fulfil"].delay("call")
    result.notify("approval")
    drain(app)
    (child,) = app.operations.tasks.journal(result.id).wait.task_ids
    text = app.operations.tasks.why(result.id).text
    assert f"task {child}, which has to finish first, is waiting in queue 'other'" in text
    assert main(["task", result.id], app=app) == 0
    assert f"Tasks: {child}" in capsys.readouterr().out


@on_sqlite
def test_a_failed_task_shows_its_call_and_its_steps_without_a_history(app, drain):
    result = app.tasks["fulfil"].delay("fail")
    result.notify("approval")
    drain(app)
    found = app.operations.tasks.describe(result.id)
    assert (found.state, found.name, found.args, found.attempts) == ("FAILURE", "fulfil", "('fail',)", [])
    assert (found.journal.end, [step.name for step in found.journal.steps]) == ("FAILURE", ["charge", "approval"])


@on_sqlite
def test_an_event_for_the_wrong_task_is_refused(app, capsys):
    notify, waiting = app.operations.tasks.notify, app.tasks["fulfil"].delay()
    with pytest.raises(NotFound, match="is not known"):
        notify("typo", "approval")
    with pytest.raises(InvalidArgument, match="not a durable task"):
        notify(app.tasks["plain"].delay().id, "approval")
    with pytest.raises(InvalidArgument, match="name"):
        notify(waiting.id, "")
    assert main(["notify", waiting.id, "approval", "ann"], app=app) == 2
    assert "invalid JSON" in capsys.readouterr().err
    assert app.operations.tasks.journal("typo") is app.operations.tasks.journal(waiting.id) is None
    assert notify(waiting.id, "approval")  # before it has started
