"""A Django project that is set up as Celery's documentation says."""

from __future__ import annotations

import pytest


def test_a_worker_runs_checks_closes_connections_and_gets_only_committed_tasks(project):
    site = project("django_site")
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    printed = site.run_with_worker("mysite", "python", "client.py")
    assert printed.splitlines() == ["Asia/Tokyo", "[False, False] True", "[1, 0]", "None None", "4 PENDING"]
    assert "Django system check: ?: (shop.W001)" in site.log
    assert "Traceback" not in site.log


ROWS = """[('shop.tasks.add', '"hidden"')]"""


@pytest.mark.parametrize(
    ("backend", "state", "expected"),
    [
        ("django-db", "", ["DatabaseBackend", ROWS, "None"]),
        ("django-cache", "", ["CacheBackend", "[]", "None"]),
        pytest.param("own_backend.Backend", "disabled", ["Backend", ROWS, "True"], marks=pytest.mark.proof),
    ],
)
def test_the_backends_of_django_celery_results_store_results_groups_and_chords(project, backend, state, expected):
    site = project("django_site")
    site.environment |= {"CELERY_RESULT_BACKEND": backend, **({"STATE_BACKEND": state} if state else {})}
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    printed = site.run_with_worker("mysite", "python", "results_client.py").splitlines()
    assert printed == [expected[0], "3 KeyError('missing')", "6", "[2, 4]", *expected[1:], "PENDING", "STARTED HALFWAY"]
