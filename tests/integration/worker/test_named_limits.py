"""Named limits through real workers: sharing, kills, changes and explanations."""

from __future__ import annotations

import runpy
import shutil
from contextlib import closing
from itertools import accumulate
from types import SimpleNamespace

import pytest

from celeriac.console import console_app
from celeriac.result import diagnosis
from support.console import serving
from support.deploy import url_of
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, lines

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def cluster(tmp_path, monkeypatch, request):
    """The module `provider_jobs`, and a function that starts a worker for it."""
    monkeypatch.setenv("CELERY_BROKER_URL", url_of(request, request.param, tmp_path))
    monkeypatch.setattr(diagnosis, "REPLY_TIMEOUT_S", WAIT_S)
    path = shutil.copy(APPS / "provider_jobs.py", tmp_path)
    jobs = SimpleNamespace(**runpy.run_path(path, run_name="provider_jobs"))
    site = Site(tmp_path, "provider_jobs", client=jobs.app)

    def start():
        options = ("-c", "3", "-n", f"w{len(site.workers)}", "--", f"worker_lease_s={1.5 * SCALE}")
        return site.start_worker(*options)

    yield jobs, start
    site.close()


def most_at_once(notes):
    return max(accumulate(1 if note.startswith("+") else -1 for note in notes))


@pytest.mark.never_rerun
def test_limits_are_shared_explained_changed_and_outlast_a_kill(cluster, tmp_path):
    jobs, start = cluster
    operations = jobs.app.operations
    runs = tmp_path / "runs"

    def why(result):
        return operations.tasks.why(result.id).text

    first = start()
    acme = [jobs.translate.delay("acme") for _ in range(4)]
    acme[0].get(WAIT_S)
    eventually(lambda: "held back by the limit 'per customer' for customer 'acme' (1/h);" in why(acme[-1]))

    # The waiting customer holds no place of the provider, and another task can take them all.
    summaries = [jobs.summarize.delay("open") for _ in range(3)]
    eventually(lambda: len(lines(runs)) == 4)
    globex = jobs.translate.delay("globex")
    eventually(lambda: "held back by the limit 'provider' (200/s, 2 at a time), which is in use by" in why(globex))
    holder_ids = set(operations.tasks.why(globex.id).holder_ids)
    assert len(holder_ids & {summary.id for summary in summaries}) == 2
    use = operations.limits.use("provider")
    assert (use.running, use.is_used_up) == (2, True)
    assert [key.key for key in operations.limits.get("per customer").keys] == ["acme"]

    first.kill_all()
    runs.unlink()
    start()
    start()
    eventually(lambda: lines(runs))
    (tmp_path / "open").touch()
    for result in (*summaries, globex):
        result.get(WAIT_S)
    assert not any(result.ready() for result in acme[1:])

    with serving(console_app(jobs.app)) as client:
        change = {"name": "per customer", "rate": "100/s", "key": "acme"}
        assert client.post("/api/limits/set", json=change).status_code == 200
        assert [result.get(WAIT_S) for result in acme] == ["acme"] * 4
        customers, _ = client.get("/api/limits").json()["limits"]
        assert (customers["keys"][0]["key"], customers["keys"][0]["rate"]) == ("acme", "100/s")
    assert most_at_once(lines(runs)) <= 2
    eventually(lambda: operations.limits.use("provider").running == 0)


@pytest.mark.clean_store
def test_a_new_worker_needs_less_than_one_request_for_each_waiting_key(tmp_path, monkeypatch, redis_server, redis_url):
    customer_count = 600
    monkeypatch.setenv("CELERY_BROKER_URL", redis_url)
    path = shutil.copy(APPS / "provider_jobs.py", tmp_path)
    jobs = SimpleNamespace(**runpy.run_path(path, run_name="provider_jobs"))

    def send(count):
        with jobs.app.batch():
            for customer in range(count):
                jobs.invoice.delay(customer)

    with closing(Site(tmp_path, "provider_jobs", client=jobs.app)) as site, redis_server.client() as outside:
        send(customer_count)
        first = site.start_worker("-c", "2")
        eventually(lambda: len(site.lines("runs")) == customer_count)
        assert first.stop() == 0

        send(customer_count + 1)  # only the last customer has a token
        outside.config_resetstat()
        site.start_worker("-c", "2")
        eventually(lambda: len(site.lines("runs")) > customer_count)
        assert outside.info("stats")["total_reads_processed"] < customer_count
        assert len(site.lines("runs")) == customer_count + 1
