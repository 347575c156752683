"""The console's ``/metrics`` and ``/healthz``."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from datetime import datetime, timezone

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from celeriac.cli.commands.doctor.topology_checks import check_outside_counts
from celeriac.console import Access, console_app, metrics
from celeriac.console.cluster import Cluster
from support.apps.counted_jobs import make_app
from support.console import serving
from support.counted import address_of, send, working
from support.paths import APPS, ROOT
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


def scrape(client: httpx.Client, **headers: str) -> dict[str, float]:
    """Return the samples, each under its name and the values of its labels, sorted by label."""
    families = text_string_to_metric_families(client.get("/metrics", headers=headers).raise_for_status().text)
    return {
        " ".join([each.name, *(value for _, value in sorted(each.labels.items()))]): each.value
        for family in families
        for each in family.samples
    }


def test_without_any_worker_each_queue_schedule_and_kind_of_warning_has_a_series(tmp_path):
    with make_app(f"sqlite:///{tmp_path}/q.db") as app:
        app.conf.beat_schedule = {"nightly": {"task": "plain", "schedule": 86400}}
        send(app, "mail", 5)
        send(app, "ordered", 3, "a")
        with serving(console_app(app, access=Access(token="all", metrics_token="scrape"))) as client:
            assert (client.get("/healthz").text, client.get("/metrics").status_code) == ("ok\n", 401)
            samples = scrape(client, authorization="Bearer scrape")
    expected = {
        "celeriac_queue_messages mail ready": 5,
        "celeriac_queue_messages celery ready": 1,
        "celeriac_queue_messages celery blocked": 2,
        "celeriac_queue_messages reports ready": 0,
        "celeriac_queue_age_seconds reports": 0,
        "celeriac_queue_workers mail": 0,
        "celeriac_queue_estimated mail": 0,
        "celeriac_workers online": 0,
        "celeriac_scheduler_up": 0,
        "celeriac_schedule_runs_total nightly": 0,
        "celeriac_schedule_overdue_seconds nightly": 0,
        "celeriac_warnings no_consumer": 2,
        "celeriac_warnings lost_worker": 0,
        **{f"celeriac_scrape_ok {part}": 1 for part in ("queues", "workers", "schedules", "warnings")},
    }
    assert {name: samples.get(name) for name in expected} == expected
    assert samples["celeriac_queue_age_seconds mail"] > 0


def test_many_queues_and_schedules_have_bounded_series_and_the_schedules_have_pages(tmp_path, monkeypatch):
    monkeypatch.setattr(metrics, "_SCHEDULES_MAX", 2)
    monkeypatch.setattr(metrics, "_QUEUES_MAX", 1)
    with make_app(f"sqlite:///{tmp_path}/q.db") as app:
        app.conf.beat_schedule = {"nightly": {"task": "plain", "schedule": 86400}}
        for name, schedule in {"a": datetime(2100, 1, 1, tzinfo=timezone.utc), "b": 3600, "c": 3600}.items():
            app.schedules.add(name, "plain", schedule)
        send(app, "mail", 1)
        with serving(console_app(app)) as client:
            samples = scrape(client)
            first = client.get("/api/schedules?limit=2").json()
            last = client.get(f"/api/schedules?limit=2&after={first['next']}").json()
    assert {name.split()[1] for name in samples if name.startswith("celeriac_schedule_")} == {"nightly", "b"}
    assert {name.split()[1] for name in samples if name.startswith("celeriac_queue_")} == {"mail"}
    assert (samples["celeriac_schedules"], samples["celeriac_queues"]) == (4, 3)
    assert [[each["name"] for each in page["schedules"]] for page in (first, last)] == [["a", "b"], ["c", "nightly"]]
    assert last["next"] is None


def test_a_broker_that_is_down_gives_no_counts_and_the_console_stays_healthy():
    with make_app("redis://127.0.0.1:1/0") as app, serving(console_app(app)) as client:
        samples = scrape(client)
        assert samples["celeriac_scrape_ok queues"] == 0
        assert samples["celeriac_warnings store_failing"] == 1
        assert all(name.startswith(("celeriac_scrape_ok", "celeriac_warnings")) for name in samples)
        assert client.get("/healthz").status_code == 200


def test_a_scrape_does_not_wait_for_a_store_that_hangs_and_has_the_last_warnings(monkeypatch):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        with make_app(f"redis://127.0.0.1:{server.getsockname()[1]}/0") as app:
            cluster = Cluster(app)
            shown = metrics.ClusterMetrics(cluster)
            failing = b'celeriac_warnings{kind="store_failing"} 1.0'
            eventually(lambda: failing in shown.render(), WAIT_S)
            cluster.forget()
            server.listen()  # and never answers
            monkeypatch.setattr(metrics, "_SCRAPE_S", 0.0)
            assert failing in shown.render()
            server.close()


def test_busy_slots_are_given_for_each_pool_and_a_workers_counters_start_at_0(tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    options = ("-c", "2", "-n", "w@test", "--http-port", "0")
    with make_app(url) as app, working(tmp_path, url, *options) as worker, serving(console_app(app)) as client:
        send(app, "plain", 3, None, str(tmp_path / "gate"))
        eventually(lambda: scrape(client).get("celeriac_worker_slots_busy prefork w@test") == 2, WAIT_S)
        (shown,) = client.get("/api/workers").json()["workers"]
        assert [(each["name"], each["busy"]) for each in shown["pools"]] == [("prefork", 2), ("asyncio", 0)]
        assert shown["pools"][0]["slots"] == 2
        with httpx.Client(base_url=f"http://{address_of(worker)}", trust_env=False) as own:
            assert scrape(own)["celeriac_tasks_total FAILURE fail"] == 0


def test_the_examples_console_serves_only_metrics_and_its_probe(tmp_path):
    deployment, *_ = yaml.safe_load_all((ROOT / "examples/deploy/monitoring/console.yaml").read_text())
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    # This name is no loopback address to the command, and yet reaches only this machine.
    changes = {"proj": "counted_jobs", "--host=0.0.0.0": "--host=127.1", "--port=5555": "--port=0"}
    command = [sys.executable, "-m", *(changes.get(word, word) for word in container["command"])]
    shutil.copy(APPS / "counted_jobs.py", tmp_path)
    variables = {
        **os.environ,
        "COUNTED_BROKER": f"sqlite:///{tmp_path}/q.db",
        container["env"][1]["name"]: "scrape" * 3,
    }
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stderr=subprocess.PIPE, text=True) as process:
        try:
            (port,) = re.findall(r"Console at .*:(\d+)", process.stderr.readline())
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=WAIT_S) as client:
                bearer = {"authorization": "Bearer " + "scrape" * 3}
                assert scrape(client, host="proj-metrics", **bearer)["celeriac_queue_messages mail ready"] == 0
                assert client.get(container["livenessProbe"]["httpGet"]["path"]).status_code == 200
                assert [client.get("/api/queues", headers=each).status_code for each in ({}, bearer)] == [401, 401]
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("redis://localhost", "capped, fair, ordered wait by key"),
        ("amqp://localhost", "run for long"),
        ("memory://", ""),
    ],
)
def test_doctor_says_where_the_brokers_own_count_is_wrong(url, words):
    with make_app(url) as app:
        found = [each.message for each in check_outside_counts(app, app.tasks)]
    assert [words in text and "celeriac_queue_messages" in text for text in found] == ([True] if words else [])
