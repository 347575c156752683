import os

SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["django_celery_outbox"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["DATABASE_NAME"],
        "USER": "test",
        "HOST": "127.0.0.1",
        "PORT": os.environ["DATABASE_PORT"],
    }
}
CELERY_OUTBOX_APP = "shop.app"
