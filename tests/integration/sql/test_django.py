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

from integration.sql.conftest import new_url
from integration.worker.conftest import Worker

pytest.importorskip("django", reason="django:// needs Django")


@pytest.fixture(params=["postgres", "sqlite"])
def environment(request, tmp_path):
    url = sa.make_url(new_url(request, request.param, tmp_path))
    database = {"ENGINE": f"django.db.backends.{url.drivername}", "NAME": url.database}
    if request.param == "sqlite":
        database |= {
            "ENGINE": "django.db.backends.sqlite3",
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
        }
    else:
        database |= {"USER": url.username, "HOST": url.host, "PORT": url.port}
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
