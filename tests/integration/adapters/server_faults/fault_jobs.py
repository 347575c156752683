"""Tasks for the tests of server faults. Each run adds a line to the file ``runs``."""

import json
import os
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("fault_jobs", set_as_current=False)
app.conf.update(json.loads(os.environ["FAULT_SETTINGS"]))


def note(name):
    with Path("runs").open("a") as file:
        file.write(f"{name}\n")


@app.task
def mark(name="tick"):
    note(name)
    return name


@app.task(acks_late=False)
def mark_once(name):
    note(name)


@app.task(bind=True)
def hold(self):
    note("hold")
    while not Path("go").exists():
        self.progress(0)
        time.sleep(0.1)
    return "held"


@app.task(max_concurrency=2)
def limited():
    note("limited")


@app.task
def large():
    note("large")
    return "x" * 1_100_000
