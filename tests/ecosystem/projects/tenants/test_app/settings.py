"""The Django site that the tests of tenant-schemas-celery expect, which its distribution does not include."""

import os
from urllib.parse import urlsplit

_url = urlsplit(os.environ["DATABASE_URL"])
_database = {"ENGINE": "django_tenants.postgresql_backend", "NAME": "test_tenants", "TEST": {"NAME": "test_tenants"}}
_database.update(HOST=_url.hostname, PORT=_url.port, USER=_url.username, PASSWORD=_url.password)
DATABASES = {"default": _database}
DATABASES.update({name: {**_database, "TEST": {"MIRROR": "default"}} for name in ("otherdb1", "otherdb2")})
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]

SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "test_app.shared", "django_celery_beat"]
TENANT_APPS = ["test_app.tenant", "django_celery_beat"]
INSTALLED_APPS = list(dict.fromkeys(SHARED_APPS + TENANT_APPS))
TENANT_MODEL, TENANT_DOMAIN_MODEL = "shared.Client", "shared.Domain"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "for tests"
TIME_ZONE, USE_TZ = "UTC", True
CELERY_TASK_TENANT_CACHE_SECONDS = 10
