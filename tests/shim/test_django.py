"""A Django project that is set up as Celery's documentation says."""

from __future__ import annotations


def test_a_worker_runs_checks_closes_connections_and_gets_only_committed_tasks(project):
    site = project("django_site")
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    printed = site.run_with_worker("mysite", "python", "client.py")
    assert printed.splitlines() == ["Asia/Tokyo", "[False, False] True", "None None", "4 PENDING"]
    assert "Django system check: ?: (shop.W001)" in site.log
    assert "Traceback" not in site.log
