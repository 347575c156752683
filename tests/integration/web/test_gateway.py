"""The gateway, started by its command and called by curl, Node and httpx."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured
from celeriac.web.gateway import exposed_tasks, gateway_app
from celeriac.web.security import Access
from integration.web.conftest import WAIT_S, probed_worker
from support.paths import ROOT
from support.waiting import eventually

pytestmark = pytest.mark.slow

TOKEN = "test-token"
WAIT = {"wait": min(WAIT_S, 300)}
NODE_CLIENT = ROOT / "examples" / "gateway" / "call.mjs"
COMMAND = [sys.executable, "-m", "celeriac", "-A", "web_jobs", "gateway", "--port", "0"]


@pytest.fixture(scope="module")
def gateway(site):
    log = site.folder / "gateway.log"
    environment = {**os.environ, **site.environment, "CELERY_GATEWAY_TOKEN": TOKEN}
    with log.open("wb") as out:
        process = subprocess.Popen([*COMMAND, "--expose", "shop.*"], cwd=site.folder, env=environment, stderr=out)
    try:
        url = eventually(lambda: re.search(r"Gateway at (\S+) ", log.read_text()), 20)[1]
        headers = {"Authorization": f"Bearer {TOKEN}"}
        with httpx.Client(base_url=url, headers=headers, timeout=2 * WAIT_S, trust_env=False) as client:
            yield client
        process.terminate()
        process.wait(WAIT_S)
        assert "Traceback" not in log.read_text()
    finally:
        process.kill()
        process.wait()


def program(name):
    return shutil.which(name) or pytest.skip(f"{name} is not installed")


def test_curl_calls_a_task_and_waits(gateway):
    url = f"{gateway.base_url}/tasks/shop.add?wait={WAIT['wait']}"
    command = [program("curl"), "-sS", "--noproxy", "*", url, "-d", '{"args": [2], "kwargs": {"y": 3}}']
    assert json.loads(subprocess.check_output(command))["field"] == "Authorization"
    answer = json.loads(subprocess.check_output([*command, "-H", f"Authorization: Bearer {TOKEN}"]))
    assert (answer["status"], answer["result"]) == ("SUCCESS", 5)


def test_node_calls_a_task_and_reads_its_result(gateway):
    environment = {**os.environ, "GATEWAY_URL": str(gateway.base_url), "GATEWAY_TOKEN": TOKEN}
    command = [program("node"), NODE_CLIENT, "shop.add", "[20, 22]"]
    assert subprocess.check_output(command, env=environment, timeout=2 * WAIT_S) == b"42\n"


def test_a_call_returns_at_once_and_its_result_is_read_later(gateway, tmp_path):
    sent = gateway.post("/tasks/shop.hold", json={"args": [str(tmp_path / "gate")]})
    location = sent.headers["location"]
    try:
        assert (sent.status_code, sent.json()["ready"]) == (202, False)
        eventually(lambda: gateway.get(location, params={"wait": 0.05}).json()["progress"])
    finally:
        (tmp_path / "gate").touch()
    assert gateway.get(location, params=WAIT).json()["result"] == "released"


def test_a_failure_is_a_result_and_markup_in_it_stays_data(gateway):
    answer = gateway.post("/tasks/shop.fail", params=WAIT, json={"args": ["<b>no</b>"]})
    assert (answer.status_code, answer.json()["exc"], answer.json()["result"]) == (200, "ValueError", "<b>no</b>")
    assert "traceback" not in answer.json()
    assert (answer.headers["content-type"], answer.headers["x-content-type-options"]) == ("application/json", "nosniff")


def test_an_object_becomes_the_model_that_the_task_declares(gateway):
    answer = gateway.post("/tasks/shop.mirror", params=WAIT, json={"args": [{"x": 1, "y": 2}]})
    assert answer.json().get("result") == {"x": 2, "y": 1}, answer.text


@pytest.mark.parametrize("delay", [{"countdown": 3600, "priority": "high"}, {"eta": "2099-01-01T00:00:00Z"}])
def test_a_delayed_task_is_revoked(gateway, delay):
    location = gateway.post("/tasks/shop.add", json={"args": [1, 1], **delay}).headers["location"]
    assert gateway.post(f"{location}/revoke").status_code == 202
    assert gateway.get(location, params=WAIT).json()["status"] == "REVOKED"


def test_a_running_task_is_terminated(gateway, held):
    gateway.post(f"/results/{held.id}/revoke", json={"terminate": True})
    assert gateway.get(f"/results/{held.id}", params=WAIT).json()["status"] == "REVOKED"


@pytest.mark.parametrize(
    ("path", "body", "status", "field"),
    [
        ("/tasks/private.wipe", "{}", 404, "name"),
        ("/tasks/celery.map", "{}", 404, "name"),
        ("/tasks/shop.add", "x=1", 400, "body"),
        ("/tasks/shop.add", "[1, 2]", 400, "body"),
        pytest.param("/tasks/shop.add", " " * (2**20 + 1), 413, "body", id="large"),
        ("/tasks/shop.add", '{"args": 1}', 400, "args"),
        ("/tasks/shop.add", '{"args": [1]}', 400, "args"),
        ("/tasks/shop.add", '{"kwargs": {"z": 1}}', 400, "kwargs"),
        ("/tasks/shop.add", '{"args": [1, 2], "queue": "other"}', 400, "queue"),
        ("/tasks/shop.add", '{"args": [1, 2], "countdown": -1}', 400, "countdown"),
        ("/tasks/shop.add", '{"args": [1, 2], "priority": 200}', 400, "priority"),
        ("/tasks/shop.add", '{"args": [1, 2], "eta": "2099-01-01T00:00:00"}', 400, "eta"),
        ("/tasks/shop.add", '{"args": [1, 2], "eta": "2099-01-01T00:00:00Z", "countdown": 1}', 400, "countdown"),
        ("/tasks/shop.add", '{"args": [1, 2], "expires": "1900-01-01T00:00:00Z"}', 400, "expires"),
        ("/tasks/shop.add?wait=nan", '{"args": [1, 2]}', 400, "wait"),
        ("/tasks/shop.add?x=1", "", 400, "x"),
        ("/results/some-id/revoke", '{"terminate": "yes"}', 400, "terminate"),
        ("/results/some-id", "", 405, "method"),
        ("/elsewhere", "", 404, "path"),
    ],
)
def test_a_bad_request_names_the_field(gateway, path, body, status, field):
    answer = gateway.post(path, content=body)
    assert (answer.status_code, answer.json().get("field")) == (status, field), answer.text


def test_the_openapi_document_describes_the_endpoints_and_their_answers(gateway):
    document = gateway.get("/openapi.json").json()
    schemas = document["components"]["schemas"]
    tasks = gateway.get("/tasks").json()["tasks"]
    assert tasks[0] == {"name": "shop.add", "parameters": ["x", "y"], "description": "Add two numbers."}
    assert [path for path in document["paths"] if path.startswith("/tasks/")] == [f"/tasks/{t['name']}" for t in tasks]
    assert set(re.findall(r"#/components/schemas/([\w.]+)", json.dumps(document))) == set(schemas)
    task_id = gateway.post("/tasks/shop.add", json={"args": [1, 1]}).json()["id"]
    for path, operations in document["paths"].items():
        ((method, operation),) = operations.items()
        answer = gateway.request(method, path.format(task_id=task_id))
        lacks_arguments = path.startswith("/tasks/") and path != "/tasks/shop.odd_values"
        name = operation["responses"]["4XX" if lacks_arguments else str(answer.status_code)]["content"][
            "application/json"
        ]["schema"]["$ref"]
        schema = schemas[name.rpartition("/")[2]]
        assert set(schema["required"]) <= set(answer.json()) <= set(schema["properties"])


def test_the_command_refuses_an_outside_address_without_a_token(site):
    command = [*COMMAND, "--expose", "shop.add", "--host", "0.0.0.0"]
    done = subprocess.run(command, cwd=site.folder, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.returncode, "needs a token" in done.stderr) == (78, True)


def small_app(broker="memory://", **settings):
    app = Celeriac("small", broker=broker, set_as_current=False, **settings)
    app.task(name="small.one")(lambda: 1)
    return app


def ask_mounted(app, method, path, **options):
    async def ask():
        site = Starlette(routes=[Mount("/api", gateway_app(app, ["small.one"], **options))])
        async with httpx.AsyncClient(transport=httpx.ASGITransport(site), base_url="http://localhost") as http:
            return await http.request(method, path)

    with app:
        return asyncio.run(ask())


def test_a_mounted_gateway_knows_its_prefix():
    assert ask_mounted(small_app(), "POST", "/api/tasks/small.one").headers["location"].startswith("/api/results/")
    assert ask_mounted(small_app(), "GET", "/api/openapi.json").json()["servers"] == [{"url": "/api"}]


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("POST", "/api/tasks/small.one", 403),
        ("POST", "/api/results/a/revoke", 403),
        ("GET", "/api/tasks", 200),
        ("GET", "/api/results/a", 404),
    ],
)
def test_a_read_only_gateway_only_reads(method, path, status):
    assert ask_mounted(small_app(), method, path, access=Access(read_only=True)).status_code == status


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("server", ["redis", "rabbit"])
def test_a_result_is_awaited_and_read_again_on_other_brokers(tmp_path, request, server):
    async def ask(app):
        transport = httpx.ASGITransport(gateway_app(app, ["shop.add"]))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
            waited = await http.post("/tasks/shop.add", params=WAIT, json={"args": [1, 2]})
            later = (await http.post("/tasks/shop.add", json={"args": [3, 4]})).headers["location"]
            again = await http.get(waited.headers["location"])
            return [answer.json()["result"] for answer in (waited, again, await http.get(later, params=WAIT))]

    with probed_worker(tmp_path, url=request.getfixturevalue(f"{server}_url")) as site:
        site.app.task(name="shop.add")(lambda x, y: None)
        assert asyncio.run(ask(site.app)) == [3, 3, 7]


def test_an_unavailable_broker_is_a_503():
    app = small_app("redis://127.0.0.1:1/0", task_publish_retry=False, broker_connection_timeout=0.1)
    answer = ask_mounted(app, "POST", "/api/tasks/small.one")
    assert (answer.status_code, answer.json()["field"]) == (503, "broker_url")


def test_patterns_skip_the_built_in_tasks_and_must_match_something():
    assert not [name for name in exposed_tasks(small_app(), ["*"]) if name.startswith("celery.")]
    with pytest.raises(ImproperlyConfigured, match=r"small\.two"):
        exposed_tasks(small_app(), ["small.two"])
