"""Tasks for the tests of events. The broker's URL is in EVENT_STORE."""

from __future__ import annotations

import os
import time
from typing import Any

from celeriac import Celeriac
from celeriac.exceptions import Reject

app = Celeriac("event_jobs", broker=os.environ.get("EVENT_STORE", "sqlite:///celeriac.db"))


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def nap(seconds: float) -> str:
    time.sleep(seconds)
    return "slept"


@app.task
def fail() -> None:
    raise ValueError("boom", 42)


@app.task(bind=True, max_retries=1)
def again(self: Any) -> str:
    if not self.request.retries:
        raise self.retry(exc=KeyError("not yet"), countdown=0)
    return "done"


@app.task(time_limit=0.5)
def late() -> None:
    time.sleep(60)


@app.task
def refuse() -> None:
    raise Reject("no", requeue=False)


@app.task(bind=True)
def halfway(self: Any) -> None:
    self.send_event("task-halfway", percent=50)


@app.task(send_events=False)
def silent() -> int:
    return 1


@app.task
def crash() -> None:
    os._exit(3)
