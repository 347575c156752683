"""Tasks whose model loads while the file `hold` is absent, and of which the machine has room for one copy."""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import time
from functools import cache
from pathlib import Path

from celeriac import Celeriac, Task, signals

app = Celeriac("reload_jobs")
app.conf.update(state_backend=os.environ.get("STATE_BACKEND"), worker_lease_s=3)


def note(event):
    with Path("events").open("a") as file:
        file.write(f"{event}\n")


def count_crashes():
    events = Path("events")
    return events.read_text().count("crash") if events.exists() else 0


def on_failure(exception, **_):
    note(f"receiver {type(exception).__name__}")


@cache
def model():
    while Path("hold").exists():
        Path("held loads").write_text("one\n")
        time.sleep(0.02)

    card = os.open("card", os.O_CREAT | os.O_WRONLY)
    fcntl.lockf(card, fcntl.LOCK_EX | fcntl.LOCK_NB)
    signals.task_failure.connect(on_failure)


class Hooked(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(f"hook {type(exc).__name__}")


def overrun():
    """Exceed the time limit and hold up the next load, unless the file `mended` exists."""
    if Path("crash once").exists():
        Path("crash once").unlink()
        os._exit(1)
    if not Path("mended").exists():
        Path("hold").touch()
        # This holds the GIL, so that every pool has to kill the process. Any signal ends one sleep.
        while True:
            ctypes.PyDLL(None).sleep(600)
    return "mended"


app.task(name="plain", base=Hooked, preload=model, time_limit=0.3, queue="plain")(overrun)
app.task(name="neighbour", base=Hooked, time_limit=0.3, queue="neighbour")(overrun)


@app.task(name="coroutine", base=Hooked, preload=model, time_limit=0.3, queue="coroutine")
async def coroutine():
    return overrun()


@app.batch_task(name="batch", size=1, wait=0.01, base=Hooked, preload=model, time_limit=0.3, queue="batch")
def batch(items):
    return [overrun()]


@app.task(name="waiting", preload=model, queue="plain")
def waiting(task_id):
    return app.AsyncResult(task_id).get(disable_sync_subtasks=False)


@app.task(name="generate", preload=model, queue="generate")
async def generate(prompt):
    """Crash the process for the prompt `bad`. A sound call ends only after it has crashed twice."""
    if prompt == "bad":
        await asyncio.sleep(0.1)
        note("crash")
        os._exit(1)

    await asyncio.sleep(0 if count_crashes() >= 2 else 600)
    return prompt
