"""What the list of workflows knows from the task history, which only a real worker records."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from celeriac import Celeriac, Limit, chord, group
from celeriac.operations import InvalidArgument, WorkflowFilter
from celeriac.testing.worker import start_worker
from support.apps.workflow_jobs import make_app
from support.waiting import WAIT_S, eventually
from support.workflow_states import pages_of, rows_of

pytestmark = pytest.mark.slow


@pytest.fixture
def app(tmp_path) -> Iterator[Celeriac]:
    url = f"sqlite:///{tmp_path}/celeriac.db"
    with make_app(str(tmp_path), broker_url=url, result_backend=url) as app:
        yield app


def test_each_cancelled_workflow_has_one_row(app):
    work, flow, outer = (app.tasks[name].si for name in ("work", "flow", "outer"))
    workflows = [
        flow("event", "acme"),
        flow("fail"),
        outer(flow("event")),
        work("", "acme") | work("retry") | work(),
        work() | work("fail") | work(),
        work() | flow("event") | work(),
        work() | flow("event"),
        group(work(), work("retry"), work()),
        group(work(), work().set(queue="nowhere"), work()),
        group(work(), work("fail"), work("fail")),
        chord([work(), work().set(queue="nowhere")], work()),
    ]

    with start_worker(app, perform_ping_check=False):
        ids = [each.delay().id for each in workflows]
        spared_ids = {each.delay().id for each in (flow("event"), work() | work("fail") | work())}
        expired = flow().apply_async(expires=-1)
        succeeded = (work() | work()).delay()
        eventually(lambda: succeeded.id in rows_of(app, state="succeeded") and expired.state == "REVOKED", WAIT_S)
        eventually(lambda: len(rows_of(app, state="failed").keys() - {expired.id}) == 4, WAIT_S)
        assert rows_of(app, state="cancelled") == {}

        assert app.operations.workflows.cancelling(ids).run().count == len(ids)
        eventually(lambda: rows_of(app, state="cancelled").keys() == set(ids), WAIT_S)

    assert rows_of(app).keys() - {expired.id} == spared_ids
    assert sorted(row.id for page in pages_of(app, 2, state="cancelled") for row in page.workflows) == sorted(ids)
    assert {row.id: row.title for row in rows_of(app, state="cancelled", search="key=acme").values()} == {
        ids[0]: "flow(what='event', key='acme')",
        ids[3]: "work(what='', key='acme')",
    }


def test_a_row_names_the_pause_or_the_limit_that_holds_it(app):
    work, outer = (app.tasks[name].si for name in ("work", "outer"))
    limited = app.task(name="limited", shared=False, limits=[Limit("api", rate="1/d")])(lambda: None).si
    paused = app.task(name="paused", shared=False)(lambda: None).si
    app.operations.queues.pause("mail")
    app.operations.queues.pause_task("paused")
    holds = [
        (work() | work().set(queue="mail") | work(), "the pause of the queue 'mail'"),
        (outer(work().set(queue="mail")), "the pause of the queue 'mail'"),
        (work() | paused(), "the pause of the task 'paused'"),
        (group(limited() for _ in range(3)), "the limit 'api' (1/d)"),
        (work() | work().set(queue="nowhere"), ""),
        (work() | work().set(countdown=3600), ""),
    ]

    with start_worker(app, perform_ping_check=False):
        expected = {workflow.delay().id: hold for workflow, hold in holds}
        eventually(lambda: {row.id: row.held_by for row in rows_of(app).values()} == expected, WAIT_S)


@pytest.mark.parametrize("state", ["succeeded", "cancelled"])
def test_a_filter_for_ended_workflows_cannot_be_cancelled(app, state):
    with pytest.raises(InvalidArgument, match="only open and failed workflows"):
        app.operations.workflows.cancelling(WorkflowFilter(state=state))
