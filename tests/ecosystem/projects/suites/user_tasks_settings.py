"""Settings and an app for the tests of django-user-tasks, whose distribution has neither."""

from celery import Celery

SECRET_KEY = "test"
USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "user_tasks"]
MEDIA_ROOT = "media"
CELERY_IGNORE_RESULT = True
CELERY_RESULT_BACKEND = "cache+memory://"

app = Celery("site", task_protocol=1)
app.config_from_object("django.conf:settings")
