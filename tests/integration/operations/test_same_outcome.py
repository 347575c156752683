"""An action has the same outcome in Python, on the command line and in the console."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.exceptions import Reject
from celeriac.operations import FailureFilter, Operations
from support.console import serving
from support.memory_app import drain, plain_environment

pytestmark = pytest.mark.slow

__all__ = ["drain", "plain_environment"]

BEFORE = {
    "celery": [],
    "mail": ["waiting"],
    "paused": ["held"],
    "dead": ["first", "second"],
    "first": "FAILURE",
    "after-first": "FAILURE",
    "second": "FAILURE",
    "waiting": "PENDING",
}


class Action(NamedTuple):
    python: Callable[[Operations], object]
    command: str
    path: str
    body: dict[str, Any]
    changes: dict[str, Any]


FIRST_REVIVED = {"celery": ["first"], "dead": ["second"], "first": "PENDING", "after-first": "PENDING"}
ACTIONS = {
    "pause": Action(
        lambda ops: ops.queues.pause("mail"),
        "queues pause mail",
        "queues/pause",
        {"queue": "mail"},
        {"paused": ["held", "mail"]},
    ),
    "resume": Action(
        lambda ops: ops.queues.resume("held"), "queues resume held", "queues/resume", {"queue": "held"}, {"paused": []}
    ),
    "purge": Action(
        lambda ops: ops.queues.purge("mail"), "purge -f -Q mail", "queues/purge", {"queue": "mail"}, {"mail": []}
    ),
    "retry by id": Action(
        lambda ops: ops.failures.retry("first"),
        "retry first",
        "failures/retry",
        {"ids": ["first"]},
        FIRST_REVIVED,
    ),
    "retry by text": Action(
        lambda ops: ops.failures.retry(FailureFilter(search="APPLE")),
        "retry -y --match APPLE",
        "failures/retry",
        {"match": {"search": "APPLE"}},
        FIRST_REVIVED,
    ),
    "retry all": Action(
        lambda ops: ops.failures.retry(FailureFilter()),
        "retry -y --all",
        "failures/retry",
        {"match": {}},
        {**FIRST_REVIVED, "celery": ["first", "second"], "dead": [], "second": "PENDING"},
    ),
    "delete by id": Action(
        lambda ops: ops.failures.delete(["second"]),
        "failures delete second",
        "failures/delete",
        {"ids": ["second"]},
        {"dead": ["first"]},
    ),
    "delete by queue": Action(
        lambda ops: ops.failures.delete(FailureFilter(queue="celery")),
        "failures delete -f --queue celery",
        "failures/delete",
        {"match": {"queue": "celery"}},
        {"dead": []},
    ),
    "revoke": Action(
        lambda ops: ops.tasks.revoke("waiting"),
        "control revoke waiting -t 0",
        "task/revoke",
        {"id": "waiting"},
        {"waiting": "REVOKED"},
    ),
}


def fill(app: Celeriac, drain: Callable[..., object]) -> None:
    """Bring the app into the state `BEFORE`."""

    @app.task(name="reject")
    def reject(*_args):
        raise Reject("no", requeue=False)

    (reject.s("apple").set(task_id="first") | reject.s().set(task_id="after-first")).delay()
    reject.apply_async(("pear",), task_id="second")
    drain(app)
    reject.apply_async(task_id="waiting", queue="mail")
    reject.apply_async(queue="held")
    app.operations.queues.pause("held")


def state_of(app: Celeriac) -> dict[str, Any]:
    operations = app.operations
    return {
        **{name: [each.message.id for each in operations.queues.peek(name)] for name in ("celery", "mail")},
        "paused": [depth.queue for depth in operations.queues.list() if depth.paused],
        "dead": sorted(
            each.message.id for each in operations.failures.list(FailureFilter(dead=True, parked=True)).tasks
        ),
        **{name: operations.results.status(name).state for name in ("first", "after-first", "second", "waiting")},
    }


@pytest.fixture
def app(tmp_path: Path) -> Iterator[Celeriac]:
    with Celeriac("operations", broker=f"sqlite:///{tmp_path}/celeriac.db") as app:
        yield app


@pytest.mark.parametrize("way", ["python", "command", "console"])
@pytest.mark.parametrize("action", ACTIONS.values(), ids=list(ACTIONS))
def test_an_action_has_the_same_outcome_whichever_way_it_is_called(app, drain, action: Action, way: str):
    fill(app, drain)
    assert state_of(app) == BEFORE
    if way == "python":
        action.python(app.operations)
    elif way == "command":
        assert main(action.command.split(), app=app) == 0
    else:
        with serving(console_app(app)) as client:
            assert client.post(f"/api/{action.path}", json=action.body).status_code == 200
    assert state_of(app) == BEFORE | action.changes


def test_the_console_pauses_lists_and_resumes_a_task(app, drain):
    fill(app, drain)
    with serving(console_app(app)) as client:
        for path, paused in (("pause-task", ["reject"]), ("resume-task", [])):
            assert client.post(f"/api/queues/{path}", json={"task": "reject"}).status_code == 200
            assert (
                client.get("/api/queues/paused-tasks").json()["tasks"] == app.operations.queues.paused_tasks() == paused
            )
            assert ('celeriac_task_paused{task="reject"} 1' in client.get("/metrics").text) == bool(paused)


def test_ids_together_with_a_filter_are_refused_by_the_command_and_the_console(app, drain):
    fill(app, drain)
    assert main(["failures", "delete", "first", "--queue", "mail"], app=app) == 2
    with serving(console_app(app)) as client:
        response = client.post("/api/failures/delete", json={"ids": ["first"], "match": {"queue": "mail"}})
    assert (response.status_code, response.json()["field"]) == (400, "ids")
    assert state_of(app) == BEFORE


def test_the_command_and_the_console_look_at_the_broker_that_workers_read(app, drain, tmp_path, capsys):
    fill(app, drain)
    urls = {"broker_read_url": app.conf.broker_url, "broker_write_url": f"sqlite:///{tmp_path}/other.db"}
    with Celeriac(set_as_current=False, **urls) as split, serving(console_app(split)) as client:
        assert main(["failures", "list", "--ids"], app=split) == 0
        listed = [letter["id"] for letter in client.get("/api/tasks?tab=failed").json()["tasks"]]
    assert sorted(listed) == sorted(capsys.readouterr().out.split()) == BEFORE["dead"]


class Touches:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return (Path.touch, (self.path,))


@pytest.mark.parametrize("way", ["command", "console"])
def test_only_the_command_unpickles_a_dead_letter_to_find_its_chain(app, drain, tmp_path, way):
    app.conf.update(accept_content=["json", "pickle"], task_serializer="pickle")
    trap = Touches(tmp_path / "unpickled")

    @app.task(name="reject")
    def reject(*_args):
        raise Reject("no", requeue=False)

    last = (reject.s(trap) | reject.s()).delay()
    drain(app)
    trap.path.unlink()
    if way == "command":
        assert main(["retry", "-y", "--all"], app=app) == 0
    else:
        with serving(console_app(app)) as client:
            assert client.post("/api/failures/retry", json={"match": {}}).json() == {"count": 1}
    assert (trap.path.exists(), last.state) == ((True, "PENDING") if way == "command" else (False, "FAILURE"))
