"""A Django site, with a worker that runs its Django tasks and its schedule."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from support.paths import APPS
from support.workers import Worker

pytestmark = pytest.mark.slow

pytest.importorskip("django_tasks", reason="the site needs django and django-tasks")

CLIENT = """
import time
from datetime import timedelta
import django, mysite
django.setup()
from django.test import Client
from django.utils import timezone
from reports.tasks import count_words

def wait(condition):
    while not condition():
        time.sleep(0.05)

client = Client(SERVER_NAME="localhost")
page = client.post("/count/", {"text": "one two"}).url
wait(lambda: all(client.get(page).json().values()))
assert client.get(page).json()["words"] == 2

far = count_words.using(run_after=timezone.now() + timedelta(days=1)).enqueue("a")
failed = count_words.using(priority=10).enqueue(None)
wait(lambda: failed.refresh() or failed.is_finished)
assert (failed.status, failed.attempts, failed.errors[0].exception_class) == ("FAILED", 1, AttributeError)
assert failed.enqueued_at <= failed.started_at <= failed.finished_at
assert count_words.get_result(far.id).status == "READY"
"""


@pytest.mark.proof_variants("django-cache")
@pytest.mark.parametrize("backend", ["", "django-cache"])
def test_the_site_runs_its_task_and_its_schedule(tmp_path, backend):
    site = shutil.copytree(APPS / "django_site", tmp_path / "site")
    environment = {**os.environ, "CELERY_RESULT_BACKEND": backend}
    worker = Worker(site, "-B", "-c", "1", app="mysite", environment=environment)
    try:
        subprocess.run([sys.executable, "-c", CLIENT], cwd=site, env=environment, timeout=120, check=True)
        worker.stop()
    finally:
        worker.kill_all()
