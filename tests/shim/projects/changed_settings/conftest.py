import importlib
import os

import pytest
from django.conf import settings

settings.configure(
    SECRET_KEY="test",
    TIME_ZONE="UTC",
    CELERY_BROKER_URL="memory://usual",
    CELERY_RESULT_BACKEND="memory://usual",
    CELERY_TASK_DEFAULT_QUEUE="usual",
)


@pytest.fixture
def app():
    with importlib.import_module(os.environ["LIBRARY"]).Celery() as app:
        app.config_from_object("django.conf:settings", namespace="CELERY")
        yield app


@pytest.fixture
def divide(app):
    return app.task(name="divide", shared=False)(lambda x, y: x / y)
