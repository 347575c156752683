"""Tasks that say which interpreter runs them. Broker and result store come from the environment."""

import asyncio
import os
import sys
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("pypy_jobs")
POLL_S = 0.02


def note(name):
    with Path(name).open("a") as file:
        file.write(f"{os.getpid()}\n")


@app.task
def echo(value):
    return [sys.implementation.name, value]


@app.task
def add(left, right):
    return left + right


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def fail():
    raise KeyError("missing")


@app.task(ignore_result=True)
def nothing():
    pass


@app.task
def wait(name):
    """Wait for the file NAME.go."""
    try:
        note(name)
        while not Path(f"{name}.go").exists():
            time.sleep(POLL_S)
    except SoftTimeLimitExceeded:
        return "soft limit"
    return sys.implementation.name


@app.task
async def wait_async(name):
    try:
        note(name)
        while not Path(f"{name}.go").exists():  # noqa: ASYNC110, ASYNC240 - it waits for another process
            await asyncio.sleep(POLL_S)
    except SoftTimeLimitExceeded:
        return "soft limit"
    return sys.implementation.name
