"""The test settings of django-celery-results, with the PostgreSQL server of this test in place of its fixed address."""

import os

from t.proj.settings import *  # noqa: F403

_database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test", "HOST": "127.0.0.1"}
_database["PORT"] = os.environ["DATABASE_PORT"]
_mirror = {**_database, "TEST": {"MIRROR": "default"}}
_read_only = {**_mirror, "OPTIONS": {"options": "-c default_transaction_read_only=on"}}
DATABASES = {"default": _database, "secondary": _mirror, "read-only": _read_only}
