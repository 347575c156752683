"""The console's JSON endpoints, beside a real worker."""

from __future__ import annotations

import json
import pickle
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from celeriac import Celeriac, chain, chord
from celeriac._core.model.message import Record
from celeriac.cli import main
from celeriac.console import Access, cluster, console_app
from support.console import NODE, runs_of, serving, shop_on
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


class Api:
    """A client that expects every request to succeed."""

    def __init__(self, client: httpx.Client) -> None:
        self.client = client

    def get(self, path: str, **params: Any) -> Any:
        response = self.client.get(f"/api/{path}", params=params)
        assert response.status_code == 200, response.text
        return response.json()

    def post(self, path: str, **body: Any) -> Any:
        response = self.client.post(f"/api/{path}", json=body)
        assert response.status_code == 200, response.text
        return response.json()

    def task_in(self, task_id: str, state: str) -> Any:
        """Wait until a task is in a state, and return its page."""
        eventually(lambda: self.get("task", id=task_id)["state"] == state, WAIT_S)
        return self.get("task", id=task_id)

    def queue(self, name: str) -> Any:
        return next(each for each in self.get("queues")["queues"] if each["queue"] == name)

    def graph(self, task_id: str) -> list[tuple[int, str, str, int]]:
        """Return the column, name, state and number of predecessors of each node."""
        nodes = self.get("workflow", id=task_id)["nodes"]
        return sorted((node["column"], node["name"], node["state"], len(node["after"])) for node in nodes)


@pytest.fixture(scope="module")
def api(shop: Celeriac) -> Iterator[Api]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "CACHE_S", 0)
        with serving(console_app(shop)) as client:
            yield Api(client)


@pytest.fixture
def gate(tmp_path: Path) -> Iterator[Path]:
    """The file that ends the task `hold`."""
    yield tmp_path / "gate"
    (tmp_path / "gate").touch()


def test_a_new_console_shows_the_charts_of_earlier_runs_and_samples(shop, api):
    for result in [shop.send_task("total", ([number],)) for number in range(3)] + [shop.send_task("total", (None,))]:
        runs_of(shop, result.id)
    shop.send_task("add", (1, 2), queue="charted")

    def is_charted():
        api.get("queues")  # as every open page does; an idle console that nobody watches finds a new queue much later
        return any(point["waiting"] for point in api.get("activity")["points"])

    eventually(is_charted, WAIT_S)

    with serving(console_app(shop)) as client:
        activity = Api(client).get("activity", period="1h")
    assert (activity["interval_s"], len(activity["points"])) == (60, 60)
    assert next(task["runs"] for task in activity["tasks"] if task["name"] == "total") == {"SUCCESS": 3, "FAILURE": 1}
    assert sum(point["runs"].get("SUCCESS", 0) for point in activity["points"]) >= 3
    assert max(point["waiting"] or 0 for point in activity["points"]) >= 1


def test_runs_are_filtered_searched_and_paged(shop, api):
    results = [shop.send_task("fail", (f"batch-7 item-{number}",)) for number in range(3)]
    ids = [run.id for run in sorted((runs_of(shop, result.id)[0] for result in results), key=lambda run: -run.ended_at)]
    wanted = {"tab": "runs", "task": "fail", "outcome": "FAILURE", "queue": "celery", "search": "BATCH-7"}
    first = api.get("tasks", **wanted, limit=2)
    second = api.get("tasks", **wanted, cursor=first["cursor"])
    assert [run["id"] for run in first["tasks"] + second["tasks"]] == ids
    assert second["cursor"] is None
    assert api.get("tasks", **{**wanted, "outcome": "SUCCESS"})["tasks"] == []


def test_a_tasks_page_has_its_attempts_with_tracebacks(shop, api):
    result = shop.send_task("flaky")
    runs_of(shop, result.id, 2)
    task = api.task_in(result.id, "SUCCESS")
    assert (task["name"], task["why"]["kind"], task["result"]["text"]) == ("flaky", "finished", "'second'")
    assert [(each["number"], each["state"]) for each in task["attempts"]] == [(1, "RETRY"), (2, "SUCCESS")]
    assert "self.retry" in task["attempts"][0]["traceback"]
    assert api.get("task", id="never-sent")["why"]["kind"] == "not_found"


def test_a_running_task_is_shown_with_its_worker_and_progress_and_can_be_terminated(shop, api, gate):
    result = shop.send_task("hold", (str(gate),))
    eventually(lambda: result.state == "PROGRESS", WAIT_S)
    progress = {"done": 3, "total": 4, "percent": 75, "message": "holding"}
    assert api.task_in(result.id, "RUNNING")["progress"] == progress
    (worker,) = api.get("workers")["workers"]
    assert (worker["name"], worker["slots"], worker["queues"]) == (NODE, 2, ["celery"])
    assert [task["progress"] for task in worker["running"] if task["id"] == result.id] == [progress]
    api.post("task/revoke", id=result.id, terminate=True)
    api.task_in(result.id, "REVOKED")


