"""ewoksjob on Redis through its own commands."""

import pytest

from ecosystem.conftest import PROJECTS, install_on, script
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(600 * SCALE)

PINS = ("ewoksjob[worker,redis]==1.5.0", "ewoks==6.0.0", "gevent")


def open_site(folder, redis_url, library):
    site = SampleProject(
        PROJECTS / "ewoks", folder, install_on(library, "ewoks", *PINS), {"EWOKS_CONFIG_URI": "config.py"}
    )
    (folder / "config.py").write_text(f"broker_url = result_backend = {redis_url!r}\n")
    return site


@pytest.mark.parametrize(("library", "pool"), [("celery", "process"), ("shim", "prefork")])
def test_a_workflow_that_starts_processes_succeeds_or_reports_its_error(tmp_path, redis_url, library, pool):
    with open_site(tmp_path, redis_url, library) as site:
        ewoksjob = script(site.python, "ewoksjob")
        site.start("worker", ewoksjob, "worker", "--pool", pool, "-c", "1")
        site.wait_for(lambda: " ready" in site.log("worker"), 90)
        submit = (ewoksjob, "submit", "workflow.json", "--wait", "90", "--outputs", "end")
        assert "{'return_value': 42}" in site.run(*submit, "-p", "step:value=-42")
        assert "bad operand type for abs()" in site.run(*submit, "-p", "step:value=text", code=1)
        site.processes["worker"].terminate()
        assert site.processes["worker"].wait(60 * SCALE) == 0


@pytest.mark.parametrize(("pool", "method"), [("process", "TaskPool.terminate_job"), ("slurm", "TaskPool.restart")])
def test_doctor_and_the_worker_say_why_its_own_pools_do_not_run(tmp_path, redis_url, pool, method):
    with open_site(tmp_path, redis_url, "shim") as site:
        ewoksjob = script(site.python, "ewoksjob")
        said = f"the override of {method} has no effect"
        assert said in site.run(ewoksjob, "worker", "--pool", pool, code=78)
        with (tmp_path / "config.py").open("a") as config:
            config.write(f"worker_pool = {pool!r}\n")
        assert said in site.run(ewoksjob, "-A", "ewoksjob.apps.ewoks", "doctor", "--no-servers", code=1)
