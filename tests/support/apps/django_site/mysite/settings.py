"""Settings for development. Messages and results are in the file celeriac.db."""

SECRET_KEY = "for development only"
DEBUG = True
ALLOWED_HOSTS = ["localhost"]
ROOT_URLCONF = "mysite.urls"
INSTALLED_APPS = ["reports"]
CACHES = {"default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "cache"}}
TASKS = {"default": {"BACKEND": "celeriac.contrib.django.backend.CeleriacBackend"}}

CELERY_BEAT_SCHEDULE = {"heartbeat": {"task": "reports.tasks.heartbeat", "schedule": 2}}
