"""Tasks for the calls of a bundle. The addresses come from the environment."""

import os
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("paused_bundle_jobs")
app.conf.update(worker_task_history=True, worker_task_stats=True)


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


@app.task
def send(label):
    note("sent", label)


@app.task(fair_by="tenant")
def mail(tenant, label):
    note("sent", label)


@app.task(time_limit=0.2)
def hang():
    time.sleep(60)


@app.task(reject_on_worker_lost=False)
def die():
    os._exit(1)


@app.task
def report(counts):
    note("reports", " ".join(f"{name}={count}" for name, count in counts.items() if count))
