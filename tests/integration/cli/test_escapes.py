"""The data of a task cannot command the operator's terminal."""

import json

import pytest

from celeriac import Celeriac, Limit, uuid
from celeriac.cli import main
from celeriac.exceptions import Reject
from celeriac.operations import FailureFilter
from celeriac.testing import start_worker
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

TEXT = "one\x1b]0;title\x07\x9b\r\ttwo\nthree"
SHOWN = "one\\x1b]0;title\\x07\\u009b\\r\ttwo\nthree"


@pytest.fixture
def app(tmp_path):
    with Celeriac(uuid(), broker=f"sqlite:///{tmp_path}/q.db", set_as_current=False) as app:
        yield app


def test_results_errors_and_dead_letters_are_printed_without_control_characters(app, capsys):
    @app.task
    def job(ending):
        if ending == "error":
            raise ValueError(TEXT)
        if ending == "rejection":
            raise Reject(TEXT, requeue=False)
        return TEXT

    with start_worker(app):
        value, error, _ = (job.apply_async([end], argsrepr=f"({TEXT})") for end in ("value", "error", "rejection"))
        for result in (value, error):
            result.get(WAIT_S, propagate=False)
        eventually(lambda: app.operations.failures.list(FailureFilter(dead=True)).tasks)
    capsys.readouterr()
    main(["result", value.id], app=app)
    assert capsys.readouterr().out == f"{SHOWN}\n"
    for command in (["result", error.id, "--traceback"], ["failures", "list", "--dead"]):
        main(command, app=app)
        printed = "".join(capsys.readouterr())
        assert "title" in printed
        assert {*printed}.isdisjoint("\x1b\x07\x9b\r")


def test_no_command_lets_a_key_a_queue_or_an_argument_forge_a_line(app, capsys):
    hostile = "acme\x1b]0;title\x07\x9b\nforged"

    @app.task(fair_by="tenant", stats_by="tenant", limits=[Limit("each", rate="1/h", by="tenant")])
    def export(tenant):
        raise ValueError(tenant)

    with start_worker(app):
        failed = export.delay(hostile)
        failed.get(WAIT_S, propagate=False)
        eventually(lambda: app.operations.failures.list(FailureFilter()).tasks)
    export.apply_async([hostile], argsrepr=f"({hostile},)", task_id=f"id-{hostile}")
    waiting = export.apply_async([hostile], queue=hostile)

    commands = [
        ["queues"],
        ["queues", "keys", "celery"],
        ["queues", "peek", "celery"],
        ["queues", "count", "celery", "--by", "tenant"],
        ["limits", "show", "each"],
        ["failures"],
        ["failures", "list"],
        ["history"],
        ["result", failed.id],
        ["history", failed.id],
        ["why", failed.id],
        ["why", waiting.id],
        ["purge", "-f"],
    ]
    capsys.readouterr()
    for command in commands:
        main(command, app=app)
        printed = "".join(capsys.readouterr())
        assert "acme" in printed, command
        assert {*printed}.isdisjoint("\x1b\x07\x9b"), command
        assert "\nforged" not in printed, command

    main(["queues", "--json"], app=app)
    printed = capsys.readouterr().out
    assert "\x9b" not in printed
    assert hostile in [each["queue"] for each in json.loads(printed)]
