"""`examples/shop`: its own tests, its launcher, its deployment files, and a rolling restart on PostgreSQL."""

from __future__ import annotations

import csv
import re
import runpy
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import click
import httpx
import pytest
import sqlalchemy as sa
import yaml

from celeriac import __version__
from celeriac.cli.program import program
from support.paths import ROOT
from support.projects import SampleProject
from support.servers.ports import free_port
from support.servers.sql import sql
from support.waiting import SCALE

pytest.importorskip("gunicorn", reason="the shop needs gunicorn")
pytest.importorskip("pytest_django", reason="the shop needs Django and pytest-django")

SHOP = ROOT / "examples" / "shop"
WAIT_S = 60 * SCALE
SLOTS = 2
OUTCOMES = {
    "shipped": ["/charges"],
    "refunded": ["/charges", "/refunds"],
    "declined": [],
}
"""The payments of an order, by its last status."""


class HeldProvider(runpy.run_path(str(SHOP / "provider.py"))["Provider"]):
    """The shop's provider. While `may_answer` is not set, it keeps its callers waiting."""

    def __init__(self):
        super().__init__("127.0.0.1", 0)
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.held = []

    def answer(self, key, request):
        status = super().answer(key, request)
        if not self.may_answer.is_set():
            self.held.append(key)
        self.may_answer.wait(WAIT_S)
        return status


@pytest.fixture
def provider():
    with HeldProvider() as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.may_answer.set()
        server.shutdown()


@pytest.fixture
def database(postgres_server):
    return postgres_server.new_database()


@pytest.fixture
def site(tmp_path, database, provider):
    url = sa.make_url(database)
    environment = {
        "PGHOST": url.host,
        "PGPORT": str(url.port),
        "PGUSER": url.username,
        "PGDATABASE": url.database,
        "SHOP_SECRET_KEY": "test",
        "SHOP_PAYMENT_URL": f"http://127.0.0.1:{provider.server_port}",
    }
    with SampleProject(SHOP, tmp_path, environment=environment) as site:
        yield site


def answers(url):
    with suppress(httpx.TransportError):
        return httpx.get(url).is_success
    return False


class Visitor:
    """A browser that uses the shop's forms. Any error of the site fails the test."""

    def __init__(self, site, port):
        self._site = site
        self._url = f"http://127.0.0.1:{port}"
        site.wait_for(lambda: answers(f"{self._url}/healthz"), WAIT_S)
        # A new connection for each request, because gunicorn closes idle ones when it replaces a process.
        self._client = httpx.Client(base_url=self._url, timeout=WAIT_S, headers={"Connection": "close"})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._client.close()

    def get(self, path):
        return self._client.get(path).raise_for_status().text

    def post(self, path, **form):
        response = self._client.post(path, data={"csrfmiddlewaretoken": self._client.cookies["csrftoken"], **form})
        assert response.status_code == 302, response.text
        return response.headers["Location"]

    def log_in(self, password):
        self.get("/login/")
        self.post("/login/", username="ann", password=password)

    def order(self, outcome):
        """Order an anvil, lead the order to this last status, and return its id."""
        order_id = str(uuid4())
        card = "declined" if outcome == "declined" else "good"
        page = self.post("/products/1/", order_id=order_id, email="eve@example.com", card_token=card)
        if outcome != "declined":
            self._await_status(page, "paid")
            self.post(page + ("ship/" if outcome == "shipped" else "cancel/"))
        self._await_status(page, outcome)
        return order_id

    def _await_status(self, page, status):
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            if f"<strong>{status}</strong>" in self.get(page):
                return
            time.sleep(0.2)  # a dozen visitors poll at once
        pytest.fail(f"{page} is not {status}")


def start_worker(site, name):
    port = free_port()
    options = f"-n {name} -c {SLOTS} --grace 60 --http-port {port}"
    site.start_worker("shop", *options.split(), name=name)
    site.wait_for(lambda: answers(f"http://127.0.0.1:{port}/readyz"), WAIT_S)
    return port


def start_scheduler(site, name):
    site.start(name, "-m", "celeriac", "-A", "shop", "beat", "-l", "info")
    site.wait_for(lambda: "Starting" in site.log(name), WAIT_S)


def stop(site, name):
    process = site.processes.pop(name)
    process.terminate()
    assert process.wait(WAIT_S) == 0, site.log(name)


def replace_busy_worker(site, provider, old, port, new):
    """Start a worker, and stop the old one while one of its tasks waits for the provider."""
    start_worker(site, new)
    provider.held.clear()
    provider.may_answer.clear()
    site.wait_for(lambda: len(provider.held) > 2 * SLOTS, WAIT_S)  # more than the two other workers can hold
    process = site.processes[old]
    process.terminate()
    site.wait_for(lambda: not answers(f"http://127.0.0.1:{port}/readyz"), WAIT_S)
    del site.processes[old]
    provider.may_answer.set()
    assert process.wait(WAIT_S) == 0, site.log(old)


