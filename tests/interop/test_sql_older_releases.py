"""Celery 5.6, which pickles its results, and SQLAlchemy 2.0 with psycopg2. They are installed on first use."""

import os
import subprocess
import sys

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ContentDisallowed
from support.databases import clean_url, working
from support.paths import ROOT
from support.waiting import WAIT_S

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1800)]

WRITE = """
app.backend.store_result("theirs", {"a": {1}}, "SUCCESS")
app.backend.mark_as_failure("theirs-failed", KeyError("gone"), "the traceback")
"""
READ = f"""
assert app.AsyncResult("ours").get(timeout=1) == [1.5, {{2}}]
assert app.send_task("add", (2, 3)).get(timeout={WAIT_S}, interval=0.05) == 5
failed = app.send_task("fail")
assert repr(failed.get(timeout={WAIT_S}, interval=0.05, propagate=False)) == "ValueError('boom', 42)"
assert "sql_jobs.py" in failed.traceback
"""


@pytest.fixture(scope="module")
def older():
    venv = ROOT / ".venvs" / "celery-5.6"
    if not list(venv.glob("lib/*/site-packages/celery")):
        subprocess.run([sys.executable, "-m", "venv", venv], check=True)
        packages = ["celery[redis]==5.6.*", "sqlalchemy==2.0.*", "psycopg2-binary==2.9.*"]
        subprocess.run([venv / "bin/pip", "install", "-q", *packages], check=True)
    return venv


@pytest.mark.parametrize("database", ["postgres", "sqlite"])
def test_results_are_shared_with_celery_5_6_as_pickles(request, older, database, redis_url, tmp_path, monkeypatch):
    backend = "db+" + clean_url(request, database, tmp_path)

    def in_celery(code):
        start = f"import celery; app = celery.Celery(broker={redis_url!r}, backend={backend!r})"
        subprocess.run([older / "bin/python", "-c", start + code], check=True)

    in_celery(WRITE)
    with Celeriac(backend=backend, set_as_current=False) as app, pytest.raises(ContentDisallowed):
        app.AsyncResult("theirs").get(WAIT_S)
    with Celeriac(backend=backend, set_as_current=False) as app:
        app.conf.update(result_serializer="pickle", result_accept_content=["json", "pickle"])
        assert app.AsyncResult("theirs").get(WAIT_S) == {"a": {1}}
        failed = app.AsyncResult("theirs-failed")
        assert (repr(failed.result), failed.traceback) == ("KeyError('gone')", "the traceback")
        app.backend.store_result("ours", [1.5, {2}], "SUCCESS")
    monkeypatch.setenv("SQL_JOBS_RESULT_SERIALIZER", "pickle")
    with working(tmp_path, redis_url, backend):
        in_celery(READ)


@pytest.mark.parametrize(
    ("file", "selection"),
    [
        ("integration/adapters/sql/test_worker.py", "psycopg2"),
        ("integration/adapters/sql/test_transactions.py", "psycopg2"),
        ("integration/adapters/sql/test_lanes.py", "psycopg2"),
        ("integration/adapters/sql/test_stalls.py", "psycopg2"),
        ("integration/adapters/sql/test_poolers.py", "psycopg2"),
        ("integration/adapters/sql/test_results.py", "postgres or sqlite"),
        ("conformance/test_sql.py", "(QueuesOnPostgres or OnPsycopg2) and not process and not death"),
    ],
)
def test_the_adapter_works_with_sqlalchemy_2_0_and_psycopg2(older, tmp_path, file, selection):
    for pattern in ("[sS][qQ][lL][aA]lchemy*", "psycopg2*"):
        for package in older.glob(f"lib/*/site-packages/{pattern}"):
            (tmp_path / package.name).symlink_to(package)
    # A quick run's sample of the file might have none of the selected tests.
    env = {**os.environ, "PYTHONPATH": str(tmp_path), "CELERIAC_PROOF_QUICK": "0"}
    check = "import psycopg2, sqlalchemy; assert sqlalchemy.__version__.startswith('2.0.')"
    subprocess.run([sys.executable, "-c", check], env=env, check=True)
    pytest_there = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "-m", ""]
    subprocess.run([*pytest_there, ROOT / "tests" / file, "-k", selection], env=env, check=True)
