"""The app whose objects are compared."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery

from shim.comparison.probe.objects import try_protocols, walk
from shim.comparison.probe.records import REDIS_VARIABLE, announce, wait_for

_URL = os.environ[REDIS_VARIABLE]

app = Celery("jobs", broker=_URL, backend=_URL, result_extended=True)
app.conf.beat_schedule = {"tick": {"task": "add", "schedule": 3600.0, "args": [1, 2]}}


@app.task(name="add")
def add(x: int = 0, y: int = 0) -> int:
    return x + y


@app.task(name="look", bind=True)
def look(self: Any, path: str, stays: bool = False) -> None:
    """Record the facts of the request. With `stays`, keep running until the event ``released``."""
    try_protocols(path, self.request)
    walk(path, self.request, follows=False)

    if stays:
        announce("looked")
        wait_for("released")


@app.task(name="flaky", bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
def flaky(self: Any, fail: bool = False) -> None:
    """Retry once, and then succeed or fail."""
    if not self.request.retries:
        raise self.retry(countdown=0)
    if fail:
        raise ValueError("no")
