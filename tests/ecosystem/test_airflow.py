"""Airflow with its Celery executor, on Redis and with its default result store, which is its own database."""

import sqlite3
from contextlib import closing

import pytest

from ecosystem.conftest import PROJECTS, install_with_shim
from support.projects import SampleProject
from support.servers.ports import free_port
from support.waiting import SCALE

WAIT_S = 300
"""Airflow is slow to start."""

pytestmark = pytest.mark.timeout(1200 * SCALE)


@pytest.fixture
def site(tmp_path, redis_url):
    python = install_with_shim("airflow", "apache-airflow-core==3.3.2", "apache-airflow-providers-celery==3.26.0")
    port = free_port()
    environment = {
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__API__HOST": "127.0.0.1",
        "AIRFLOW__API__PORT": str(port),
        "AIRFLOW__CELERY__BROKER_URL": redis_url,
        "AIRFLOW__CELERY__OPERATION_TIMEOUT": "60",
        "AIRFLOW__CELERY__SYNC_PARALLELISM": "2",
        "AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION": "False",
        "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"http://127.0.0.1:{port}/execution/",
        "AIRFLOW__CORE__EXECUTOR": "CeleryExecutor",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "120",
    }
    with SampleProject(PROJECTS / "airflow", tmp_path, python, environment) as site:
        site.run("-m", "airflow", "db", "migrate")
        site.start("server", "-m", "airflow", "api-server", "--apps=execution")
        site.start("worker", "-m", "airflow", "celery", "worker", "-c", "2", "-H", "airflow@test", "--skip-serve-logs")
        site.run("-m", "airflow", "dags", "reserialize")
        site.run("-m", "airflow", "dags", "trigger", "orders")
        site.wait_for(lambda: "Uvicorn running" in site.log("server"), WAIT_S)
        site.start("scheduler", "-m", "airflow", "scheduler", "--skip-serve-logs")
        yield site


def query(site, sql):
    with closing(sqlite3.connect(site.folder / "airflow.db", timeout=60)) as database:
        return database.execute(sql).fetchall()


def test_a_dag_runs_and_airflows_commands_control_the_worker(site):
    site.wait_for(lambda: query(site, "SELECT end_date FROM dag_run") != [(None,)], WAIT_S)
    assert query(site, "SELECT task_id, state, try_number FROM task_instance ORDER BY task_id") == [
        ("price", "success", 1),
        ("price", "success", 1),
        ("refuse", "failed", 1),
        ("report", "success", 1),
        ("total", "success", 2),
    ]
    assert (site.folder / "report").read_text() == "30"
    # The executor reads the end of each of the six runs from the result store.
    site.wait_for(lambda: site.log("scheduler").count("Received executor event with state success") == 6, WAIT_S)

    assert "airflow@test" in site.run("-m", "airflow", "celery", "list-workers")
    site.run("-m", "airflow", "celery", "shutdown-worker", "-H", "airflow@test")
    assert site.processes["worker"].wait(60 * SCALE) == 0
