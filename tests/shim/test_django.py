"""A Django project that is set up as Celery's documentation says."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from shim.conftest import PROJECTS, PYTHON, Project

pytestmark = pytest.mark.slow


def test_a_worker_runs_checks_closes_connections_and_gets_only_committed_tasks(project):
    site = project("django_site")
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    printed = site.run_with_worker("mysite", "python", "client.py")
    assert printed.splitlines() == ["Asia/Tokyo", "[False, False] True", "[1, 0]", "None None", "4 PENDING"]
    assert "Django system check: ?: (shop.W001)" in site.log
    assert "Traceback" not in site.log


ROWS = """[('shop.tasks.add', '"hidden"')]"""


@pytest.mark.proof_variants("django-cache")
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
    assert printed == [
        expected[0],
        "3 KeyError('missing')",
        "status 402 True False",
        "6",
        "[2, 4]",
        *expected[1:],
        "PENDING",
        "STARTED HALFWAY",
        ("1.0, 1.0, 1.0" if backend == "django-cache" else "1.0, 0.5, division by zero") + ", before the kill",
    ]


@pytest.mark.parametrize(
    ("library", "python"), [("celery", PYTHON), ("celeriac", Path(sys.executable))], ids=["shim", "native"]
)
def test_an_app_follows_the_settings_that_tests_change(tmp_path, library, python):
    site = Project(PROJECTS / "changed_settings", tmp_path, python=python)
    del site.environment["CELERY_BROKER_URL"], site.environment["CELERY_RESULT_BACKEND"]
    site.environment |= {"LIBRARY": library, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ("-p", "pytest_django.plugin") if library == "celeriac" else ()
    site.run("python", "-m", "pytest", "-q", "--tb=short", *plugins)