def test_a_queue_is_paused_listed_resumed_and_purged_and_the_command_gives_the_same_reason(shop, api, capsys):
    result = shop.send_task("add", (1,), {"y": 2}, queue="a/b ü")
    api.post("queues/pause", queue="a/b ü")
    assert api.queue("a/b ü")["paused"]
    task = api.task_in(result.id, "QUEUED")
    assert main(["why", result.id], app=shop) == 0
    assert (task["why"]["kind"], task["why"]["text"]) == ("paused", capsys.readouterr().out.strip())
    (message,) = api.get("tasks", tab="waiting", queue="a/b ü")["tasks"]
    assert (message["id"], message["arguments"]) == (result.id, "x=1, y=2")
    api.post("queues/resume", queue="a/b ü")
    assert api.post("queues/purge", queue="a/b ü") == {"count": 1}
    assert (api.queue("a/b ü")["paused"], api.queue("a/b ü")["ready"]) == (False, 0)


def test_a_schedule_is_listed_with_its_argsrepr_and_kwargsrepr(shop, api, capsys):
    options = {"argsrepr": "(<x>,)", "kwargsrepr": "{'y': <y>}"}
    shop.schedules.add("secret", "add", 86400, args=["Tiger"], kwargs={"y": "Tiger"}, options=options)
    try:
        page = api.get("schedules")["schedules"]
        with Celeriac(broker=shop.conf.broker_url, set_as_current=False) as app:
            main(["schedule", "list", "--json"], app=app)
    finally:
        shop.schedules.remove("secret")
    for entries in (page, json.loads(capsys.readouterr().out)):
        (entry,) = (each for each in entries if each["name"] == "secret")
        if entries is page:
            assert entry["arguments"] == "x=<x>, y=<y>"
        else:
            assert (entry["args"], entry["kwargs"]) == tuple(options.values())
        assert "Tiger" not in str(entries)


def test_a_schedule_is_listed_paused_triggered_and_resumed(shop, api):
    def nightly() -> Any:
        return next(entry for entry in api.get("schedules")["schedules"] if entry["name"] == "nightly")

    first, second, _ = nightly()["next_runs_at"]
    assert (nightly()["schedule"], round(second - first)) == ("every 1d", 86400)
    api.post("schedules/pause", name="nightly")
    assert (nightly()["paused"], nightly()["next_runs_at"]) == (True, [])
    assert shop.AsyncResult(api.post("schedules/trigger", name="nightly")["id"]).get(WAIT_S) == 42
    api.post("schedules/resume", name="nightly")
    assert not nightly()["paused"]


def test_dead_letters_are_read_retried_and_dropped_singly_and_in_bulk(shop, api, tmp_path):
    paths = [tmp_path / name for name in ("keep-1", "keep-2", "drop-1", "drop-2", "drop-3")]
    results = [shop.send_task("reviewed", (str(path),)) for path in paths]
    eventually(lambda: len(api.get("tasks", tab="failed", search=str(tmp_path))["tasks"]) == 5, WAIT_S)
    page = api.get("tasks", tab="failed", queue="celery", search=str(tmp_path), limit=4)
    assert (len(page["tasks"]), bool(page["cursor"])) == (4, True)
    assert "FileNotFoundError" in page["tasks"][0]["detail"]
    assert api.task_in(results[0].id, "DEAD")["name"] == "reviewed"

    assert api.post("failures/delete", ids=[results[2].id]) == {"count": 1}
    assert api.post("failures/delete", match={"search": str(tmp_path / "drop")}) == {"count": 2}
    for path in paths[:2]:
        path.write_text("there")
    assert api.post("failures/retry", ids=[results[0].id]) == {"count": 1}
    assert api.post("failures/retry", match={"search": str(tmp_path)}) == {"count": 1}
    assert [api.task_in(result.id, "SUCCESS")["result"]["text"] for result in results[:2]] == ["'there'"] * 2


def test_the_graph_has_finished_running_and_future_steps_from_whichever_task(shop, api, gate):
    header = [shop.signature("add", (1,)), shop.signature("hold", (str(gate),), immutable=True)]
    last = chain(
        shop.signature("add", (1, 1)), chord(header, shop.signature("total")), shop.signature("add", (5,))
    ).delay()
    expected = [
        (0, "add", "SUCCESS", 0),
        (1, "add", "SUCCESS", 1),
        (1, "hold", "RUNNING", 1),
        (2, "total", "PENDING", 2),
        (3, "add", "PENDING", 1),
    ]
    eventually(lambda: api.graph(last.id) == expected, WAIT_S)
    ids = [node["id"] for node in api.get("workflow", id=last.id)["nodes"]]
    for finished_id in ids[:2]:  # a run reaches the history shortly after its result is stored
        runs_of(shop, finished_id)
    assert [api.graph(task_id) for task_id in ids] == [expected] * 5
    assert (api.get("task", id=last.id)["name"], api.get("task", id=last.id)["why"]["kind"]) == ("add", "earlier_step")
    gate.touch()
    runs_of(shop, last.id)
    finished = [(column, name, "SUCCESS", edges) for column, name, _, edges in expected]
    assert [api.graph(task_id) for task_id in ids] == [finished] * 5


