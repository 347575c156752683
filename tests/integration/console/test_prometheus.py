"""The files in ``examples/deploy/monitoring``, against a real Prometheus (``apt-get install prometheus``)."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest
import yaml

from celeriac._core.model.message import Bury, Settlement
from celeriac.console import Access, console_app
from support.apps.counted_jobs import make_app
from support.console import serving
from support.counted import address_of, send, working
from support.paths import ROOT
from support.waiting import WAIT_S, eventually

FILES = ROOT / "examples/deploy/monitoring"
SCALER = yaml.safe_load((FILES / "keda.yaml").read_text())["spec"]["triggers"][0]["metadata"]["query"]
OF_WARNINGS = {
    "QueueOverThreshold": "late_queue",
    "StoreFailing": "store_failing",
    "StoreFull": "store_full",
    "StoreSlow": "slow_store",
    "StateLeftBehind": "state_left_behind",
    "RetryStorm": "retry_storm",
    "TasksExpiring": "expiring_tasks",
    "MixedReleases": "mixed_releases",
    "WorkerFailing": "failing_worker",
    "ScheduleFailing": "failing_schedule",
    "UndosOwed": "owed_undos",
    "NotChecked": "not_checked",
}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.proof,
    pytest.mark.skipif(not (shutil.which("prometheus") and shutil.which("promtool")), reason="needs Prometheus"),
]


class Prometheus:
    """A server with the example's configuration and rules. Only the targets and the waiting times differ."""

    def __init__(self, folder: Path, client: httpx.Client) -> None:
        self._folder = folder
        self._client = client

    def watch_worker(self, address: str) -> None:
        (self._folder / "workers.json").write_text(json.dumps([{"targets": [address]}]))

    def values(self, query: str) -> list[float]:
        answer = self._client.get("/api/v1/query", params={"query": query}).raise_for_status().json()
        return [float(each["value"][1]) for each in answer["data"]["result"]]

    def firing(self) -> dict[str, str]:
        """Return the subject of each alert that fires, by its name without the prefix."""
        alerts = self._client.get("/api/v1/alerts").json()["data"]["alerts"]
        assert not any("error" in each["annotations"]["summary"] for each in alerts), alerts
        labels = [each["labels"] for each in alerts if each["state"] == "firing"]
        return {
            each["alertname"].removeprefix("Celeriac"): each.get("queue")
            or each.get("task")
            or each.get("schedule", "")
            for each in labels
        }

    def is_ready(self) -> bool:
        with suppress(httpx.TransportError):
            return self._client.get("/-/ready").is_success
        return False


@contextmanager
def prometheus_for(folder: Path, console: str) -> Iterator[Prometheus]:
    rules = yaml.safe_load((FILES / "alerts.yaml").read_text().replace("age_seconds) > 300", "age_seconds) > 3"))
    for rule in rules["groups"][0]["rules"]:
        rule.pop("for", None)
    (folder / "alerts.yaml").write_text(yaml.safe_dump(rules))
    (folder / "token").write_text("scrape")
    config = yaml.safe_load((FILES / "prometheus.yaml").read_text())
    config["global"] = {"scrape_interval": "3s", "evaluation_interval": "1s"}
    of_console, of_workers = config["scrape_configs"]
    of_console["authorization"]["credentials_file"] = "token"
    of_console["static_configs"] = [{"targets": [console]}]
    config["scrape_configs"][1] = {"job_name": of_workers["job_name"], "file_sd_configs": [{"files": ["workers.json"]}]}
    (folder / "prometheus.yaml").write_text(yaml.safe_dump(config))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    options = ["--config.file=prometheus.yaml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with (
        subprocess.Popen(["prometheus", *options, "--log.level=warn"], cwd=folder) as process,
        httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=WAIT_S) as client,
    ):
        try:
            server = Prometheus(folder, client)
            eventually(server.is_ready, WAIT_S)
            yield server
        finally:
            process.kill()


def test_promtool_accepts_the_configuration_and_the_rules():
    subprocess.run(["promtool", "check", "config", "--syntax-only", FILES / "prometheus.yaml"], check=True)
    subprocess.run(["promtool", "check", "rules", FILES / "alerts.yaml"], check=True)


