"""An action carries out its plan and nothing else, through the console's API and on each kind of server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing

import httpx
import pytest

from celeriac.console import console_app
from support.apps.order_jobs import make_app, recorded
from support.console import serving
from support.deploy import await_failures, url_of
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.clean_store("the tabs count all tasks")

ACME = {"search": "tenant=acme"}
CALLS = [("acme", 0), ("acme", 1), ("globex", 0)]


@pytest.fixture(params=[pytest.param(store, marks=pytest.mark.proof) for store in ("postgres", "rabbit")])
def orders(request, tmp_path) -> Iterator[Site]:
    broker = url_of(request, request.param, tmp_path)
    backend = request.getfixturevalue("redis_url") if request.param == "rabbit" else broker
    environment = {"ORDER_SETTINGS": json.dumps({"broker": broker, "backend": backend})}
    client = make_app(broker=broker, backend=backend)
    with closing(
        Site(tmp_path, APPS / "order_jobs.py", broker, backend, environment=environment, client=client)
    ) as site:
        site.start_worker("-c", "2")
        yield site


@pytest.fixture
def client(orders) -> Iterator[httpx.Client]:
    with serving(console_app(orders.app)) as client:
        yield client


def get(client: httpx.Client, path: str, **params):
    return client.get(f"/api/{path}", params=params).raise_for_status().json()


def post(client: httpx.Client, path: str, **body):
    return client.post(f"/api/{path}", json=body).raise_for_status().json()


def request_pages(client: httpx.Client, path: str, plan: list[dict] | None = None) -> list[dict]:
    """Return the pages of the plan for one tenant, or those that carry out `plan`, as a browser requests them."""
    page: dict = {"dry_run": True}
    if plan is not None:
        page = {"cursor": plan[0]["start"], "planned": [digest for each in plan for digest in each["planned"]]}

    answers = [post(client, path, match=ACME, page=page)]
    while answers[-1]["cursor"] is not None:
        answers.append(post(client, path, match=ACME, page=page | {"cursor": answers[-1]["cursor"]}))
    return answers


def test_failures_are_counted_and_retried_into_a_paused_queue(orders, client):
    (orders.folder / "broken").touch()
    for call in CALLS:
        orders.app.tasks["shop.mail"].delay(*call)
    await_failures(orders.app, 3)
    (orders.folder / "broken").unlink()
    assert get(client, "tasks/counts", **ACME)["failed"]["count"] == 2

    # On RabbitMQ, a running worker takes up to a second to notice a pause.
    orders.worker.stop()
    post(client, "queues/pause", queue="celery")
    orders.start_worker("-c", "2")

    plan = request_pages(client, "failures/retry")
    arguments = sorted(row["arguments"] for page in plan for row in page["rows"])
    assert arguments == ["tenant='acme', number=0", "tenant='acme', number=1"]
    assert sum(page["count"] for page in request_pages(client, "failures/retry", plan)) == 2

    def blocked_counts():
        return [each["blocked"] for each in get(client, "queues")["queues"] if each["paused"]]

    eventually(lambda: blocked_counts() == [2], WAIT_S)
    assert recorded(orders.folder, "mail") == []
    post(client, "queues/resume", queue="celery")
    eventually(lambda: recorded(orders.folder, "mail") == CALLS[:2], WAIT_S)
    await_failures(orders.app, 1)


def test_a_cancellation_refunds_what_it_has_planned_and_tells_of_what_has_not_started(orders, client):
    def suspended_count(**match):
        return get(client, "workflows/counts", **match)["tabs"]["suspended"]["count"]

    order = orders.app.tasks["shop.order"]
    for call in CALLS:
        order.delay(*call)
    unstarted = order.apply_async(("acme", 2), countdown=3600)
    eventually(lambda: (suspended_count(), suspended_count(**ACME)) == (3, 2), WAIT_S)

    (plan,) = request_pages(client, "workflows/cancel")
    assert (plan["count"], plan["undos"]) == (2, {"shop.refund": 2})
    if orders.url.startswith("amqp"):
        assert "Calls that have not started are not shown" in plan["notes"][0]
    else:
        assert [row["id"] for row in plan["left_out_rows"]] == [unstarted.id]

    order.delay("acme", 3)
    eventually(lambda: suspended_count(**ACME) == 3, WAIT_S)
    assert [page["count"] for page in request_pages(client, "workflows/cancel", [plan])] == [2]
    eventually(lambda: recorded(orders.folder, "refund") == CALLS[:2], WAIT_S)
    eventually(lambda: suspended_count() == 2, WAIT_S)
