"""Unique and debounced tasks that run until the file ``open`` exists."""

import os
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac._features.equal_calls import gate as call_gate

app = Celeriac("equal_jobs")

if lease := os.environ.get("EQUAL_LEASE_S"):
    call_gate.LEASE_S = float(lease)
    call_gate.RENEW_S = float(lease) / 10


def work(name, revision):
    with Path(name).open("a") as starts:
        starts.write(f"{revision} {os.getpid()}\n")
    while not Path("open").exists():
        time.sleep(0.02)
    return revision


app.task(name="unique", unique_for=600, unique_by="name", shared=False)(work)
app.task(name="once", unique_for=600, unique_by="name", acks_late=False, shared=False)(work)
app.task(name="debounced", debounce=1, debounce_by="name", max_concurrency=1, shared=False)(work)
app.task(name="finished", unique_for=600, unique_by="name", unique_until="finished", shared=False)(work)
app.task(name="last", debounce=0.1, debounce_by="name", shared=False)(work)
app.task(name="sleep", shared=False)(lambda duration_s: time.sleep(duration_s) or duration_s)
app.task(name="echo", shared=False)(lambda value: value)
