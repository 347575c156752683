SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "exports"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "TEST": {"NAME": "test.db"}}}
CELERY_TASK_DEFAULT_QUEUE = "exports"
CELERY_TASK_REVOKED_QUEUE = "revoked"