def replace_web_processes(site):
    def processes():
        return set(re.findall(r"Booting worker with pid: (\d+)", site.log("gunicorn")))

    old = processes()
    site.processes["gunicorn"].send_signal(signal.SIGHUP)
    site.wait_for(lambda: all(f"Worker exiting (pid: {pid})" in site.log("gunicorn") for pid in old), WAIT_S)
    assert processes() > old


@pytest.mark.proof
def test_a_rolling_restart_loses_and_repeats_nothing_of_any_order(site, provider, database):
    site.run("manage.py", "migrate")
    site.run("manage.py", "seed", "secret")
    stock = 10_000
    sql(database, "UPDATE orders_product SET stock = :stock", stock=stock)
    port = free_port()
    site.start("gunicorn", "-m", "gunicorn", f"--bind=127.0.0.1:{port}")
    start_scheduler(site, "scheduler-old")
    old_workers = {name: start_worker(site, name) for name in ("worker-old-1", "worker-old-2")}
    expected = {}
    is_over = threading.Event()

    def keep_ordering(visitor, outcome):
        while not is_over.is_set():
            expected[visitor.order(outcome)] = outcome

    with Visitor(site, port) as visitor, ThreadPoolExecutor(12) as pool:
        visitor.log_in("secret")
        customers = [pool.submit(keep_ordering, visitor, outcome) for outcome in list(OUTCOMES) * 4]
        try:
            for name, worker_port in old_workers.items():
                replace_busy_worker(site, provider, name, worker_port, name.replace("old", "new"))
            replace_web_processes(site)
            start_scheduler(site, "scheduler-new")
            stop(site, "scheduler-old")
        finally:
            is_over.set()
            provider.may_answer.set()
            for customer in customers:
                customer.result()
        visitor.post("/tenants/1/export/")
        site.wait_for(lambda: "/exports/1.csv" in visitor.get("/dashboard/"), WAIT_S)
        exported = {row["id"]: row["status"] for row in csv.DictReader(visitor.get("/exports/1.csv").splitlines())}

    # The timer of a wait stays in the queue when an event has ended that wait.
    due_soon = "SELECT 1 FROM celeriac_message WHERE coalesce(due_at, 0) < :until"
    site.wait_for(lambda: not sql(database, due_soon, until=time.time() + 3600), WAIT_S)
    for name in list(site.processes):
        stop(site, name)
    logs = "".join(log.read_text() for log in site.folder.glob("worker-*.log"))
    payments = {order_id: [] for order_id in expected}
    for entry in provider.ledger.values():
        payments[entry["reference"]].append(entry["path"])

    assert exported == expected
    assert payments == {order_id: OUTCOMES[outcome] for order_id, outcome in expected.items()}
    paid = [order_id for order_id, outcome in expected.items() if outcome != "declined"]
    assert sorted(re.findall(r"Subject: Order ([\w-]+)", logs)) == sorted(paid)
    shipped = list(expected.values()).count("shipped")
    assert sql(database, "SELECT stock FROM orders_product WHERE id = 1") == [(stock - shipped,)]
    assert "ERROR" not in logs


def test_its_own_tests_pass_and_its_migrations_are_complete(site):
    site.run("manage.py", "makemigrations", "--check")
    assert re.search(r"\d+ passed in", site.run("-m", "pytest", "-q"))


@pytest.mark.proof
def test_one_command_runs_it_and_leaves_nothing_behind(site):
    port = free_port()
    site.start("run", "run.py", "--port", str(port))
    try:
        password = site.wait_for(lambda: re.search(r"password (\w+)", site.log("run")), WAIT_S)[1]
        pid = site.processes["run"].pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        with Visitor(site, port) as visitor:
            visitor.log_in(password)
            visitor.order("refunded")
            visitor.get("/console/")
    finally:
        stop(site, "run")
    assert len(children) == 3
    assert not any(Path(f"/proc/{child}").exists() for child in children)


def test_its_deployment_files_have_valid_command_lines_and_this_release():
    services = list(yaml.safe_load((SHOP / "compose.yaml").read_text())["services"].values())
    for path in (SHOP / "kubernetes").iterdir():
        for resource in yaml.safe_load_all(path.read_text()):
            if resource["kind"] == "Deployment":
                services += resource["spec"]["template"]["spec"]["containers"]
    commands = [each.get("command", []) + each.get("args", []) for each in services]
    ours = [words[3:] for words in commands if words[:3] == ["celeriac", "-A", "shop"]]
    assert {name for name, *_ in ours} == {"worker", "beat", "console"}
    for name, *options in ours:
        program.get_command(click.Context(program), name).make_context(name, options)
    assert f"celeriac-{__version__}-" in (SHOP / "requirements.txt").read_text()