def test_the_graph_of_a_large_chord_folds_its_members_and_that_of_a_failed_chain_has_the_steps_that_never_ran(
    shop, api
):
    body = chord(
        [shop.signature("add", (number, 0)) for number in range(30)],
        shop.signature("total") | shop.signature("add", (1,)),
    ).delay()
    runs_of(shop, body.id)
    flow = api.get("workflow", id=body.id)
    assert (flow["total"], flow["states"]) == (32, {"SUCCESS": 32})
    assert [node["folded"] for node in flow["nodes"]] == [{}] * 5 + [{"SUCCESS": 25}, {}, {}]
    assert [(node["column"], len(node["after"])) for node in flow["nodes"]] == [(0, 0)] * 6 + [(1, 6), (2, 1)]

    last = chain(shop.signature("add", (1, 1)), shop.signature("fail"), shop.signature("total")).delay()
    runs_of(shop, last.parent.id)
    assert api.graph(last.parent.id) == [
        (0, "add", "SUCCESS", 0),
        (1, "fail", "FAILURE", 1),
        (2, "total", "FAILURE", 1),
    ]


@pytest.mark.parametrize(
    ("path", "body", "field", "status"),
    [
        ("tasks?tab=runs&outcome=DONE", None, "outcome", 400),
        ("tasks?tab=runs&limit=0", None, "limit", 400),
        ("tasks?tab=runs&since=nan", None, "since", 400),
        ("tasks?tab=runs&colour=red", None, "colour", 400),
        ("tasks?tab=waiting&error=KeyError", None, "error", 400),
        ("tasks?tab=waiting&cursor=7", None, "cursor", 400),
        ("tasks/counts?search=tenant=", None, "search", 400),
        ("workflows/cancel", b"{}", "ids", 400),
        ("workflows/cancel", b'{"match": {"awaits": " "}}', "awaits", 400),
        ("workflows/retry", b'{"match": {"state": "running"}}', "state", 400),
        ("tasks/revoke", b"{}", "ids", 400),
        ("tasks/revoke", b'{"match": {"tab": "running", "search": " "}}', "search", 400),
        ("queues/delete", b'{"ids": ["a"]}', "ids", 400),
        ("failures/delete", b'{"match": {"parked": true, "error": "KeyError"}}', "parked", 400),
        ("activity?period=1y", None, "period", 400),
        ("task", None, "id", 400),
        ("queues/pause", b"[", "body", 400),
        ("queues/pause", b'{"queue": 1}', "queue", 400),
        ("queues/purge", b'{"queue": "missing"}', "queue", 404),
        ("schedules/trigger", b'{"name": "missing"}', "name", 404),
        ("failures/delete", b"{}", "ids", 400),
    ],
)
def test_a_bad_request_names_the_field(api, path, body, field, status):
    response = api.client.request("GET" if body is None else "POST", f"/api/{path}", content=body)
    assert (response.status_code, response.json()["field"]) == (status, field)


def test_mounted_it_serves_its_pages_under_the_prefix_and_applies_its_access_rules(shop):
    console = console_app(shop, access=Access(token="secret", read_only=True))
    with serving(Starlette(routes=[Mount("/admin/tasks", console)])) as client:
        assert {client.get(f"/admin/tasks/{path}").status_code for path in ("", "api/tasks", "static/main.js")} == {401}
        client.auth = ("any", "secret")
        page = client.get("/admin/tasks")
        assert "default-src 'self'" in page.headers["content-security-policy"]
        for path in re.findall(r'(?:src|href)="([^"]+)"', page.text):
            assert client.get(page.url.join(path)).status_code == 200
        assert client.get("/admin/tasks/api/info").json()["read_only"]
        assert client.post("/admin/tasks/api/queues/pause", json={"queue": "celery"}).status_code == 403
        assert client.get("/admin/tasks/api/queues/purge?queue=celery").status_code == 405
        assert client.get("/admin/tasks/api/info", headers={"Host": "other.example"}).json()["field"] == "Host"
        assert (
            client.get("/admin/tasks/api/info", headers={"Origin": "http://other.example"}).json()["field"] == "Origin"
        )


