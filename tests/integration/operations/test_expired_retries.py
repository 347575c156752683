"""A retry keeps the deadline of its call. If it expires, operators still learn that the task has run, and its error."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.exceptions import TaskRevokedError
from celeriac.testing import Sandbox
from support.console import runs_of, shop_on
from support.waiting import eventually

pytestmark = pytest.mark.slow

EXPIRED = "it has run, but its retry has expired"


@pytest.fixture
def app(tmp_path):
    with Celeriac(broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


@pytest.mark.parametrize("is_linked", [False, True], ids=["ended by the node", "ended by a child"])
def test_why_and_task_show_the_last_error_of_an_expired_retry(app, capsys, is_linked):
    @app.task(bind=True, autoretry_for=(OSError,), default_retry_delay=20)
    def poll(self):
        raise OSError(f"down {self.request.retries}")

    with Sandbox(app) as sandbox:
        result = poll.apply_async(expires=30, link=poll.si() if is_linked else None)
        sandbox.advance(60)
        assert (result.state, repr(result.result)) == ("REVOKED", repr(TaskRevokedError("expired")))
        assert app.operations.tasks.why(result.id).text == f"{EXPIRED}; the last error was OSError('down 1')"

        for command in ("why", "task"):
            main([command, result.id], app=app)
            assert "its retry has expired; the last error was OSError('down 1')" in " ".join(
                capsys.readouterr().out.split()
            )


def test_a_retry_without_an_error_does_not_show_that_of_an_earlier_one(app):
    @app.task(bind=True, default_retry_delay=20)
    def poll(self):
        raise self.retry(exc=None if self.request.retries else OSError("down"))

    with Sandbox(app) as sandbox:
        result = poll.apply_async(expires=30)
        sandbox.advance(60)
        assert app.operations.tasks.why(result.id).text == EXPIRED


@pytest.mark.parametrize("ignore_result", [False, True])
def test_a_worker_keeps_the_last_error_in_the_result_or_else_in_the_history(tmp_path, ignore_result):
    with shop_on(tmp_path, f"sqlite:///{tmp_path}/tasks.db") as (shop, _):
        result = shop.send_task("flaky", kwargs={"expires": -1}, ignore_result=ignore_result)
        runs_of(shop, result.id, 2)
        eventually(lambda: shop.operations.tasks.why(result.id).kind == "finished")
        assert shop.operations.tasks.why(result.id).text == f"{EXPIRED}; the last error was KeyError('first')"
