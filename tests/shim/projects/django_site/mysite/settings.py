import os

SECRET_KEY = "test"
TIME_ZONE = "Asia/Tokyo"
INSTALLED_APPS = ["shop", "django_celery_results"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "OPTIONS": {"timeout": 30, "transaction_mode": "IMMEDIATE"}}}
CACHES = {"default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "cache"}}
CELERY_RESULT_EXTENDED = True
CELERY_TASK_TRACK_STARTED = True
CELERY_STATE_BACKEND = os.environ.get("STATE_BACKEND")
