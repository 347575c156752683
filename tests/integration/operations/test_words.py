"""The console and our own commands have one word for each state."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path

import pytest

from celeriac import Celeriac, chain, console, durable
from celeriac.cli import main
from celeriac.exceptions import Retry
from celeriac.operations.state_words import STATE_WORDS
from celeriac.testing.worker import start_worker
from support.console import runs_of
from support.memory_app import drain, plain_environment
from support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["drain", "plain_environment"]


@pytest.fixture
def app(tmp_path) -> Iterator[Celeriac]:
    with Celeriac("words", broker=f"sqlite:///{tmp_path}/celeriac.db", worker_task_history=True) as app:

        @app.task(name="approve", durable=True, shared=False)
        def approve():
            answer = durable.wait_for("approval", timeout=86400)
            if answer == "later":
                raise approve.retry(countdown=3600)
            if answer == "no":
                raise KeyError("refused")

        app.task(name="plain", shared=False)(lambda *_: None)
        yield app


def printed(app, capsys, *arguments) -> str:
    assert main(list(arguments), app=app) == 0
    return capsys.readouterr().out


def test_the_console_has_the_same_words_as_the_commands():
    script = Path(console.__file__).with_name("static").joinpath("widgets.js").read_text()
    table = script.partition("const STATES = {")[2].partition("};")[0]

    labels = dict(re.findall(r'(\w+): \["([^"]+)"', table))
    assert labels == {state: word.capitalize() for state, word in STATE_WORDS.items()}


@pytest.mark.never_rerun
def test_a_durable_task_is_suspended_until_its_event_and_then_running(app, drain, capsys):
    result = chain(app.tasks["approve"].s().set(task_id="first"), app.tasks["plain"].s()).delay()
    drain(app)

    def words() -> list[str]:
        commands = (["workflows"], ["workflows", result.id], ["queues", "peek", "celery"])
        # A queue also lists the old timer, after the message that wakes the task.
        return [re.findall(r"first +approve\S* +(\w+)", printed(app, capsys, *command))[0] for command in commands]

    assert words() == ["suspended"] * 3
    app.AsyncResult("first").notify("approval")
    assert words() == ["running"] * 3


@pytest.mark.never_rerun
def test_a_durable_task_that_waits_for_its_retry_is_running(app, drain):
    result = app.tasks["approve"].delay()
    drain(app)
    result.notify("approval", "later")
    drain(app)

    assert app.operations.workflows.graph(result.id).states == {"RUNNING": 1}
    assert app.operations.tasks.why(result.id).text.startswith("it is delayed until 2")


@pytest.mark.never_rerun
def test_the_timer_of_a_wait_that_is_over_does_not_hide_a_failure_in_the_graph(app, drain):
    result = app.tasks["approve"].delay()
    drain(app)
    result.notify("approval", "no")
    drain(app)

    assert app.operations.workflows.graph(result.id).states == {"FAILURE": 1}


@pytest.mark.never_rerun
def test_the_tasks_of_a_queue_are_selected_by_the_word_or_by_the_value(app, capsys):
    app.tasks["plain"].apply_async(task_id="now")
    app.tasks["plain"].apply_async(task_id="later", countdown=3600).revoke()

    for state in ("waiting", "ready"):
        _, row = printed(app, capsys, "queues", "search", "celery", "--state", state).splitlines()
        assert row.split()[:3] == ["now", "plain()", "waiting"]

    _, row = printed(app, capsys, "queues", "search", "celery", "--state", "delayed").splitlines()
    assert row.split()[:3] == ["later", "plain()", "cancelled"]


def test_the_history_shows_the_word_and_takes_the_word_or_the_constant(app, capsys):
    cancelled = app.tasks["plain"].delay()
    cancelled.revoke()
    succeeded = app.tasks["plain"].delay()
    with start_worker(app):
        runs_of(app, cancelled.id)
        runs_of(app, succeeded.id)

    for state in ("cancelled", "Cancelled", "REVOKED", "revoked"):
        lines = printed(app, capsys, "history", "--state", state)
        assert f"{cancelled.id}  cancelled  plain" in lines
        assert succeeded.id not in lines

    (run,) = json.loads(printed(app, capsys, "history", "--state", "cancelled", "--json"))["runs"]
    assert run["state"] == "REVOKED"

    assert main(["history", "--state", "gone"], app=app) == 2
    assert "'succeeded', 'failed'" in capsys.readouterr().err


RETRIES = {
    "retry in 30 minutes": {"countdown": 1800},
    "retry in 1 hour 30 minutes": {"countdown": 5400.2},
    "retry in 2 days": {"countdown": 2 * 86400 + 61},
    "retry in 0.25 seconds": {"countdown": 0.25},
    "retry at once": {"countdown": 0},
    "retry at 2100-01-02T00:00:00+00:00": {"eta": datetime(2100, 1, 2, tzinfo=timezone.utc)},
    "KeyError('busy')": {"countdown": 1800, "exc": KeyError("busy")},
}
RAISED = {"retry": Retry(), "retry in 1 minute: 'not yet'": Retry("not yet", when=60)}


def test_a_retry_without_an_error_is_recorded_in_words(app):
    @app.task(name="poll", bind=True, shared=False)
    def poll(self, text):
        if text in RAISED:
            raise RAISED[text]
        if not self.request.retries:
            raise self.retry(**RETRIES[text])

    with start_worker(app):
        for text in (*RETRIES, *RAISED):
            run = runs_of(app, poll.delay(text).id)[0]
            assert (run.state, run.outcome) == ("RETRY", text)


@pytest.mark.parametrize(
    "command",
    [
        "retry --all",
        "failures delete --all",
        "queues run-now celery --all",
        "queues delete celery --all",
        "queues move celery --to other --all",
    ],
)
def test_a_dry_run_lists_the_first_of_its_tasks(app, command, capsys):
    @app.task(name="charge", shared=False)
    def charge(tenant, card):
        raise ValueError("declined")

    app.conf.task_hidden_arguments = ["card"]
    is_delayed = command.startswith("queues")
    ids = {charge.apply_async(["acme", "s3cret"], countdown=3600 if is_delayed else None).id for _ in range(23)}
    if not is_delayed:
        with start_worker(app):
            eventually(lambda: app.operations.queues.get("celery").failed == 23)

    heading, *rows, more, reply = printed(app, capsys, *command.split(), "--dry-run").splitlines()
    assert (heading, more, " 23 " in reply) == ("Selected:", "  and 3 more; --json lists them all", True)
    assert len({row.split()[0] for row in rows} & ids) == 20
    assert all("charge(tenant='acme'" in row and "s3cret" not in row for row in rows)
