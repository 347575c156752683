"""A confirmed cancellation reaches the orders of its plan, wherever they have moved since, and no others."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac._features.durable.journals.store import find_stored
from celeriac.console import console_app
from celeriac.operations import WorkflowFilter
from support.apps.order_jobs import make_app, recorded
from support.console import serving
from support.deploy import url_of
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.clean_store("the filters select among all tasks")]

ACME = WorkflowFilter(search="tenant=acme")
on_sqlite = pytest.mark.parametrize("orders", ["sqlite"], indirect=True)


@pytest.fixture(params=["sqlite", "redis", "postgres", "rabbit"])
def orders(request, tmp_path) -> Iterator[Site]:
    broker = url_of(request, request.param, tmp_path)
    backend = request.getfixturevalue("redis_url") if request.param == "rabbit" else broker
    environment = {"ORDER_SETTINGS": json.dumps({"broker": broker, "backend": backend})}
    client = make_app(broker=broker, backend=backend)
    (tmp_path / "held").touch()
    with closing(
        Site(tmp_path, APPS / "order_jobs.py", broker, backend, environment=environment, client=client)
    ) as site:
        yield site
        (tmp_path / "held").unlink(missing_ok=True)


def start_worker(orders: Site, *options: str) -> None:
    orders.start_worker("-P", "threads", "-c", "4", *options)


def await_event(orders: Site, event: str, *results) -> None:
    def waiting_ids() -> set[str]:
        return {each.id for each in orders.app.operations.workflows.list(WorkflowFilter(awaits=event)).workflows}

    eventually(lambda: waiting_ids() >= {each.id for each in results}, WAIT_S)


def begin_packing(orders: Site, result, number: int) -> None:
    result.notify("approval")
    eventually(lambda: ("acme", number) in recorded(orders.folder, "packing"), WAIT_S)


def test_orders_in_progress_are_counted_and_cancelled_although_no_worker_reports_them(orders):
    settings = json.loads(orders.environment["ORDER_SETTINGS"])
    orders.environment["ORDER_SETTINGS"] = json.dumps(settings | {"worker_enable_remote_control": False})
    start_worker(orders)
    workflows, pack = orders.app.operations.workflows, orders.app.tasks["shop.pack"]
    waiting, packing, approved = (pack.delay("acme", number) for number in range(3))
    shipped = orders.app.tasks["shop.order"].delay("acme", 3)
    other = pack.delay("globex", 0)
    await_event(orders, "approval", waiting, packing, approved, shipped, other)
    begin_packing(orders, packing, 1)
    assert orders.app.operations.workers.running(timeout_s=0.1) == []

    action = workflows.cancelling(ACME)
    plan = action.preview()
    assert set(plan.subjects) == {waiting.id, packing.id, approved.id, shipped.id}

    begin_packing(orders, approved, 2)
    shipped.notify("approval")
    shipped.get(WAIT_S)
    late = pack.delay("acme", 4)
    await_event(orders, "approval", late)

    assert action.run(plan).count == 3
    (orders.folder / "held").unlink()
    eventually(lambda: {waiting.state, packing.state, approved.state} == {"REVOKED"}, WAIT_S)
    assert recorded(orders.folder, "refund") == [("acme", 0), ("acme", 1), ("acme", 2)]
    assert shipped.state == "SUCCESS"
    assert {each.id for each in workflows.list(WorkflowFilter(state="suspended")).workflows} == {other.id, late.id}


@pytest.mark.one_store
def test_a_confirmed_order_is_cancelled_although_it_has_left_the_filter(orders):
    start_worker(orders)
    order = orders.app.tasks["shop.pack"].delay("acme", 0)
    await_event(orders, "approval", order)
    action = orders.app.operations.workflows.cancelling(WorkflowFilter(state="suspended", awaits="approval"))
    plan = action.preview()

    begin_packing(orders, order, 0)
    assert action.run(plan).count == 1
    (orders.folder / "held").unlink()
    eventually(lambda: recorded(orders.folder, "refund") == [("acme", 0)], WAIT_S)


@on_sqlite
@pytest.mark.parametrize("path", ["queues/cancel", "tasks/revoke"], ids=["waiting", "running"])
def test_a_task_that_has_left_its_tab_since_the_confirmation_is_cancelled(orders, path):
    order = orders.app.tasks["shop.pack"].delay("acme", 0)
    orders.app.tasks["shop.mail"].apply_async(("globex", 0), queue="other")
    match = {"search": "tenant=acme"}
    if path == "tasks/revoke":
        match["tab"] = "running"
        start_worker(orders, "-Q", "celery")
        await_event(orders, "approval", order)
        begin_packing(orders, order, 0)
    else:
        match["state"] = "ready"

    with serving(console_app(orders.app)) as client:

        def request_pages(**page) -> list[dict]:
            answers: list[dict] = []
            while not answers or page["cursor"] is not None:
                answer = client.post(f"/api/{path}", json={"match": match, "page": page}).raise_for_status().json()
                answers.append(answer)
                page["cursor"] = answer["cursor"]
            return answers

        plan = request_pages(dry_run=True)
        (orders.folder / "held").unlink()
        if path == "queues/cancel":
            start_worker(orders, "-Q", "celery")
        await_event(orders, "approval" if path == "queues/cancel" else "pickup", order)
        run = request_pages(cursor=plan[0]["start"], planned=[each for page in plan for each in page["planned"]])

    assert sum(page["count"] for page in run) == 1
    eventually(lambda: recorded(orders.folder, "refund") == [("acme", 0)], WAIT_S)


@on_sqlite
def test_a_journal_keeps_a_small_continuation_only_while_its_run_lasts(orders):
    start_worker(orders)
    pack = orders.app.tasks["shop.pack"]
    small, large = pack.delay("acme", 0), pack.delay("acme", 1, note="x" * 10_000)
    await_event(orders, "approval", small, large)

    def is_kept(result) -> bool:
        return find_stored(orders.app, result.id).journal.resumed_by is not None

    begin_packing(orders, small, 0)
    begin_packing(orders, large, 1)
    assert (is_kept(small), is_kept(large)) == (True, False)
    assert orders.app.operations.workflows.cancelling(ACME).preview().count == 2

    (orders.folder / "held").unlink()
    await_event(orders, "pickup", small)
    assert not is_kept(small)
    small.notify("pickup")
    small.get(WAIT_S)
    assert not is_kept(small)
