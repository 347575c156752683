"""Tasks that raise and retry, some of them as intended, for the tests of warnings."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac, durable
from celeriac.worker.observers import presence

LATER_S = 3600


def call_provider():
    raise ConnectionError("the provider is down")


def make_app(broker: str, **settings) -> Celeriac:
    app = Celeriac("troubled", broker=broker, set_as_current=False, worker_lease_s=600, task_crash_limit=1, **settings)
    retried = {"autoretry_for": (ConnectionError,), "default_retry_delay": LATER_S}
    app.task(name="retried", **retried)(call_provider)
    app.task(name="expected", throws=(ConnectionError,), **retried)(call_provider)
    app.task(name="fail")(call_provider)

    @app.task(name="caught", bind=True)
    async def caught(self):
        try:
            call_provider()
        except ConnectionError:
            self.retry(countdown=LATER_S)

    @app.task(name="stepped", durable=True, **retried)
    def stepped():
        durable.step("call", call_provider)

    @app.task(name="poll", bind=True)
    def poll(self):
        raise self.retry(countdown=LATER_S)

    @app.task(name="apoll", bind=True)
    async def apoll(self):
        raise self.retry(countdown=LATER_S)

    @app.task(name="flaky", **retried)
    def flaky(number):
        if number % 3 == 0:
            call_provider()

    @app.task(name="recovers", bind=True, max_retries=None)
    def recovers(self, failures):
        if self.request.retries < failures:
            raise self.retry(exc=ConnectionError(), countdown=0)

    @app.task(name="pay")
    def pay(is_down):
        if is_down:
            call_provider()

    @app.task(name="render")
    def render(crashes=False):
        if os.environ.get("IS_BROKEN"):
            if crashes:
                os.kill(os.getpid(), signal.SIGKILL)
            raise FileNotFoundError("the template is missing")

    @app.task(name="hold")
    def hold(path):
        while not Path(path).exists():
            time.sleep(0.05)

    return app


if "TROUBLED_BROKER" in os.environ:
    presence.RENEW_S = 0.2
    app = make_app(os.environ["TROUBLED_BROKER"])
