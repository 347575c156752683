"""Batch tasks and a debounced task, for tests with real workers."""

import asyncio
import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("batch_jobs", set_as_current=False)


def note(text):
    with Path("notes").open("a") as file:
        file.write(f"{text}\n")


@app.batch_task(size=3, wait=60)
def full(items):
    with Path("pids").open("a") as file:
        file.write(f"{os.getpid()}\n")
    if "die" in items:
        os.kill(os.getpid(), signal.SIGKILL)
    return [[item, len(items)] for item in items]


@app.batch_task(size=3, wait=60)
async def full_later(items):
    await asyncio.sleep(0)
    return [[item, len(items)] for item in items]


@app.batch_task(size=100, wait=0.05, autoretry_for=(KeyError,), default_retry_delay=0)
def soon(items):
    results = [KeyError(item) if item == "again" and not Path("notes").exists() else item for item in items]
    note(items)
    return results


def note_or_die(items):
    if "die" in items:
        os.kill(os.getpid(), signal.SIGKILL)
    for item in items:
        note(item)
    return items


@app.batch_task(size=3, wait=60)
def slowly(items):
    if "a" in items:
        wait_for_file("go")
    return note_or_die(items)


@app.batch_task(size=3, wait=60)
async def slowly_later(items):
    if "a" in items:
        await asyncio.to_thread(wait_for_file, "go")
    return note_or_die(items)


def wait_for_file(name):
    while not Path(name).exists():
        time.sleep(0.01)


@app.batch_task(size=3, wait=60)
def timed(items):
    began_at = time.monotonic()
    time.sleep(0.1)
    return [time.monotonic() - began_at] * len(items)


@app.batch_task(size=1500, wait=60)
def large(items):
    return [len(items)] * len(items)


@app.batch_task(size=2, wait=60)
def slow(items):
    note("began")
    try:
        if "blocked" in items:
            time.sleep(3600)
        while "quick" not in items and not Path("go").exists():
            time.sleep(0.01)
    except SoftTimeLimitExceeded:
        return ["soft"] * len(items)
    return [os.getpid()] * len(items)


@app.batch_task(size=2, wait=60)
async def slow_later(items):
    note("began")
    try:
        while "quick" not in items and not Path("go").exists():  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)
    except SoftTimeLimitExceeded:
        return ["soft"] * len(items)
    return [os.getpid()] * len(items)


@app.task(debounce=1, debounce_by=(), debounce_max=3600)
def last(value):
    return value
