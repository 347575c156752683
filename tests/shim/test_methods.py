"""Every public method of Celery 5.7's main objects is called on both libraries, and gives the same value.

The tables are in `projects/methods`, whose `call.py` explains them.
"""

import itertools
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python

SOURCE = PROJECTS / "methods"
DIFFERENCES = {
    # Celery drops the flag when the chain becomes part of another.
    "chain.set_immutable": [None, [[1], 2]],
    # Chunks are a group here, and in Celery a task that sends one.
    "chunks.apply": [[3, 7], [11]],
    "chunks.flatten_links": ["celery.group"],
    "chunks.items": [
        ["args", "immutable", "kwargs", "options", "subtask_type", "task"],
        ["celery.group", "group", False],
    ],
    "chunks.link_error": [True, True],
    "chunks.reprcall": "celery.group(5",
}
"""Our values where the migration guide lists a difference."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(celery_python() is None, reason="real Celery is not installed; run `make peers`"),
]


@pytest.fixture
def report(tmp_path, redis_url):
    """Returns a function that runs tables with one library. In a URL, `{redis}` is a database of that run alone."""
    databases = itertools.count(1)

    def run(python, tables, backend="{redis}", broker="{redis}", has_worker=False):
        database = next(databases)
        redis = f"{redis_url.rpartition('/')[0]}/{database}"
        project = Project(SOURCE, tmp_path / str(database), python=python)
        del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
        project.environment.update(BROKER=broker.format(redis=redis), BACKEND=backend.format(redis=redis))
        command = ("python", "call.py", *(str(SOURCE / f"{table}.txt") for table in tables))
        if has_worker:
            project.run_with_worker("jobs", *command, options=("-n", "node@test", "--without-mingle"))
        else:
            project.run(*command)
        return json.loads((project.folder / "report.json").read_text())

    return run


def find_faults(ours, theirs):
    for library, errors in (("Celeriac", ours["errors"]), ("Celery", theirs["errors"])):
        for name, error in errors.items():
            yield f"{name} raises on {library}: {error}"
    for name, is_refused in ours["refused"].items():
        if not is_refused:
            yield f"{name} is not refused with advice"
    for name in sorted(ours["values"].keys() & theirs["values"].keys()):
        expected = DIFFERENCES.get(name, theirs["values"][name])
        if ours["values"][name] != expected:
            yield f"{name} gives {ours['values'][name]} instead of {expected}"


def compare(report, tables, **options):
    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(lambda python: report(python, tables, **options), (PYTHON, celery_python()))
    methods = {f"{kind}.{method}" for kind, names in theirs["methods"].items() for method in names}
    without_row = methods - {*theirs["values"], *theirs["errors"], *theirs["refused"]}
    faults = [*find_faults(ours, theirs), *(f"{name} has no row" for name in sorted(without_row))]
    assert not faults, "\n".join(faults)


def test_the_methods_of_the_app_tasks_signatures_results_and_control(report):
    compare(report, ["app", "signatures", "results", "control"], has_worker=True)


@pytest.mark.proof_variants("sql")
@pytest.mark.parametrize(
    ("backend", "tables"),
    [
        pytest.param("{redis}", ["backend_redis"], id="redis"),
        pytest.param("jobs:OwnBackend+{redis}", ["backend_redis"], id="subclass"),
        pytest.param("db+sqlite:///results.db", ["backend_polled", "backend_sql"], id="sql"),
        pytest.param("django-db", ["backend_polled", "backend_django"], id="django-db"),
    ],
)
def test_the_methods_of_the_backend(report, backend, tables):
    compare(report, ["backend", "backend_stored", *tables], backend=backend)


def test_the_methods_of_the_backend_with_replies_through_rabbitmq(report, rabbit_url):
    compare(report, ["backend", "backend_rpc"], backend="rpc://", broker=rabbit_url)


def test_the_sqlite_store_answers_as_celery_does_on_redis(report):
    tables = ["backend", "backend_stored"]
    assert not list(find_faults(report(PYTHON, tables, "sqlite:///results.db"), report(celery_python(), tables)))


def test_a_method_without_a_row_fails(report):
    with pytest.raises(AssertionError, match=r"backend\.get_task_meta has no row"):
        compare(report, ["backend"])
