"""The tasks of the tests of the history, `celeriac why` and the console."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac


def make_app(**settings) -> Celeriac:
    app = Celeriac("shop", set_as_current=False, task_crash_limit=2, worker_lease_s=600, **settings)
    app.conf.beat_schedule = {"nightly": {"task": "add", "schedule": 86400, "args": (20, 22)}}

    @app.task(name="add")
    def add(x, y):
        return x + y

    @app.task(name="total")
    def total(numbers):
        return sum(numbers)

    @app.task(name="fail")
    def fail(text, *_):
        raise ValueError(text)

    @app.task(name="flaky", bind=True)
    def flaky(self, countdown=0, **options):
        if not self.request.retries:
            raise self.retry(exc=KeyError("first"), countdown=countdown, **options)
        return "second"

    @app.task(name="quiet", ignore_result=True)
    def quiet(note=""):
        return "not stored"

    @app.task(name="die")
    def die():
        os.kill(os.getpid(), signal.SIGKILL)

    @app.task(name="hold", bind=True)
    def hold(self, path):
        self.progress(3, 4, "holding")
        while not Path(path).exists():
            time.sleep(0.05)
        return 1

    @app.task(name="hourly", rate_limit="1/h")
    def hourly():
        return None

    @app.task(name="reviewed", acks_on_failure_or_timeout=False, acks_late=True)
    def reviewed(path):
        return Path(path).read_text()

    return app


app = make_app(**json.loads(os.environ.get("SHOP_SETTINGS", "{}")))
