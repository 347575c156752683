"""The app and the tasks that the tables use."""

import os
import time
from pathlib import Path

from celery import Celery

if os.environ["BACKEND"] == "django-db":
    import django
    from django.conf import settings
    from django.core.management import call_command

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
    settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES={"default": database})
    django.setup()
    call_command("migrate", verbosity=0)

app = Celery("jobs", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def __getattr__(name):
    """Return OwnBackend. The other stores have to work without this import."""
    if name != "OwnBackend":
        raise AttributeError(name)
    from celery.backends.redis import RedisBackend

    return type(name, (RedisBackend,), {})


@app.task
def add(a=1, b=1):
    return a + b


@app.task
def echo(*args, **kwargs):
    return [*args, *kwargs.values()]


@app.task
def fail():
    raise KeyError("key")


@app.task
def spawn():
    add.apply_async((2, 3), task_id="child")
    return "spawned"


@app.task
def hold(name):
    """Create a file, and run until it is deleted."""
    Path(name).touch()
    while Path(name).exists():
        time.sleep(0.02)


@app.task(bind=True)
def inside(self, expression):
    return eval(expression)
