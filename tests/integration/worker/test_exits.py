"""However a body ends, and whatever goes wrong with its outcome afterwards, it runs once."""

from __future__ import annotations

import signal
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from celeriac import Celeriac, signature
from celeriac.exceptions import CeleriacError, TaskError
from support.reruns import never_rerun
from support.waiting import SCALE, eventually
from support.workers import Worker, lines, running

pytestmark = pytest.mark.slow

KINDS = ["SystemExit", "MemoryError", "KeyboardInterrupt", "GeneratorExit", "CancelledError", "RecursionError"]


class Client:
    def __init__(self, app: Celeriac, worker: Worker) -> None:
        self.app, self.worker = app, worker

    def run_once(self, task: str, *args: Any, **options: Any) -> Any:
        """Send a task and check that it ended after one run; return its value, or the exception that `get` raised."""
        name = uuid.uuid4().hex
        result = self.app.send_task(f"process_jobs.{task}", (name, *args), **options)
        try:
            value = result.get(timeout=20 * SCALE)
        except Exception as error:
            value = error
        assert result.state == ("FAILURE" if isinstance(value, Exception) else "SUCCESS"), self.worker.output()
        assert lines(self.worker.folder / name) == ["run"], self.worker.output()
        return value


@pytest.fixture(scope="module", params=["prefork", "threads", "asyncio", "solo"])
def client(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with running(tmp_path_factory.mktemp("exits"), "-P", request.param, "-c", "1", "-E") as (app, worker):
        yield Client(app, worker)
        assert "died" not in worker.output()


@pytest.mark.parametrize("task", ["raises", "raises_async", "raises_in_subtask"])
@pytest.mark.parametrize("kind", KINDS)
def test_any_exception_of_a_body_is_a_failure(client: Client, task: str, kind: str) -> None:
    error = client.run_once(task, kind)
    if kind in ("MemoryError", "RecursionError"):
        assert type(error).__name__ == kind
    else:
        assert isinstance(error, TaskError)
        assert kind in str(error)


@pytest.mark.parametrize("kind", KINDS)
def test_an_exception_of_a_hook_or_errback_changes_nothing(client: Client, kind: str) -> None:
    assert client.run_once("hooks_raise", kind, False) == "done"
    errback = signature("process_jobs.errback_raises", app=client.app)
    assert repr(client.run_once("hooks_raise", kind, True, link_error=errback)) == "ValueError('from the body')"


@pytest.mark.parametrize("task", ["bad_outcome", "bad_outcome_async"])
@pytest.mark.parametrize("how", ["repr", "record"])
def test_an_outcome_that_cannot_be_processed_is_a_failure(client: Client, task: str, how: str) -> None:
    error = client.run_once(task, how)
    assert isinstance(error, CeleriacError)
    assert "processing its outcome raised SystemExit" in str(error)


def test_the_steps_after_such_an_outcome_fail_too(client: Client) -> None:
    first = signature("process_jobs.bad_outcome", (uuid.uuid4().hex, "record"), app=client.app)
    result = (first | signature("process_jobs.add", (1,), app=client.app)).delay()
    eventually(lambda: result.state == "FAILURE")
    assert "processing its outcome raised SystemExit(5)" in str(result.result)
    with never_rerun():
        assert lines(client.worker.folder / first.args[0]) == ["run"]


def test_an_error_in_logging_does_not_change_the_outcome(client: Client) -> None:
    assert repr(client.run_once("cannot_be_logged")) == "ValueError('from the body')"
    assert "processing its outcome raised TypeError" in client.worker.output()


def test_a_process_that_a_body_forked_keeps_its_exit_code(client: Client) -> None:
    assert client.app.send_task("process_jobs.exit_code_of_fork").get(timeout=20 * SCALE) == 7


def test_a_process_that_a_task_forks_can_be_terminated(client: Client) -> None:
    result = client.app.send_task("process_jobs.exit_code_of_terminated_fork")
    assert result.get(timeout=20 * SCALE) == -signal.SIGTERM
