"""An app for every operating system. Its stores come from the environment."""

import os

from celeriac import Celeriac

app = Celeriac("portable")
app.conf.timezone = "Europe/Vienna"
app.conf.task_default_queue = os.environ["QUEUE"]
app.conf.beat_schedule = {"often": {"task": "portable.add", "schedule": 0.2, "args": (1, 2)}}


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def fail(text):
    raise ValueError(text)
