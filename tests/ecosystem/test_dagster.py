"""Dagster's Celery executor through its own commands, on Celery as the control and on the compatibility package."""

import json

import pytest

from ecosystem.conftest import PROJECTS, install_on, path_with, script
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(600 * SCALE)


@pytest.mark.parametrize("library", ["celery", "shim"])
def test_a_job_runs_and_dagsters_commands_control_the_worker(tmp_path, redis_url, library):
    python = install_on(library, "dagster", "dagster==1.13.27", "dagster-celery==0.29.27", "celery[redis]")
    command = script(python, "dagster-celery")
    environment = {"PATH": path_with(python), "DAGSTER_HOME": str(tmp_path), "ROLE": "the worker"}
    with SampleProject(PROJECTS / "dagster", tmp_path, python, environment) as site:
        (tmp_path / "dagster.yaml").write_text("telemetry: {enabled: false}")
        config = {"execution": {"config": {"broker": redis_url, "backend": redis_url}}}
        (tmp_path / "run.yaml").write_text(json.dumps(config))
        options = ("-A", "dagster_celery.app", "-y", "run.yaml", "-n", "steps", "--", "-c", "1")
        site.start("worker", command, "worker", "start", *options)
        site.wait_for(lambda: " ready" in site.log("worker"), 90)
        site.environment["ROLE"] = "the client"

        site.run(script(python, "dagster"), "job", "execute", "-f", "orders.py", "-c", "run.yaml")
        assert (tmp_path / "total.txt").read_text() == "6 in the worker"
        assert "steps@" in site.run(command, "worker", "list", "-y", "run.yaml")
        site.run(command, "worker", "terminate", "steps", "-y", "run.yaml")
        assert site.processes["worker"].wait(60 * SCALE) == 0
