"""An import that is cancelled while its parts run. Each task adds what it does to the file ``did``."""

import asyncio
import os
import time
from contextlib import nullcontext
from pathlib import Path

from celeriac import Celeriac, durable

app = Celeriac("revoked_jobs")
if os.environ.get("IS_PERIODIC"):
    entry = {"task": "revoked_jobs.part", "args": ("sync",), "schedule": 0.5, "options": {"task_id": "sync"}}
    app.conf.beat_schedule = {"sync": entry}


@app.task
def note(text):
    with Path("did").open("a") as file:
        file.write(f"{text}\n")


@app.task
async def async_note(text):
    note(text)


@app.task
def part(name):
    note(f"{name} started")
    try:
        while not Path(f"{name}.go").exists():
            time.sleep(0.02)
    finally:
        note(f"{name} stopped")


@app.task(acks_late=False)
def once_part(name):
    part(name)


@app.task
async def async_part(name):
    note(f"{name} started")
    try:
        await asyncio.Event().wait()
    finally:
        note(f"{name} stopped")


@app.task(durable=True)
async def answers():
    with durable.undo("answer", async_note.s("answer undone")):
        await durable.astep(durable.Step("answer", interruptible=True), async_part.run, "answer")


@app.task(durable=True)
def waits():
    durable.wait_for("approval")


@app.task(durable=True)
def calls(workflow, is_interruptible=False):
    with durable.undo("parts", note.s("undone")):
        durable.call(durable.Step("parts", interruptible=is_interruptible), app.signature(workflow), timeout=3600)


@app.task
def failing_part(name):
    part(name)
    raise FileNotFoundError(name)


@app.task(bind=True)
def retrying_part(self, name):
    part(name)
    raise self.retry(countdown=3600)


@app.task(bind=True)
def replaces(self, workflow):
    return self.replace(app.signature(workflow))


@app.task(durable=True)
def undoes(workflow, timeout=None, is_interruptible=False, has_block=False):
    """Reacts to an error of its call with a step in the handler, or by giving up."""
    step = durable.Step("parts", interruptible=is_interruptible)
    try:
        with durable.undo("parts", note.s("undone")) if has_block else nullcontext():
            durable.call(step, app.signature(workflow), timeout=timeout)
    except Exception as error:
        if has_block:
            durable.cancel(error)
        durable.step("undo", note.run, "undone")
        raise
