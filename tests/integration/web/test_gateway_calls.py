"""The gateway checks arguments against annotations, describes them, and sends one task for one key."""

import asyncio
import enum
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Literal, TypedDict

import httpx
import pydantic
import pytest
from jsonschema import Draft202012Validator
from openapi_spec_validator import validate
from starlette.authentication import SimpleUser

from celeriac import Celeriac
from celeriac.testing import Sandbox, start_worker
from celeriac.web.gateway import gateway_app
from celeriac.web.security import Access
from support.waiting import eventually, limit_s

pytestmark = pytest.mark.slow


class Status(enum.Enum):  # the gateway has a schema of this name too
    OPEN = "open"


@dataclass
class Point:
    x: int


class Order(pydantic.BaseModel):
    number: int


def make_app(url="memory://", **settings):
    app = Celeriac("shop", broker=url, set_as_current=False, **settings)
    app.calls = []

    @app.task(name="shop.charge", bind=True)
    def charge(self, order_id: int, tenant: str = None, *more: float, mode: Literal["a", "b"] = "a", **rest: bool):  # noqa: RUF013
        app.calls.append(order_id)
        return order_id

    @app.task(name="shop.rich")
    def rich(
        day: date | None = None,
        prices: dict[str, Decimal] | None = None,
        status: Status = Status.OPEN,
        point: Point | None = None,
        orders: list[Order] | None = None,
        by_day: dict[date, int] | None = None,
    ):
        app.calls.append(day or prices or point or orders or by_day or status)

    @app.task(name="shop.loose")
    def loose(plain=0, path: Path | str = "", call: Callable = print, lost: "Lost" = 0, text: str | date = ""):  # noqa: F821
        app.calls.append(plain or path or call)

    @app.task(name="shop.strict", pydantic=True, pydantic_strict=True)
    def strict(order: Order):
        app.calls.append(order)

    @app.task(name="shop.untyped", typing=False)
    def untyped(number: int):
        app.calls.append(number)

    app.task(name="shop.unique", unique_for=60)(lambda: None)
    return app


def ask(app, *requests, **options):
    """Make the requests at the same time, each to a gateway of its own."""

    async def one(path, body=None, key=None):
        transport = httpx.ASGITransport(gateway_app(app, ["shop.*"], **options))
        headers = {} if key is None else {"Idempotency-Key": key}
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers) as http:
            return await (http.get(path) if body is None else http.post(f"/tasks/shop.{path}", json=body))

    async def every():
        return await asyncio.gather(*(one(*request) for request in requests))

    return asyncio.run(every())


@pytest.fixture(scope="module")
def document():
    with make_app() as app:
        return ask(app, ["/openapi.json"])[0].json()


def fits(document, task, body):
    schema = document["paths"][f"/tasks/shop.{task}"]["post"]["requestBody"]["content"]["application/json"]["schema"]
    whole = {**schema, "components": document["components"]}
    return Draft202012Validator(whole, format_checker=Draft202012Validator.FORMAT_CHECKER).is_valid(body)


def test_the_document_is_valid_openapi(document):
    validate(document)


@pytest.mark.parametrize(
    ("task", "body", "field"),
    [
        ("charge", {"args": ["5"]}, "order_id"),
        ("charge", {"args": [True]}, "order_id"),
        ("charge", {"args": [5, 7]}, "tenant"),
        ("charge", {"args": [5, "a", 1.5, "x"]}, "more"),
        ("charge", {"kwargs": {"order_id": None}}, "order_id"),
        ("charge", {"args": [5], "kwargs": {"mode": "c"}}, "mode"),
        ("charge", {"args": [5], "kwargs": {"urgent": 1}}, "urgent"),
        ("rich", {"args": ["Monday"]}, "day"),
        ("rich", {"kwargs": {"status": "lost"}}, "status"),
        ("rich", {"kwargs": {"point": {"x": "1"}}}, "point"),
        ("rich", {"kwargs": {"orders": [{}]}}, "orders"),
        ("rich", {"kwargs": {"colour": 1}}, "kwargs"),
        ("strict", {"args": [{"number": "1"}]}, "order"),
    ],
)
def test_a_wrong_argument_is_refused_by_name_and_by_the_schema(document, task, body, field):
    with make_app() as app, Sandbox(app) as sandbox:
        (answer,) = ask(app, [task, body])
        assert (answer.status_code, answer.json()["field"], sandbox.sent) == (400, field, [])
    assert not fits(document, task, body)