def test_each_alert_the_scaler_and_the_dashboard_follow_a_cluster_through_its_troubles(redis_url, tmp_path):
    fired: set[str] = set()

    def expect(scaler: float, **alerts: str) -> None:
        with suppress(pytest.fail.Exception):  # the next line shows the difference
            eventually(lambda: (server.values(SCALER), server.firing()) == ([scaler], alerts), 2 * WAIT_S)
        assert (server.values(SCALER), server.firing()) == ([scaler], alerts)
        fired.update(alerts)

    with make_app(redis_url) as app, ExitStack() as console:
        app.conf.warning_run_time_s = {"plain": 1, "ordered": None}
        client = console.enter_context(serving(console_app(app, access=Access(token="all", metrics_token="scrape"))))
        with prometheus_for(tmp_path, client.base_url.netloc.decode()) as server:
            expect(0)  # an empty queue without a worker has a value, from which a scaler can start
            send(app, "plain", 50)
            expect(50, QueueWithoutWorker="celery", QueueLate="celery")

            with working(tmp_path, redis_url, "-c", "2", "--http-port", "0") as worker:
                server.watch_worker(address_of(worker))
                eventually(lambda: server.values('celeriac_tasks_total{task="fail", state="FAILURE"}') == [0], WAIT_S)
                expect(0)

                with app.batch():
                    send(app, "paced", 1200)
                expect(1, BlockedBacklog="celery")  # one worker stays, and the queue is not late
                app.operations.queues.pause("celery")
                expect(0, BlockedBacklog="celery")
                app.operations.queues.purge("celery")
                app.operations.queues.resume("celery")

                send(app, "fail", 40)  # the first failures of this worker
                send(app, "plain", 1, None, str(tmp_path / "gate"))
                app.schedules.add("often", "plain", 1)
                app.send_task("lost", queue="reports")
                broker = app._celeriac.make_broker()
                broker.open()
                broker.settle([Settlement(broker.take(["reports"], 1, WAIT_S)[0].receipt, Bury("crashed"))])
                broker.close()
                lasting = {"TaskFailing": "fail", "ScheduleOverdue": "often", "DeadLetters": "reports"}
                expect(1, TaskRunsTooLong="", **lasting)

                # A call with `start_within` waits for a running one with its key. The scaler counts both.
                app.task(name="prompt", ordered_by="account", start_within=1, shared=False)(lambda account: None)
                send(app, "ordered", 1, "acme", str(tmp_path / "gate"))
                send(app, "prompt", 1, "acme")
                expect(3, TaskRunsTooLong="", TaskLate="celery", **lasting)

                dashboard = json.loads((FILES / "grafana-dashboard.json").read_text())
                for query in [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]:
                    assert server.values(query.replace("$queue", ".*").replace("$__rate_interval", "5m")), query
                app.operations.queues.purge("celery")
                (tmp_path / "gate").touch()
                expect(0, **lasting)

            expect(0, WorkerLost="", **lasting)
            console.close()
            eventually(lambda: "MetricsMissing" in server.firing() and not server.values(SCALER), 2 * WAIT_S)
    rules = yaml.safe_load((FILES / "alerts.yaml").read_text())["groups"][0]["rules"]
    assert {rule["alert"].removeprefix("Celeriac") for rule in rules} == {*fired, *OF_WARNINGS, "MetricsMissing"}


@pytest.mark.parametrize(("alert", "kind"), OF_WARNINGS.items())
def test_an_alert_fires_while_its_warning_lasts(alert, kind, tmp_path):
    query = f'count(ALERTS{{alertname="Celeriac{alert}", alertstate="firing"}})'
    case = {
        "interval": "1m",
        "input_series": [{"series": f'celeriac_warnings{{kind="{kind}"}}', "values": "1+0x10 0+0x10"}],
        "promql_expr_test": [
            {"expr": query, "eval_time": "9m", "exp_samples": [{"labels": "{}", "value": 1}]},
            {"expr": query, "eval_time": "19m", "exp_samples": []},
        ],
    }
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": [str(FILES / "alerts.yaml")], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], check=True)
