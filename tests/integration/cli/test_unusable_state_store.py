"""Each command that reads gives the true answer, or names the state store that it cannot read."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac.cli import main
from celeriac.exceptions import NoStateStore, StateStoreMisconfigured
from celeriac.testing import start_worker
from support.servers.ports import free_port
from support.servers.redis import RedisServer
from support.waiting import eventually

pytestmark = pytest.mark.slow

TRUE_ANSWERS = {
    "why waiting": 'waits for "approved"',
    "why held": "is a call of the paused task",
    "why failed": "failed",
    "task waiting": 'waits for "approved"',
    "task held": "is a call of the paused task",
    "task failed": "no such card",
    "result waiting": 'waits for "approved"',
    "result done": "42",
    "workflows": "refund",
    "workflows waiting": "approved",
    "history": "answer",
    "history done": "answer",
    "top": "answer",
    "failures": "no such card",
    "failures list": "charge",
    "queues": "Paused tasks: mail",
    "queues peek celery": "mail",
    "queues count celery": "mail",
    "queues search celery --task mail": "held",
    "queues keys celery": "key",
    "limits": "provider",
    "limits show provider": "7",
    "schedule list": "nightly",
    "schedule next nightly": ":",
    "status --timeout 0.05": "No nodes",
    "inspect ping --timeout 0.05": "No nodes",
    "schema sql": "SQL",
    "report": "state_backend",
    "doctor nothing.py": "0 errors",
}
"""Each command, and what it prints if it can read the state store."""

UNREADABLE = ["misspelt", "without a driver", "refusing the login", "down"]
WITHOUT_RIGHTS = ["without rights to keys", "without rights to commands"]


class Site(NamedTuple):
    folder: Path
    state_urls: dict[str, str]


def make_app(folder: Path, state_url: str) -> Celeriac:
    app = Celeriac("shop", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False)
    app.conf.update(state_backend=state_url, worker_task_history=True, worker_task_stats=True)

    @app.task(name="refund", durable=True, shared=False)
    def refund():
        durable.wait_for("approved", bool)

    @app.task(name="charge", limits=[Limit("provider", max_concurrency=7)], shared=False)
    def charge():
        raise ValueError("no such card")

    app.task(name="answer", shared=False)(lambda: 42)
    app.task(name="mail", shared=False)(lambda: None)
    return app


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[Site]:
    """Stores with a suspended, a paused, a failed and a finished call, a limit and a periodic task."""
    folder = tmp_path_factory.mktemp("site")
    (folder / "nothing.py").touch()
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    server.start()
    try:
        url = server.url()
        with server.client() as client:
            client.execute_command("ACL", "SETUSER", "nokeys", "on", ">secret", "~other*", "&*", "+@all")
            client.execute_command("ACL", "SETUSER", "nocommands", "on", ">secret", "~*", "&*", "+@connection")

        with make_app(folder, url) as app:
            app.operations.queues.pause_task("mail")
            app.schedules.add("nightly", "answer", 86400)
            with start_worker(app):
                for task, task_id in {"refund": "waiting", "charge": "failed", "answer": "done"}.items():
                    app.tasks[task].apply_async(task_id=task_id)
                eventually(lambda: app.operations.tasks.why("waiting").kind == "suspended")
                eventually(lambda: app.AsyncResult("failed").ready() and app.AsyncResult("done").ready())
            app.tasks["mail"].apply_async(task_id="held")

        state_urls = {
            "readable": url,
            "disabled": "disabled",
            "empty": "",
            "misspelt": url.replace("redis:", "rediz:"),
            "without a driver": "mongodb://127.0.0.1:1/state",
            "without rights to keys": url.replace("://", "://nokeys:secret@"),
            "without rights to commands": url.replace("://", "://nocommands:secret@"),
            "refusing the login": url.replace("://", "://nokeys:former@"),
            "down": f"redis://127.0.0.1:{free_port()}/0",
        }
        yield Site(folder, state_urls)
    finally:
        server.kill()


@pytest.fixture
def run(site, monkeypatch, capsys):
    """Run a command in this process, with one of the state stores, and return all that it prints."""
    monkeypatch.chdir(site.folder)
    monkeypatch.setitem(sys.modules, "pymongo", None)

    def run(command: str, store: str) -> str:
        with make_app(site.folder, site.state_urls[store]) as app:
            main(["-q", *shlex.split(command)] if command == "workflows" else shlex.split(command), app=app)
        return "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize("command", TRUE_ANSWERS)
def test_a_command_gives_the_true_answer_from_a_readable_store(run, command):
    said = run(command, "readable")
    assert TRUE_ANSWERS[command] in said
    assert "cannot be read" not in said


@pytest.mark.parametrize("command", TRUE_ANSWERS)
def names_the_store(said: str, url: str) -> bool:
    (address,) = re.findall(r"127\.0\.0\.1:\d+", url)
    return "state_backend: " in said or address in said


@pytest.mark.parametrize("command", TRUE_ANSWERS)
@pytest.mark.parametrize("store", [*UNREADABLE, *WITHOUT_RIGHTS])
def test_a_command_gives_the_true_answer_or_names_the_store(site, run, command, store):
    said = run(command, store)
    assert TRUE_ANSWERS[command] in said or names_the_store(said, site.state_urls[store]), said
    assert "none is configured" not in said
    assert not re.search("history is (off|empty)", said)
    assert "is delayed until" not in said


@pytest.mark.parametrize("command", ["status --timeout 0.05", "doctor nothing.py"])
@pytest.mark.parametrize("store", UNREADABLE)
def test_a_command_that_looks_for_faults_names_the_store(site, run, command, store):
    assert names_the_store(run(command, store), site.state_urls[store])


@pytest.mark.parametrize("store", WITHOUT_RIGHTS)
def test_a_user_with_few_rights_still_learns_what_the_broker_knows(run, store):
    assert "no such card" in run("task failed", store)
    assert "is waiting in queue 'celery'" in run("why held", store)


def test_a_purge_does_not_take_unreadable_schedules_for_none(run):
    assert "1 stored schedule" in run("purge --everything --dry-run", "readable")
    assert "any stored schedules (the state store cannot be read" in run("purge -f -Q other", "down")


@pytest.mark.parametrize("command", TRUE_ANSWERS)
@pytest.mark.parametrize("store", ["disabled", "empty"])
def test_an_absent_store_is_no_unreadable_one(run, command, store):
    said = run(command, store)
    assert "state store cannot be read" not in said
    assert "Correct state_backend" not in said
    assert "is delayed until" not in said


def plain_app(folder: Path, state_url: str) -> Celeriac:
    app = Celeriac("shop", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False)
    app.conf.state_backend = state_url
    app.task(name="answer", shared=False)(lambda: 42)
    return app


@pytest.mark.parametrize("url", ["rediz://127.0.0.1:1", "mongodb://127.0.0.1:1/state", "rpc://"])
def test_a_worker_with_plain_tasks_refuses_a_store_that_cannot_be_constructed(tmp_path, monkeypatch, url):
    monkeypatch.setitem(sys.modules, "pymongo", None)
    with (
        plain_app(tmp_path, url) as app,
        pytest.raises(StateStoreMisconfigured, match=r"^state_backend: "),
        start_worker(app),
    ):
        pass


@pytest.mark.parametrize("store", ["disabled", "empty", "without rights to keys", "refusing the login", "down"])
def test_a_worker_with_plain_tasks_runs_them_if_the_store_is_absent_or_does_not_answer(site, tmp_path, store):
    with plain_app(tmp_path, site.state_urls[store]) as app, start_worker(app):
        assert app.tasks["answer"].delay().get(timeout=20) == 42


@pytest.mark.parametrize("url", ["disabled", ""])
def test_an_absent_store_has_an_error_of_its_own(tmp_path, url):
    with plain_app(tmp_path, url) as app, pytest.raises(NoStateStore, match="Redis, PostgreSQL, MySQL or SQLite"):
        app.operations.queues.pause_task("answer")
