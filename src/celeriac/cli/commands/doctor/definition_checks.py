"""The checks of ``celeriac doctor`` for likely mistakes in tasks, routes and schedules, and for a sender without the app."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac._core.model.stores.urls import mask_url
from celeriac._settings.addresses import broker_url
from celeriac.app.base import Celeriac
from celeriac.app.review import review_app
from celeriac.cli.commands.doctor.app_checks import location_of_task
from celeriac.cli.commands.doctor.source_checks import Finding, Source
from celeriac.worker.bootsteps.notifier import request_classes
from celeriac.worker.node.startup import make_broker_for

_SENDER_S = 60.0
_MARK = "broker of the sender: "
_SENDER = f"""
import django
django.setup()
from django.conf import settings
for name in ("ROOT_URLCONF", "WSGI_APPLICATION"):
    if path := getattr(settings, name, None):
        __import__(path if name == "ROOT_URLCONF" else path.rpartition(".")[0])
from celeriac._state import get_current_app
from celeriac._core.model.stores.urls import mask_url
from celeriac._settings.addresses import broker_url
print("\\n{_MARK}" + mask_url(broker_url(get_current_app().conf, for_writing=True)))
"""
"""Starts as the site's web process does, and prints where that would send tasks."""


def check_definitions(app: Celeriac, tasks: Mapping[str, Any], source: Source) -> Iterator[Finding]:
    """Yield what a starting worker would warn of, and a warning if the app has no tasks."""
    if all(name.startswith(BUILT_IN_PREFIXES) for name in tasks):
        text = "the app has no tasks, so its workers would run nothing; list their modules in include=[...]"
        yield Finding("warning", "app", f"{text}, or call app.autodiscover_tasks()")
    try:
        remarks = list(review_app(app, tasks))
    except CeleriacError:  # a wrong setting, which its own check reports
        return
    for remark in remarks:
        location = location_of_task(tasks[remark.task]) if remark.task else source.location_of(remark.setting)
        yield Finding("warning", "setting", remark.text, location)


def check_start(app: Celeriac, tasks: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield the first reason for which a worker would refuse to start."""
    try:
        app._celeriac.check_default_file()
        make_broker_for(app, tasks)
        request_classes(tasks)
    except (CeleriacError, TypeError, ValueError) as error:
        yield Finding("error", "app", f"a worker would not start: {error}")


def check_sender(app: Celeriac, source: Source) -> Iterator[Finding]:
    """Compare the broker of a Django site's web process with that of the app, which the worker uses."""
    if not os.environ.get("DJANGO_SETTINGS_MODULE"):
        return

    expected = ""
    try:
        expected = mask_url(broker_url(app.conf, for_writing=True))
        done = subprocess.run(
            [sys.executable, "-c", _SENDER], capture_output=True, text=True, timeout=_SENDER_S, check=False
        )
        found = done.stdout.partition(_MARK)[2].partition("\n")[0]
    except (CeleriacError, subprocess.TimeoutExpired):
        found = ""

    if not found:
        yield Finding("note", "app", "the broker of the site's web process was not checked: the site did not start")
    elif found != expected:
        text = (
            f"the site's web process sends tasks to {found}, but workers read {expected}. Import the app in the "
            "project's __init__.py: `from .celery import app as celery_app`"
        )
        yield Finding("error", "app", text, source.location_of("broker_url"))
