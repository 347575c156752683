"""Tasks that run until a shutdown interrupts them, and note what they see."""

import asyncio
import time
from contextlib import contextmanager
from pathlib import Path

from celeriac import Celeriac, Task

app = Celeriac("shutdown_jobs")


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


class Noted(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(args[0], f"on_failure {type(exc).__name__}")


@contextmanager
def noted(name):
    try:
        yield
    except Exception:
        note(name, "handled")
    finally:
        note(name, "finally")


def function(name):
    with noted(name):
        note(name, "begin")
        while not Path("go").exists():
            time.sleep(0.01)


async def coroutine(name):
    with noted(name):
        try:
            note(name, "begin")
            while not Path("go").exists():  # noqa: ASYNC110, ASYNC240 - the test is another process
                await asyncio.sleep(0.01)
        finally:
            await asyncio.sleep(0.01)
            note(name, "awaited")


for body in (function, coroutine):
    app.task(body, name=body.__name__, base=Noted, autoretry_for=(Exception,), max_concurrency=1)
    app.task(body, name=f"early_{body.__name__}", base=Noted, acks_late=False)


@app.task(name="stubborn", base=Noted, acks_late=False)
def stubborn(name):
    note(name, "begin")
    while True:
        try:
            time.sleep(60)
        except SystemExit:
            note(name, "ignored")


@app.task(name="slow", base=Noted, acks_on_timeout=False, time_limit=0.2, max_concurrency=1)
def slow(name):
    while True:
        time.sleep(0.01)


@app.task(name="mark")
def mark(name):
    note(name, "marked")
