"""Short waits that stay in their runs, on real workers."""

from __future__ import annotations

import os
import runpy
import shutil
import signal
import sys
from contextlib import suppress

import pytest

from celeriac._features.durable.journals.store import find_stored
from celeriac.exceptions import TaskRevokedError
from support.databases import new_url
from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Site, lines

pytestmark = [pytest.mark.slow, pytest.mark.delays]

TASKS = ("plain", "coroutine")
LONG_SLEEP_S = 0.95
RUNS_MIN = 2
"""The first wait of a task always suspends it."""


def proof(*values):
    return pytest.param(*values, marks=pytest.mark.proof)


@pytest.fixture
def store():
    return "redis"


@pytest.fixture
def app(store, tmp_path, monkeypatch, request):
    if store in ("redis", "rabbit"):
        broker, backend = request.getfixturevalue(f"{store}_url"), request.getfixturevalue("redis_url")
    else:
        broker = backend = new_url(request, store, tmp_path)
    monkeypatch.setenv("CELERY_BROKER_URL", broker)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", backend)
    return runpy.run_path(shutil.copy(APPS / "long_journal_jobs.py", tmp_path), run_name="long_journal_jobs")["app"]


@pytest.fixture
def start(app, tmp_path):
    site = Site(tmp_path, "long_journal_jobs", client=app)
    yield lambda *options: site.start_worker("-n", f"w{len(site.workers)}", *options)
    site.close()


def staying_wait(app, result):
    """Return the key and the progress of the task's wait, once that stays in its run."""

    def find():
        journal = find_stored(app, result.id).journal
        waits = [(key, progress) for key, progress in journal.open_steps.items() if key.startswith("wait")]
        return journal.is_running and waits

    return eventually(find, WAIT_S)[0]


def recorded(app, result, key):
    stored = find_stored(app, result.id)
    stored.read_pages()
    return stored.steps[key]


@pytest.mark.parametrize(
    ("store", "pool"),
    [
        ("redis", "prefork"),
        proof("postgres", "asyncio"),
        proof("sqlite", "threads"),
        proof("rabbit", "prefork"),
        proof("mariadb", "prefork"),
        proof("redis", "gevent"),
    ],
)
@pytest.mark.parametrize("sleep_s", [0.02, proof(None)], ids=["sleeps", "calls"])
def test_short_waits_share_a_run(app, start, pool, sleep_s, tmp_path):
    start("-c", "2", "-P", pool)
    for task in TASKS:
        assert app.tasks[task].delay(task, 6, sleep_s).get(WAIT_S) == "done"
        assert len(lines(tmp_path / f"{task}.runs")) < 6, task
        with never_rerun():
            assert lines(tmp_path / task) == ([] if sleep_s else [*"012345"])


def test_each_wait_suspends_where_staying_would_count_against_a_limit(app, start, tmp_path):
    start("-c", "2")
    assert app.control.time_limit("controlled", hard=60, reply=True, limit=1, timeout=WAIT_S)
    cases = {
        "hard": ("plain", {"time_limit": 60}),
        "soft": ("coroutine", {"soft_time_limit": 60}),
        "remote control": ("controlled", {}),
        "permit": ("limited", {}),
        "subtask": ("with_subtask", {}),
    }
    if sys.version_info >= (3, 11):
        cases["timeout"] = ("under_timeout", {})
    results = [
        app.tasks[task].apply_async((file, 2), {"entries": 500}, **options) for file, (task, options) in cases.items()
    ]
    for result in results:
        result.get(WAIT_S)
    assert {file: len(lines(tmp_path / f"{file}.runs")) for file in cases} == dict.fromkeys(cases, RUNS_MIN + 2)


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("task", TASKS)
def test_a_sleep_keeps_its_deadline_across_a_kill(app, start, task, tmp_path):
    start("-c", "2")
    result = app.tasks[task].delay("killed", 1, LONG_SLEEP_S)
    key, progress = staying_wait(app, result)
    os.kill(int(lines(tmp_path / "killed.runs")[-1]), signal.SIGKILL)
    assert result.get(WAIT_S) == "done"
    step = recorded(app, result, key)
    assert progress.until_at == step.started_at + LONG_SLEEP_S
    assert step.ended_at >= progress.until_at - 0.001


@pytest.mark.proof
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("sleep_s", [LONG_SLEEP_S, None])
def test_a_wait_that_stays_answers_a_cancellation_and_a_shutdown(app, start, task, sleep_s, tmp_path):
    worker = start("-c", "2")
    result = app.tasks[task].delay("unread", 100, sleep_s)
    key, progress = staying_wait(app, result)
    result.revoke()
    assert isinstance(result.get(WAIT_S, propagate=False), TaskRevokedError)
    step = recorded(app, result, key)
    assert (step.outcome, lines(tmp_path / "unread")) == ("cancelled", ["undo"])
    assert step.ended_at < progress.started_at + LONG_SLEEP_S

    result = app.tasks[task].delay("also unread", 100, sleep_s)
    key, progress = staying_wait(app, result)
    assert worker.stop() == 0
    wait = find_stored(app, result.id).journal.wait
    assert (wait.key, wait.until_at) == (key, progress.until_at)
    assert wait.since_at < progress.started_at + LONG_SLEEP_S


@pytest.mark.proof
@pytest.mark.parametrize(("task", "pool"), [("plain", "prefork"), ("coroutine", "solo")])
def test_with_one_slot_a_task_lets_those_run_that_it_calls_or_polls_for(app, start, task, pool, tmp_path):
    start("-c", "1", "-P", pool)
    assert app.tasks[task].delay("calls", 3, entries=100).get(WAIT_S) == "done"
    assert lines(tmp_path / "calls") == [*"012"]
    result = app.tasks[task].delay("polls", 100, 0.2)
    staying_wait(app, result)
    app.send_task("long_journal_jobs.note", ("polls.stop", ""))
    assert result.get(WAIT_S) == "stopped"


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("store", ["redis", "postgres"])
@pytest.mark.parametrize("task", TASKS)
def test_no_child_is_sent_twice_while_its_caller_is_killed_again_and_again(app, start, task, tmp_path):
    caller = start("-c", "3", "--", "task_crash_limit=100")
    start("-c", "1", "-Q", "unread")  # the children are never killed, so each run of one stands for a message
    result = app.tasks[task].delay("unread", 60)
    for count in range(5, 50, 7):
        eventually(lambda count=count: len(lines(tmp_path / "unread")) >= count, WAIT_S)
        for pid in caller.children:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    assert result.get(WAIT_S) == "done"
    with never_rerun():
        assert lines(tmp_path / "unread") == [*map(str, range(60))]
