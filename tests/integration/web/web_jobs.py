"""The tasks of the tests of HTTP access."""

import os
import time
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path

from celeriac import Celeriac, emit, signals
from celeriac.web.webhooks import WebhookTask

app = Celeriac("web_jobs", webhook_allowed_hosts=["127.0.0.1"], webhook_response_bytes_max=1000)


@dataclass
class Point:
    x: int
    y: int


@app.task(name="shop.add")
def add(x, y):
    """Add two numbers."""
    return x + y


@app.task(name="shop.fail")
def fail(text):
    raise ValueError(text)


@app.task(name="shop.mirror")
def mirror(point: Point) -> Point:
    return Point(point.y, point.x)


@app.task(name="shop.odd_values")
def odd_values():
    return [datetime(2030, 1, 2, tzinfo=timezone.utc), float("nan")]


@app.task(name="shop.hold", bind=True)
def hold(self, gate):
    """Report progress, then wait until the file `gate` exists."""
    self.progress(1, 4, "packing")
    while not Path(gate).exists():
        time.sleep(0.02)
    return "released"


@app.task(name="output.dictate", bind=True)
def dictate(self, attempts, gate="."):
    """Emit the values of each attempt. The last attempt then waits until the file `gate` exists, and emits a full stop."""
    for value in attempts[self.request.retries]:
        emit(value)
    if self.request.retries + 1 < len(attempts):
        raise self.retry(countdown=0)
    while not Path(gate).exists():
        time.sleep(0.02)
    emit(".")


@app.task(name="private.wipe")
def wipe():
    return "wiped"


class Signed(WebhookTask):
    name = "hooks.signed"
    url = os.environ.get("HOOK_URL", "") + "/echo"
    method = "POST"
    http_headers = {"Authorization": "Bearer hook"}  # noqa: RUF012 - a constant
    retry_backoff = False
    default_retry_delay = 0
    max_retries = 2


class Down(Signed):
    name = "hooks.down"
    url = os.environ.get("HOOK_URL", "") + "/down?key=1"
    method = None


app.register_task(Signed)
app.register_task(Down)


@signals.worker_process_init.connect
def refuse_to_start(**_):
    if Path("no-children").exists():
        os._exit(1)