class Touches:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return (Path.touch, (self.path,))


@pytest.mark.parametrize("scheme", ["sqlite", "db+sqlite"])
def test_nothing_is_unpickled_even_if_the_app_accepts_pickle(tmp_path, scheme):
    trap = Touches(tmp_path / "unpickled")
    settings = {"accept_content": ["json", "pickle"], "task_serializer": "pickle", "result_serializer": "pickle"}
    urls = {"broker": f"sqlite:///{tmp_path}/broker.db", "backend": f"{scheme}:///{tmp_path}/results.db"}
    with Celeriac(set_as_current=False, **urls, **settings) as app:
        first = chain(app.signature("first", (trap,)), app.signature("second")).delay().parent
        payload = pickle.dumps({"task_id": first.id, "status": "PROGRESS", "result": trap})
        record = Record(first.id, "PROGRESS", payload, content_type="application/x-python-serialize")
        app._celeriac.result_consumer.backend().write([record])
        trap.path.unlink(missing_ok=True)  # the SQL backend decodes a record to fill its columns
        with serving(console_app(app)) as client:
            api = Api(client)
            task = api.get("task", id=first.id)
            assert (task["name"], task["result"]["text"]) == ("first", None)
            assert api.get("tasks", tab="waiting", queue="celery")["tasks"][0]["id"] == first.id
            api.get("workflow", id=first.id)
            api.get("task", id="searched-for-in-all-messages")
            api.post("task/revoke", id=first.id)
            repeated = client.post("/api/task/revoke", json={"id": first.id})
            assert (repeated.status_code, "changes nothing" in repeated.text) == (404, True)
    assert not trap.path.exists()


def test_an_unreachable_broker_and_a_missing_history_store_are_reported():
    app = Celeriac(broker="redis://:secret@127.0.0.1:1", state_backend="disabled", set_as_current=False)
    with app, serving(console_app(app)) as client:
        answers = [client.get(f"/api/{path}") for path in ("info", "queues", "tasks?tab=runs")]
    assert [answer.status_code for answer in answers] == [200, 503, 501]
    assert "state_backend" in answers[2].json()["error"]
    assert not any("secret" in answer.text for answer in answers)


def test_the_command_serves_on_loopback_and_refuses_another_address_without_a_token(shop, tmp_path, capsys):
    assert main(["console", "--host", "0.0.0.0", "--port", "0"], app=shop) == 78
    assert "needs a token" in capsys.readouterr().err
    command = [sys.executable, "-m", "celeriac", "-b", shop.conf.broker_url, "console", "--port", "0"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        try:
            url = next(line for line in process.stderr if line.startswith("Console at http://127.0.0.1:")).split()[-1]
            assert httpx.get(f"{url}/api/queues", timeout=WAIT_S, trust_env=False).json()["queues"]
        finally:
            process.terminate()
        assert "Traceback" not in process.stderr.read()


@pytest.mark.proof
@pytest.mark.parametrize("store", ["redis", "postgres", "rabbit"])
def test_every_endpoint_works_on_each_server(store, request, tmp_path):
    settings = {"backend": request.getfixturevalue("redis_url")} if store == "rabbit" else {}
    running = shop_on(tmp_path, request.getfixturevalue(f"{store}_url"), **settings)
    with running as (app, _), serving(console_app(app)) as client:
        api = Api(client)
        body = chord([app.signature("add", (number, 1)) for number in range(2)], app.signature("total")).delay()
        expected = [(0, "add", "SUCCESS", 0), (0, "add", "SUCCESS", 0), (1, "total", "SUCCESS", 2)]
        eventually(lambda: api.graph(body.id) == expected, WAIT_S)
        assert runs_of(app, body.id)[0].outcome == api.task_in(body.id, "SUCCESS")["result"]["text"] == "3"
        assert {task["name"] for task in api.get("activity")["tasks"]} == {"add", "total"}
        eventually(lambda: [worker["name"] for worker in api.get("workers")["workers"]] == [NODE], WAIT_S)
        assert app.AsyncResult(api.post("schedules/trigger", name="nightly")["id"]).get(WAIT_S) == 42

        dead = app.send_task("reviewed", (str(tmp_path / "letter"),))
        api.task_in(dead.id, "DEAD")
        (tmp_path / "letter").write_text("there")
        assert api.post("failures/retry", match={}) == {"count": 1}
        api.task_in(dead.id, "SUCCESS")

        app.send_task("add", (1, 2), queue="other")
        api.post("queues/pause", queue="other")
        eventually(lambda: api.queue("other")["paused"] and api.queue("other")["blocked"] == 1, WAIT_S)
        assert client.get("/api/tasks?tab=waiting&queue=other").status_code == (501 if store == "rabbit" else 200)
        assert api.post("queues/purge", queue="other") == {"count": 1}
