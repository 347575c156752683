"""The test suite of tenant-schemas-celery, which is part of its package, on PostgreSQL and a real worker."""

from ecosystem.conftest import PROJECTS, install_with_shim
from support.projects import SampleProject

PINS = (
    "tenant-schemas-celery==5.0.0",
    "django==5.2.20",
    "django-celery-beat==2.9.0",
    "django-tenants==4.0.1",
    "freezegun==1.5.5",
    "psycopg2-binary",
    "pytest",
    "pytest-django==4.14.0",
)


def test_the_suite_of_tenant_schemas_celery_passes(tmp_path, postgres_server, redis_url):
    environment = {
        "BROKER_URL": redis_url,
        "DATABASE_URL": postgres_server.root,
        "DJANGO_SETTINGS_MODULE": "test_app.settings",
    }
    with SampleProject(PROJECTS / "tenants", tmp_path, install_with_shim("tenants", *PINS), environment) as site:
        site.run("-m", "django", "makemigrations", "--skip-checks", "shared", "tenant")
        site.start_worker("tenant_schemas_celery.test_app:app")
        site.wait_for(lambda: "ready" in site.log("worker"))
        assert "42 passed, 1 skipped, 2 xfailed" in site.run("-m", "pytest", "-q", "--pyargs", "tenant_schemas_celery")
