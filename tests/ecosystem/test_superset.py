"""Apache Superset's worker and beat, on Celery as the control and on the compatibility package."""

import json

import pytest

from ecosystem.conftest import PROJECTS, install_python, install_with_shim
from support.projects import SampleProject
from support.servers.sql import sql
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(1200 * SCALE)

# Superset imports rich and cachetools without requiring them, and fails with the newest Flask extensions.
PACKAGES = ("apache-superset==6.1.0", "psycopg2-binary", "rich", "cachetools")
FLASK = ("flask==2.3.3", "flask-caching==2.3.1", "flask-sqlalchemy==2.5.1")
CELERY = ("-m", "celery", "--app=superset.tasks.celery_app:app")


def install(library):
    if library == "celery":  # 5.7 refuses the versions of redis-py that Superset accepts
        return install_python("superset-control", *PACKAGES, *FLASK, "celery==5.6.3", "kombu<5.7")
    return install_with_shim("superset", *PACKAGES, *FLASK)


@pytest.fixture(scope="module")
def template(tmp_path_factory, postgres_server):
    """The URL of a database that Superset's commands have set up."""
    url, python = postgres_server.new_database(), install("shim")
    environment = {"DATABASE": url, "SUPERSET_HOME": "."}
    with SampleProject(PROJECTS / "superset", tmp_path_factory.mktemp("superset"), python, environment) as site:
        user = [f"--{name}=admin" for name in ("username", "password", "firstname", "lastname", "email")]
        for command in (["db", "upgrade"], ["fab", "create-admin", *user], ["init"]):
            site.run(str(python.with_name("superset")), *command)
    return url


@pytest.mark.parametrize("library", ["celery", "shim"])
@pytest.mark.parametrize("servers", ["default", "redis"])
def test_queries_alerts_and_pruning_have_the_same_effects(
    tmp_path, postgres_server, template, redis_url, servers, library
):
    name = template.rpartition("/")[2]
    sql(postgres_server.root, f"CREATE DATABASE {name}_{servers}_{library} TEMPLATE {name}")
    environment = {"DATABASE": f"{template}_{servers}_{library}", "SUPERSET_HOME": str(tmp_path)}
    if servers == "redis":
        environment |= {"BROKER": redis_url, "RESULTS": redis_url}
    with SampleProject(PROJECTS / "superset", tmp_path, install(library), environment) as site:
        site.start("worker", *CELERY, "worker", "--pool=prefork", "-O", "fair", "-c", "1", "-l", "info")
        site.start("beat", *CELERY, "beat")
        assert json.loads(site.run("use_superset.py").splitlines()[-1]) == {
            "queries": [[{"answer": 42}], "failed"],
            "kept queries": ["success"],
            "kept logs": ["new"],
            "alerts": [
                ["Not triggered", 42, None, True],
                ["Error", None, "A timeout occurred while executing the query.", True],
            ],
            "result": {"scheduled": [], "errors": []},
        }
        for process in site.processes.values():
            process.terminate()
            assert process.wait(60 * SCALE) == 0
