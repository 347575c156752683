"""The modules of the compatibility package load, and its computed attributes can be read on a running worker."""

import pytest

from shim.test_names import say

pytestmark = pytest.mark.slow


def test_every_module_can_be_imported_unless_the_package_that_it_supports_is_missing():
    program = """
import importlib, pkgutil, celery
for found in pkgutil.walk_packages(celery.__path__, "celery."):
    try:
        importlib.import_module(found.name)
    except ModuleNotFoundError as error:
        print(found.name, error.name)
"""
    assert say(program) == [
        "celery._integrations.batches celery_batches",
        "celery._integrations.sentry sentry_sdk",
        "celery.contrib.sphinx docutils",
    ]


def test_every_derived_attribute_can_be_read():
    """Many are paths in strings, such as ``config.policy.time_limit_s``, which only an instance can resolve."""
    program = """
import inspect
from celery import Celery, signals
from celery._attributes import derived
from celery.contrib.testing.worker import start_worker

app = Celery(broker="memory://", backend="memory://")
task = app.task(lambda: 1)
owners = [app, app.amqp, app.backend, app.log, task._get_current_object(), task.request]
signals.worker_ready.connect(lambda sender, **_: owners.extend((sender, sender.controller)), weak=False)
signals.task_received.connect(lambda request, **_: owners.append(request), weak=False)
with start_worker(app, perform_ping_check=False):
    task.delay().get(timeout=20)
for owner in owners:
    names = [name for name in dir(type(owner)) if type(inspect.getattr_static(type(owner), name)) is derived]
    for name in names:
        inspect.getattr_static(type(owner), name).__get__(owner)
    print(bool(names))
"""
    assert say(program) == ["True"] * 9
