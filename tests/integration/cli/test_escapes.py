"""The data of a task cannot command the operator's terminal."""

import pytest

from celeriac import Celeriac, uuid
from celeriac.cli import main
from celeriac.exceptions import Reject
from celeriac.operations import FailureFilter
from celeriac.testing import start_worker
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

TEXT = "one\x1b]0;title\x07\x9b\r\ttwo\nthree"
SHOWN = "one ]0;title   \ttwo\nthree"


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
