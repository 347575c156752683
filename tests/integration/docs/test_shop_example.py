"""`examples/shop`: its own tests, its launcher, its deployment files, a rolling restart, and half an hour of faults."""

from __future__ import annotations

import csv
import itertools
import os
import re
import runpy
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import click
import httpx
import psutil
import pytest
import sqlalchemy as sa
import yaml

from celeriac.cli.program import program
from support.paths import ROOT
from support.projects import SampleProject
from support.proof_size import sized
from support.servers.ports import free_port
from support.servers.sql import sql
from support.waiting import SCALE
from support.workers import name_of

pytestmark = pytest.mark.slow

pytest.importorskip("gunicorn", reason="the shop needs gunicorn")
pytest.importorskip("pytest_django", reason="the shop needs Django and pytest-django")

SHOP = ROOT / "examples" / "shop"
WAIT_S = 60 * SCALE
SLOTS = 2
STOCK = 100_000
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

    def request(self, method, path, **options):
        return self._client.request(method, path, **options)

    def get(self, path):
        return self.request("GET", path).raise_for_status().text

    def post(self, path, **form):
        response = self.request("POST", path, data={"csrfmiddlewaretoken": self._client.cookies["csrftoken"], **form})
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
    site.wait_for(lambda: processes() > old, WAIT_S)


def open_shop(site, database):
    """Fill the database, start gunicorn and a scheduler, and return the site's port."""
    site.run("manage.py", "migrate")
    site.run("manage.py", "seed", "secret")
    sql(database, "UPDATE orders_product SET stock = :stock", stock=STOCK)
    port = free_port()
    site.start("gunicorn", "-m", "gunicorn", f"--bind=127.0.0.1:{port}")
    start_scheduler(site, "scheduler-0")
    return port


@contextmanager
def traffic(visitor, customers_per_outcome):
    """Keep ordering during the block. Yield the last status that each order must have."""
    expected = {}
    is_over = threading.Event()

    def keep_ordering(outcome):
        while not is_over.is_set():
            expected[visitor.order(outcome)] = outcome

    outcomes = list(OUTCOMES) * customers_per_outcome
    with ThreadPoolExecutor(len(outcomes)) as pool:
        customers = [pool.submit(keep_ordering, outcome) for outcome in outcomes]
        try:
            yield expected
        finally:
            is_over.set()
        for customer in customers:
            customer.result()


def close_shop(site, visitor, provider, database, expected):
    """Stop everything, and check the orders, payments and stock. Return the workers' logs."""
    visitor.post("/tenants/1/export/")
    site.wait_for(lambda: "/exports/1.csv" in visitor.get("/dashboard/"), WAIT_S)
    exported = {row["id"]: row["status"] for row in csv.DictReader(visitor.get("/exports/1.csv").splitlines())}
    # The timer of a wait stays in the queue when an event has ended that wait.
    due_soon = "SELECT 1 FROM celeriac_message WHERE coalesce(due_at, 0) < :until"
    site.wait_for(lambda: not sql(database, due_soon, until=time.time() + 3600), WAIT_S)
    for name in list(site.processes):
        stop(site, name)
    payments = {order_id: [] for order_id in expected}
    for entry in provider.ledger.values():
        payments[entry["reference"]].append(entry["path"])

    assert exported == expected
    assert payments == {order_id: OUTCOMES[outcome] for order_id, outcome in expected.items()}
    shipped = list(expected.values()).count("shipped")
    assert sql(database, "SELECT stock FROM orders_product WHERE id = 1") == [(STOCK - shipped,)]
    return "".join(log.read_text() for log in site.folder.glob("worker-*.log"))


def receipts_and_paid_orders(logs, expected):
    receipts = sorted(re.findall(r"Subject: Order ([\w-]+)", logs))
    return receipts, sorted(order_id for order_id, outcome in expected.items() if outcome != "declined")


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_rolling_restart_loses_and_repeats_nothing_of_any_order(site, provider, database):
    port = open_shop(site, database)
    old_workers = {name: start_worker(site, name) for name in ("worker-old-1", "worker-old-2")}
    with Visitor(site, port) as visitor:
        visitor.log_in("secret")
        with traffic(visitor, 4) as expected:
            try:
                for name, worker_port in old_workers.items():
                    replace_busy_worker(site, provider, name, worker_port, name.replace("old", "new"))
            finally:
                provider.may_answer.set()
            replace_web_processes(site)
            start_scheduler(site, "scheduler-1")
            stop(site, "scheduler-0")
        logs = close_shop(site, visitor, provider, database, expected)
    receipts, paid = receipts_and_paid_orders(logs, expected)
    assert receipts == paid
    assert "ERROR" not in logs


