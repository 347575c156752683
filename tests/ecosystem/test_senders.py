"""Add-ons that change how an app is configured or sends its tasks, on Celery and on the compatibility package."""

import pytest
from sqlalchemy import make_url

from ecosystem.conftest import PROJECTS, fetch_python, install_on
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = [pytest.mark.timeout(1200 * SCALE), pytest.mark.parametrize("library", ["celery", "shim"])]

CELERY = "celery[redis]==5.7.0"
DJANGO = "django==5.2.20"


@pytest.fixture
def servers(redis_url):
    return {"CELERY_BROKER_URL": redis_url, "CELERY_RESULT_BACKEND": redis_url}


def test_the_outbox_relays_a_retried_task_with_its_options_a_chain_and_a_chord(
    library, tmp_path, servers, postgres_server
):
    pins = (CELERY, DJANGO, "django-celery-outbox==0.4.3", "psycopg[binary]", "sentry-sdk<3")  # it cannot send with 3
    python = install_on(library, "outbox", *pins)
    environment = {
        **servers,
        "DJANGO_SETTINGS_MODULE": "settings",
        "DATABASE_NAME": make_url(postgres_server.new_database()).database,
        "DATABASE_PORT": str(postgres_server.port),
    }
    with SampleProject(PROJECTS / "outbox", tmp_path, python, environment) as site:
        site.run("-m", "django", "migrate")
        site.start("relay", "-m", "django", "celery_outbox_relay", "--idle-time", "0.2")
        site.start("worker", "-m", "celery", "-A", "shop", "worker", "-c", "1", "-Q", "celery,mail")
        assert site.run("client.py").splitlines()[-1] == "[['mail', 70, 1], 10, 6] PENDING"


def test_pyramid_celery_runs_with_numbers_in_its_ini_file(library, tmp_path, servers):
    # It uses a class of configparser that Python 3.12 has removed.
    pins = (CELERY, "pyramid_celery==4.0.0", "setuptools<81")
    python = install_on(library, "pyramid", *pins, interpreter=fetch_python("3.11"))
    with SampleProject(PROJECTS / "pyramid_ini", tmp_path, python, servers) as site:
        site.start("worker", "-m", "celery", "-A", "pyramid_celery.celery_app", "worker", "-B", "--ini", "site.ini")
        site.wait_for((tmp_path / "ticked").exists)


def test_a_project_tests_its_models_of_django_celery_boost(library, tmp_path, servers):
    pins = (CELERY, DJANGO, "django-celery-boost==0.9.0", "pytest==8.4.2", "pytest-django==4.14.0")
    python = install_on(library, "boost", *pins, interpreter=fetch_python("3.13"))
    with SampleProject(PROJECTS / "boost", tmp_path, python, servers) as site:
        assert "7 passed" in site.run("-m", "pytest", "-q", "--ds=settings", "--no-migrations")
