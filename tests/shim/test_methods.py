"""Every public method of Celery 5.7's main objects is called on both libraries, and gives the same value.

The tables are in `projects/methods`, whose `call.py` explains them.
"""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python

SOURCE = PROJECTS / "methods"
DIFFERENCES = {}


@pytest.fixture
def compare(tmp_path, redis_url):
    """Returns a function that runs tables with both libraries, and checks their reports."""
    if celery_python() is None:
        pytest.skip("no environment with Celery (.ci/celery-venv makes one)")

    def report(python, database, backend, tables, has_worker):
        project = Project(SOURCE, tmp_path / str(database), python=python)
        broker = f"{redis_url.rpartition('/')[0]}/{database}"
        del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
        project.environment.update(BROKER=broker, BACKEND=(backend + broker if backend and backend[-1]=="+" else backend or broker))
        for table in tables:
            shutil.copy(SOURCE / table, project.folder)
        command = ("python", "call.py", *tables)
        if has_worker:
            project.run_with_worker("jobs", *command, options=("-n", "node@test", "--without-mingle"))
        else:
            project.run(*command)
        return json.loads((project.folder / "report.json").read_text())

    def run(tables, our_backend=None, their_backend=None, has_worker=False):
        with ThreadPoolExecutor() as threads:
            ours = threads.submit(report, PYTHON, 1, our_backend, tables, has_worker)
            theirs = threads.submit(report, celery_python(), 2, their_backend, tables, has_worker)
        faults = list(find_faults(ours.result(), theirs.result()))
        assert not faults, "\n".join(faults)

    return run


def find_faults(ours, theirs):
    for library, report in (("Celeriac", ours), ("Celery", theirs)):
        for name, error in report["errors"].items():
            yield f"{name} raises on {library}: {error}"
    methods = {f"{kind}.{method}" for kind, names in theirs["methods"].items() for method in names}
    for name in sorted(methods - {*theirs["values"], *theirs["errors"], *theirs["refused"]}):
        yield f"{name} has no row"
    for name, is_refused in ours["refused"].items():
        if not is_refused:
            yield f"{name} is not refused with advice"
    for name in sorted(ours["values"].keys() & theirs["values"].keys()):
        expected = DIFFERENCES.get(name, theirs["values"][name])
        if ours["values"][name] != expected:
            yield f"{name} gives {ours['values'][name]} instead of {expected}"


@pytest.mark.parametrize("t", ["app.txt", "signatures.txt", "results.txt", "control.txt"])
def test_the_methods_of_the_app_tasks_results_signatures_and_control(compare, t):
    compare([t], has_worker=True)


@pytest.mark.parametrize(
    ("ours", "theirs", "tables"),
    [
        pytest.param(None, None, ["backend_redis.txt"], id="redis"),
        pytest.param("db+sqlite:///results.db", "db+sqlite:///results.db", ["backend_polled.txt", "backend_sql.txt"], id="sql"),
        pytest.param("sqlite:///results.db", "db+sqlite:///results.db", ["backend_polled.txt"], id="sqlite"),
        pytest.param("celery.backends.redis:RedisBackend+", None, ["backend_redis.txt"], id="class"),
    ],
)
def test_the_methods_of_the_backend(compare, ours, theirs, tables):
    compare(["backend.txt", *tables], ours, theirs)