@pytest.mark.parametrize(
    ("task", "body", "received"),
    [
        ("charge", {"args": [5, None, 1, 2.5], "kwargs": {"urgent": True}}, 5),
        ("rich", {"args": ["2030-01-02"]}, date(2030, 1, 2)),
        ("rich", {"kwargs": {"prices": {"tea": "1.10"}}}, {"tea": Decimal("1.10")}),
        ("rich", {"kwargs": {"by_day": {"2030-01-02": 1}}}, {date(2030, 1, 2): 1}),
        ("rich", {"kwargs": {"status": "open"}}, Status.OPEN),
        ("rich", {"kwargs": {"point": {"x": 1}}}, Point(1)),
        ("rich", {"kwargs": {"orders": [{"number": 1}]}}, [Order(number=1)]),
        ("loose", {"args": [[1], 2, 3, 4, "soon"]}, [1]),
        ("strict", {"args": [{"number": 1}]}, Order(number=1)),
        ("untyped", {"args": ["five"]}, "five"),
    ],
)
def test_an_argument_that_fits_or_cannot_be_checked_reaches_the_task(document, task, body, received):
    with make_app() as app, Sandbox(app, propagate=True) as sandbox:
        (answer,) = ask(app, [task, body])
        sandbox.drain()
        assert (answer.status_code, app.calls) == (202, [received]), answer.text
    assert fits(document, task, body)


@pytest.fixture(params=["sqlite", "redis_url", "postgres_url"])
def url(request, tmp_path):
    return f"sqlite:///{tmp_path}/shop.db" if request.param == "sqlite" else request.getfixturevalue(request.param)


def waiting(app):
    return sum(depth.ready for depth in app._celeriac.producer.broker().admin.depth())


def test_one_key_gives_one_task(url):
    call = ["charge", {"args": [1], "kwargs": {"a": True, "b": False}}, "key"]
    with make_app(url) as app, make_app(url) as other:
        assert ask(app, ["charge", {"args": ["one"]}, "key"])[0].status_code == 400
        answers = ask(app, *[call] * 8)
        assert {answer.status_code for answer in answers} <= {202, 409}
        answers += ask(other, ["charge", {"kwargs": {"b": False, "a": True}, "args": [1]}, '"key"'])
        assert answers[-1].status_code == 202
        assert len({answer.json()["id"] for answer in answers if answer.status_code == 202}) == 1
        refused = ask(other, ["charge", {"args": [2]}, "key"], ["untyped", call[1], "key"], [*call[:2], "k" * 256])
        assert [answer.status_code for answer in refused] == [422, 422, 400]
        assert waiting(app) == 1


CRASH = """
import os, sys
from celeriac import signals
from celeriac.operations.gateway import idempotency
from integration.web.test_gateway_calls import ask, make_app

idempotency.LOCK_S = 0.2
getattr(signals, sys.argv[2]).connect(lambda **_: os.kill(os.getpid(), 9), weak=False)
ask(make_app(sys.argv[1]), ["charge", {"args": [1]}, "key"])
"""


@pytest.mark.never_rerun
@pytest.mark.parametrize(("moment", "messages"), [("before_task_publish", 1), ("after_task_publish", 2)])
@pytest.mark.parametrize(
    "url",
    ["sqlite", *(pytest.param(one, marks=pytest.mark.proof) for one in ("redis_url", "postgres_url"))],
    indirect=True,
)
def test_the_task_runs_once_if_a_gateway_is_killed_and_the_client_repeats(url, moment, messages):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run([sys.executable, "-c", CRASH, url, moment], env=environment, timeout=limit_s(30), check=False)
    assert done.returncode == -signal.SIGKILL
    with make_app(url) as app:
        answer = eventually(lambda: [one for one in ask(app, ["charge", {"args": [1]}, "key"]) if one.is_success])[0]
        assert waiting(app) == messages
        with start_worker(app, perform_ping_check=False):
            assert app.send_task("shop.charge", [2]).get(limit_s(10)) == 2
            assert app.AsyncResult(answer.json()["id"]).get(limit_s(10)) == 1
        assert (app.calls, waiting(app)) == ([1, 2], 0)


def test_a_call_with_a_key_keeps_its_mark_if_an_override_replaces_the_headers():
    with make_app() as app, Sandbox(app) as sandbox:
        task = app.tasks["shop.charge"]
        send = task.apply_async
        task.apply_async = lambda *args, **options: send(*args, **{**options, "headers": {"tenant": "acme"}})
        ask(app, ["charge", {"args": [1]}, "key"])
        assert {"tenant", "celeriac_tick"} <= sandbox.sent[0].headers.keys()


def test_a_key_expires_and_leaves_unique_for_in_force():
    with make_app() as app, Sandbox(app) as sandbox:
        for passed_s, sent in ((0, 1), (99, 1), (2, 2)):
            sandbox.advance(passed_s)
            ask(app, ["charge", {"args": [1]}, "key"], key_ttl_s=100)
            assert len(sandbox.sent) == sent
        assert len({ask(app, ["unique", {}, key])[0].json()["id"] for key in "aba"}) == 1


