"""celery-redbeat and django-celery-beat, unchanged."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow


def test_a_subclass_of_redbeats_scheduler_sends_static_old_style_and_added_entries(project, redis_url):
    jobs = project("redbeat_jobs")
    jobs.environment["REDBEAT_URL"] = redis_url
    printed = jobs.run_with_worker("jobs", "python", "client.py", options=("-B", "--scheduler", "jobs:Scheduler"))
    assert printed.splitlines() == ["True", "[0, 20, 40]", "1"]
    assert "Traceback" not in jobs.log
    assert "Releasing lock" in jobs.log


@pytest.mark.parametrize(
    "options", [(), pytest.param(("--scheduler", "own_scheduler.Scheduler"), marks=pytest.mark.proof)]
)
def test_django_celery_beat_follows_its_tables_and_its_admin_works(project, options):
    site = project("django_beat")
    site.run("python", "-m", "django", "migrate", "--skip-checks", "--settings", "site_settings")
    printed = site.run_with_worker("jobs", "python", "client.py", options=("-B", *options))
    assert printed.splitlines() == ["True", "30 3 * * * (m/h/dM/MY/d) Europe/Oslo False"]
    assert "Traceback" not in site.log
    assert (site.folder / "ran-subclass").exists() == bool(options)


@pytest.mark.never_rerun
def test_django_celery_beat_sends_a_due_task_once_while_another_row_is_edited(project):
    assert project("django_beat").run("python", "edits.py").split() == ["1"] * 16
