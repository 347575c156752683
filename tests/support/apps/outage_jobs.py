"""Tasks that note each run in the file `runs`, with and without a need for the result store."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("outage")
app.conf.update(json.loads(os.environ["OUTAGE_SETTINGS"]))


@app.task(ignore_result=True)
def note(name):
    with Path("runs").open("a") as runs:
        runs.write(f"{name}\n")


@app.task(track_started=True)
def answer(name):
    note(name)
    return name


@app.task(ignore_result=True)
def fail(name):
    note(name)
    raise KeyError(name)


@app.task(bind=True, ignore_result=True)
def retry(self, name):
    note(f"{name} {self.request.retries}")
    if not self.request.retries:
        raise self.retry(countdown=0)


@app.task(ignore_result=True)
def hold(name):
    note(name)
    while not Path(f"{name}.go").exists():
        time.sleep(0.02)


@app.task(ignore_result=True, autoretry_for=(KeyError,), max_retries=1, default_retry_delay=0)
def give_up(name):
    fail(name)