def test_calls_with_and_without_a_key_are_debounced_and_batched():
    with make_app() as app, Sandbox(app) as sandbox:
        app.task(name="shop.last", debounce=5, debounce_by=())(lambda number: app.calls.append(-number))

        @app.batch_task(name="shop.many", size=2, wait=60)
        def many(numbers: list[int]) -> None:
            app.calls.append(numbers)

        for number, key in [(1, "a"), (2, None), (3, "b"), (1, "a")]:
            ask(app, ["last", {"args": [number]}, key])
        bodies = [("last", {"args": [4], "countdown": 1}), *(("many", {"args": [item]}) for item in (1, [2], 3))]
        assert [ask(app, body)[0].status_code for body in bodies] == [400, 202, 400, 202]
        sandbox.advance(5)
        assert app.calls == [[1, 3], -3]


def test_a_key_is_refused_without_a_state_store(tmp_path):
    with make_app(f"sqlite:///{tmp_path}/shop.db", state_backend="disabled") as app:
        keyed, plain = ask(app, ["charge", {"args": [1]}, "key"], ["charge", {"args": [1]}])
        assert (keyed.status_code, plain.status_code, waiting(app)) == (501, 202, 1)
        assert "state_backend" in keyed.json()["error"]


class Visit(TypedDict):
    day: date


@pytest.mark.parametrize(("serializer", "day"), [("json", date(2030, 1, 2)), ("msgpack", "2030-01-02")])
def test_a_valid_argument_arrives_whole_with_any_serializer(serializer, day):
    with make_app(task_serializer=serializer, accept_content=["json", serializer]) as app, Sandbox(app) as sandbox:

        @app.task(name="shop.visit")
        def visit(visits: list[Visit]): ...

        (response,) = ask(app, ["visit", {"args": [[{"day": "2030-01-02", "note": "late"}]]}])
        assert response.status_code == 202
        sandbox.assert_sent(visit, ([{"day": day, "note": "late"}],))


def request(app, method, path, *, expose=("shop.*",), scope=None, headers=None, auth=None, **options):
    """Make one request to a new gateway, behind an application that adds to its scope."""
    gateway = gateway_app(app, expose, **options)

    async def site(own, receive, send):
        await gateway({**own, **(scope or {})}, receive, send)

    async def ask():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(site), base_url="http://localhost") as http:
            return await http.request(method, path, headers=headers, auth=auth)

    return asyncio.run(ask())


ELSEWHERE = Access(authenticated_elsewhere=True)


@pytest.mark.parametrize(
    "as_caller",
    [
        lambda name: {"access": ELSEWHERE, "scope": {"user": SimpleUser(name)}},
        lambda name: {"access": ELSEWHERE, "scope": {"tenant": name}, "caller": lambda asked: asked.scope["tenant"]},
        lambda name: {"access": Access(token="shared"), "auth": (name, "shared")},
        lambda name: {"access": Access(token=name), "auth": ("", name)},
    ],
)
def test_a_key_belongs_to_its_caller(as_caller):
    with make_app() as app:
        headers = {"Idempotency-Key": "1"}
        ada, again, grace = (
            request(app, "POST", "/tasks/shop.loose", headers=headers, **as_caller(name)).json()["id"]
            for name in ("ada", "ada", "grace")
        )
        assert ada == again != grace


def test_a_key_is_refused_if_callers_cannot_be_told_apart():
    with make_app() as app:
        answer = request(app, "POST", "/tasks/shop.loose", headers={"Idempotency-Key": "1"}, access=ELSEWHERE)
        assert (answer.status_code, "caller=" in answer.text) == (501, True)


@pytest.mark.parametrize("name", ["shop.loose", "shop.unique"])
@pytest.mark.parametrize("sender", ["gateway", "app"])
def test_only_exposed_tasks_are_read_and_revoked(tmp_path, name, sender):
    with make_app(f"sqlite:///{tmp_path}/queue.db") as app:
        if sender == "app":
            task_id = app.tasks[name].delay().id
        else:
            task_id = request(app, "POST", f"/tasks/{name}").json()["id"]
        path = f"/results/{task_id}"
        refused = [
            request(app, "GET", path, expose=["shop.charge"]),
            request(app, "POST", f"{path}/revoke", expose=["shop.charge"]),
            request(app, "GET", "/results/unknown"),
        ]
        assert {(each.status_code, each.text) for each in refused} == {(404, refused[0].text)}
        assert app.AsyncResult(task_id).state == "PENDING"
        if sender == "app":
            assert request(app, "GET", path).json()["status"] == "PENDING"
        with start_worker(app, perform_ping_check=False, task_history=False):
            app.AsyncResult(task_id).get(timeout=limit_s(20))
        assert request(app, "GET", path).json()["status"] == "SUCCESS"
        assert request(app, "POST", f"{path}/revoke").status_code == 202
