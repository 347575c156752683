"""Celery's backends for Django's task API, unchanged, on the compatibility package and a real worker."""

import sys

import pytest

from ecosystem.conftest import PROJECTS, fetch_python, install_with_shim
from support.projects import SampleProject

PINS = ("Django==6.0.*", "django-tasks-celery==0.1.1", "django-tasks-fennel==0.1")


@pytest.fixture(scope="module")
def python():
    interpreter = sys.executable if sys.version_info >= (3, 12) else fetch_python("3.12")
    return install_with_shim("django-tasks", *PINS, interpreter=interpreter)


@pytest.mark.parametrize(
    ("package", "app_module", "app_name"),
    [
        ("django_tasks_celery", "own_app", "own"),
        ("django_tasks_fennel", "own_app", "own"),
        ("django_tasks_fennel", "django_tasks_fennel.app", "django_tasks"),
    ],
)
def test_tasks_are_sent_and_run_and_their_results_are_read(python, tmp_path, redis_url, package, app_module, app_name):
    environment = {"DJANGO_SETTINGS_MODULE": "settings", "PACKAGE": package, "STORE": redis_url}
    with SampleProject(PROJECTS / "django_tasks", tmp_path, python, environment) as site:
        site.start("worker", "-m", "celery", "-A", app_module, "worker", "-c", "1", "-l", "info")
        site.wait_for(lambda: " ready" in site.log("worker"))
        assert site.run("client.py", app_module).splitlines()[-1] == app_name
