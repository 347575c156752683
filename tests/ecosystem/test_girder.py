"""Girder Worker on RabbitMQ with `rpc://` results, on Celery as the control and on the compatibility package."""

import pytest

from ecosystem.conftest import PROJECTS, install_on
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(600 * SCALE)


@pytest.mark.parametrize("library", ["celery", "shim"])
def test_tasks_get_transformed_arguments_return_girders_results_and_can_be_canceled(tmp_path, rabbit_url, library):
    python = install_on(library, "girder", "girder-worker==5.0.27", "celery[amqp]")
    environment = {"GIRDER_WORKER_BROKER": rabbit_url, "GIRDER_WORKER_BACKEND": "rpc://"}
    with SampleProject(PROJECTS / "girder", tmp_path, python, environment) as site:
        site.start(
            "worker", "-m", "celery", "-A", "girder_worker.app", "worker", "-I", "images", "-c", "1", "-l", "info"
        )
        site.wait_for(lambda: " ready" in site.log("worker"), 90)
        assert [line for line in site.run("client.py").splitlines() if line.startswith(">")] == [
            "> GirderAsyncResult None uploaded CONTENTS OF SCAN",
            "> CONTENTS OF PHOTO",
            "> AttributeError",
        ]
        site.wait_for((tmp_path / "canceled").exists)
        site.processes["worker"].terminate()
        assert site.processes["worker"].wait(60 * SCALE) == 0
