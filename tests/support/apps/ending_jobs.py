"""Tasks that end in a chosen way and note every hook and signal. Runs on Celeriac and, unchanged, on Celery."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from importlib import import_module
from pathlib import Path

PACKAGE = os.environ["ENDINGS_PACKAGE"]
package, signals, exceptions = (import_module(PACKAGE + name) for name in ("", ".signals", ".exceptions"))
app = package.Celery("ending_jobs")

STEP_S = 0.01
IMPORTED_AT = time.time_ns()
"""Identifies a process together with its id, which a worker that executes itself again keeps."""
variable = ContextVar("variable", default=None)
local = threading.local()


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def note_error(task_id, text):
    note(task_id, text if sys.exc_info()[1] else f"{text}:no-exc_info")


class Noted(package.Task):
    def before_start(self, task_id, *_):
        note(task_id, "before_start")

    def on_success(self, _value, task_id, *_):
        note(task_id, "on_success")

    def on_failure(self, _error, task_id, *_):
        note_error(task_id, "on_failure")

    def on_retry(self, _error, task_id, *_):
        note_error(task_id, "on_retry")

    def after_return(self, _state, _value, task_id, *_):
        note(task_id, "after_return")


def note_signal(signal, sender, task_id=None, request=None, state=None, **named):
    if not isinstance(sender, Noted):
        return
    task_id = task_id or (request or sender.request).id
    if signal is signals.task_revoked:  # sent by another process, so it has no place in the order
        note(f"{task_id}.revoked", " ".join(reason for reason in ("terminated", "expired") if named[reason]))
    elif signal in (signals.task_failure, signals.task_retry):
        note_error(task_id, signal.name)
    else:
        note(task_id, f"task_postrun:{state}" if signal is signals.task_postrun else signal.name)


for each in ("prerun", "success", "failure", "retry", "postrun", "revoked", "internal_error"):
    getattr(signals, f"task_{each}").connect(note_signal)


@contextmanager
def body(task, how, key):
    """End the first run with this key as `how` says. Yield the state that the run saw, and a predicate for waiting."""
    request, process = task.request, f"{os.getpid()} {IMPORTED_AT}"
    state = {
        "process": process,
        "request": [package.current_task.request.id, request.retries, bool(request.delivery_info["redelivered"])],
        "is_handling_error": sys.exc_info()[1] is not None,
        "variable": variable.get(),
        "local": getattr(local, "value", None),
    }
    variable.set(request.id)
    local.value = request.id
    how = "return" if Path(f"{key}.process").exists() else how
    try:
        note(request.id, "body")
        note(f"{key}.process", process)
        if how == "sys.exit":
            sys.exit(1)
        if how == "retry":
            raise task.retry(countdown=0)
        if how == "replace":
            raise task.replace(step.si())
        if how in ("reject", "requeue"):
            raise exceptions.Reject("no", requeue=how == "requeue")
        if how in ("raise", "ignore"):
            raise KeyError("k") if how == "raise" else exceptions.Ignore()
        yield state, lambda: how != "return" and not Path(f"{key}.go").exists()
    finally:
        note(request.id, "finally")


def function(self, how, key):
    with body(self, how, key) as (state, waits):
        while waits():
            with suppress(BaseException if "resisted" in how else ()):
                while waits():
                    time.sleep(STEP_S)
        return state


async def coroutine(self, how, key):
    with body(self, how, key) as (state, waits):
        while waits():
            with suppress(BaseException if "resisted" in how else ()):
                while waits():  # noqa: ASYNC110 - it waits for a file
                    await asyncio.sleep(STEP_S)
        return state


# Each task has one permit, so the next call runs only if the previous one has given it back. Celery ignores the option.
for name, run in {"def": function, "async": coroutine}.items():
    for prefix, unique_for in {"": None, "unique ": 600}.items():
        options = {"base": Noted, "bind": True, "max_concurrency": 1, "unique_for": unique_for}
        app.task(run, name=f"{prefix}{name}", **options)
        app.task(run, name=f"{prefix}{name}, early", acks_late=False, **options)
    app.task(run, name=f"{name}, neighbour", bind=True)


@app.task(name="step")
def step(*_):
    return "step"


@app.task(name="errback")
def errback(_request, _error, _traceback, key):
    note(f"{key}.errback", "errback")