class PatientVisitor(Visitor):
    """A visitor who repeats a request that the site answers with an error."""

    def request(self, method, path, **options):
        deadline = time.monotonic() + WAIT_S
        while (response := super().request(method, path, **options)).is_server_error and time.monotonic() < deadline:
            time.sleep(0.5)
        return response


def change_code(site, release):
    """Add a guarded step to the order, and to the receipt an argument that the previous release does not accept."""
    file = site.folder / "orders" / "tasks.py"
    code = file.read_text()
    step = (
        f'if durable.changed("r{release}"):\n'
        f'                durable.step("r{release}", is_cancelled, order_id)\n            '
    )
    changes = {
        r'(?=durable\.step\("confirm")': step,
        r"(?<=def send_receipt\(order_id: UUID)": f", r{release}: bool = False",
        r"(?<=send_receipt\.delay\(order_id)": f", r{release}=True",
    }
    for place, addition in changes.items():
        code, count = re.subn(place, addition, code)
        assert count == 1, place
    file.write_text(code)


def deploy(site, release, workers):
    """Replace each process with one that runs changed code. Return the names of the new workers."""
    change_code(site, release)
    names = [f"worker-{release}-{number}" for number in range(len(workers))]
    for old, new in zip(workers, names, strict=True):
        start_worker(site, new)
        stop(site, old)
    replace_web_processes(site)
    start_scheduler(site, f"scheduler-{release}")
    stop(site, f"scheduler-{release - 1}")
    return names


def family(process):
    parent = psutil.Process(process.pid)
    return [parent, *parent.children(recursive=True)]


def kill(site, worker, part):
    """Kill a child, the node or all of a worker. Return the name of the worker that runs afterwards."""
    processes = family(site.processes[worker])
    node = next(each for each in processes if name_of(each.pid) == "celeriac-node")
    if part != "all":
        victim = node if part == "node" else next(each for each in processes[1:] if each != node)
        victim.kill()
        site.wait_for(lambda: len(set(family(site.processes[worker])) - {victim}) == len(processes), WAIT_S)
        return worker
    for each in processes:
        with suppress(ProcessLookupError):
            os.kill(each.pid, signal.SIGKILL)
    site.processes.pop(worker).wait(WAIT_S)
    start_worker(site, f"{worker}k")
    return f"{worker}k"


def usage(site, names):
    """Return the least memory in MiB and the fewest descriptors that these programs have within some seconds."""
    samples = []
    for _ in range(10):
        processes = [each for name in names for each in family(site.processes[name])]
        memory_mib = sum(each.memory_info().rss for each in processes) / 2**20
        samples.append((memory_mib, sum(each.num_fds() for each in processes)))
        time.sleep(0.3)
    return tuple(map(min, zip(*samples, strict=True)))


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.timeout(3600)
def test_half_an_hour_of_deploys_kills_and_a_crash_of_postgresql(site, provider, database, postgres_server, capsys):
    """The first half has the deploys. In the second, one worker and the scheduler stay, and are measured."""
    period_s = sized(1800, 120) / 24
    port = open_shop(site, database)
    workers = ["worker-0-0", "worker-0-1"]
    for name in workers:
        start_worker(site, name)
    parts = itertools.cycle(["child", "node", "all"])
    readings = []
    release = 0
    with PatientVisitor(site, port) as visitor:
        visitor.log_in("secret")
        with traffic(visitor, 1) as expected:
            for period in range(24):
                ends_at = time.monotonic() + period_s
                if period in (2, 5, 8, 11):
                    release += 1
                    workers = deploy(site, release, workers)
                elif period in (7, 13):
                    postgres_server.kill()
                    time.sleep(5)
                    postgres_server.start()
                else:
                    workers[0] = kill(site, workers[0], next(parts))
                if period >= 16:
                    readings.append(usage(site, [workers[1], f"scheduler-{release}"]))
                time.sleep(max(0.0, ends_at - time.monotonic()))
        logs = close_shop(site, visitor, provider, database, expected)
    receipts, paid = receipts_and_paid_orders(logs, expected)
    with capsys.disabled():
        print(
            f"\n{len(expected)} orders, {len(receipts) - len(paid)} repeated receipts; MiB and descriptors: {readings}"
        )
    assert sorted(set(receipts)) == paid  # mail has no idempotency key, so a kill can repeat a receipt
    memory_mib, descriptors = zip(*readings, strict=True)
    assert memory_mib[-1] < 1.02 * memory_mib[0]
    assert min(descriptors[4:]) <= max(descriptors[:4])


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


def test_its_deployment_files_have_valid_command_lines():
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
