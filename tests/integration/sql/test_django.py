"""The broker and result backend ``django://``."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from integration.sql.conftest import new_url, variants
from integration.worker.conftest import Worker

pytest.importorskip("django", reason="django:// needs Django")

API_JOBS = """
from django_tasks import task

@task(takes_context=True)
def own_id(context):
    return context.task_result.id
"""


@pytest.fixture(params=["sqlite", *variants("postgres-pool", "mariadb", "mysql")])
def environment(request, tmp_path):
    url = sa.make_url(new_url(request, request.param.removesuffix("-pool"), tmp_path))
    database = {"ENGINE": f"django.db.backends.{url.drivername}", "NAME": url.database}
    if request.param == "sqlite":
        database |= {
            "ENGINE": "django.db.backends.sqlite3",
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
        }
    else:
        database |= {"USER": url.username, "HOST": url.host, "PORT": url.port}
    if request.param == "postgres-pool":
        pytest.importorskip("psycopg_pool", reason="Django's connection pool needs psycopg-pool")
        database |= {"OPTIONS": {"pool": True}, "CONN_MAX_AGE": 0}
    shutil.copy(Path(__file__).with_name("django_jobs.py"), tmp_path)
    return {"DJANGO_SETTINGS_MODULE": "django_jobs", "SITE_DATABASE": json.dumps(database)}


def run(folder, environment, scenario):
    command = [sys.executable, "django_jobs.py", scenario]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_task_runs_only_if_the_transaction_that_sent_it_commits(tmp_path, environment):
    assert "run 'manage.py migrate" in run(tmp_path, environment, "migrate")
    worker = Worker(tmp_path, "-c", "1", app="django_jobs", environment=environment)
    try:
        worker.ready()
        run(tmp_path, environment, "transactions")
    finally:
        worker.kill_all()


def test_a_django_test_case_sends_to_the_test_database_which_can_then_be_dropped(tmp_path, environment):
    run(tmp_path, environment, "in_a_test_case")


@pytest.mark.proof
@pytest.mark.parametrize("environment", ["sqlite"], indirect=True)
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_a_worker_honours_reuse_max_and_the_context_and_priority_of_django_tasks(tmp_path, environment, pool):
    pytest.importorskip("django_tasks", reason="the task API needs django-tasks")
    (tmp_path / "django_api_jobs.py").write_text(API_JOBS)
    database = json.loads(environment["SITE_DATABASE"]) | {"CONN_MAX_AGE": 0}
    environment |= {"SITE_DATABASE": json.dumps(database), "SITE_REUSE_MAX": "2"}
    run(tmp_path, environment, "migrate")
    worker = Worker(
        tmp_path, "-c", "1", "-P", pool, "-I", "django_api_jobs", app="django_jobs", environment=environment
    )
    try:
        worker.ready()
        run(tmp_path, environment, "reuse_and_task_api")
    finally:
        worker.kill_all()
