"""An app that writes every signal and hook to signals.jsonl."""

from __future__ import annotations

import json
import logging
import os
import signal as os_signal
import time
from contextvars import ContextVar
from pathlib import Path

from celeriac import Celeriac, Task, current_task, signals
from celeriac.utils.log import get_task_logger

app = Celeriac("signal_jobs", task_crash_limit=1, task_unknown="fail")
logger = get_task_logger(__name__)
trace: ContextVar[str | None] = ContextVar("trace", default=None)


def note(name, **fields):
    with Path("signals.jsonl").open("a") as file:
        file.write(
            json.dumps({"name": name, "pid": os.getpid(), **fields}, default=lambda it: type(it).__name__) + "\n"
        )


def record(signal, sender, **named):
    request = named.get("request")
    task_id = named.get("task_id") or named.get("id") or getattr(request, "id", None)
    task_id = current_task.request.id if current_task else task_id
    stored = None
    if signal in (signals.task_success, signals.task_postrun, signals.task_failure):
        stored = app.AsyncResult(task_id).state
    note(signal.name, task_id=task_id, sender=getattr(sender, "name", sender), named=named, stored=stored)


for each in [getattr(signals, name) for name in signals.__all__ if name not in {"Signal", "setup_logging"}]:
    each.connect(record)
for each in (app.on_configure, app.on_after_configure, app.on_after_finalize, app.on_after_fork):
    each.connect(record)


@signals.celeryd_init.connect
def configure(conf, **_):
    conf.worker_task_log_format = "TASK %(task_name)s %(message)s"


@signals.celeryd_after_setup.connect
def add_queue(instance, **_):
    instance.app.queue_selection.select_add("added")


@signals.after_setup_task_logger.connect
def add_handler(logger, **_):
    handler = logging.FileHandler("own.log")
    handler.setFormatter(logging.Formatter("%(processName)s %(message)s"))
    logger.addHandler(handler)


@signals.task_prerun.connect
def begin_trace(task, **_):
    trace.set(task.request.get("trace"))


@signals.before_task_publish.connect
def continue_trace(headers, **_):
    if trace.get():
        headers["trace"] = f"{trace.get()}+"


@signals.task_postrun.connect
def end_trace(kwargs, **_):
    trace.set(None)
    if kwargs.get("exits"):
        raise SystemExit(3)


@signals.worker_process_shutdown.connect
def flush_slowly(**_):
    time.sleep(0.2)
    note("flushed")


class Unreadable(list):
    def __iter__(self):
        raise SystemExit(5)


class Hooked(Task):
    def before_start(self, task_id, *_):
        note("before_start", task_id=task_id)

    def on_success(self, _value, task_id, *_):
        note("on_success", task_id=task_id, stored=app.AsyncResult(task_id).state)

    def on_failure(self, _error, task_id, *_):
        note("on_failure", task_id=task_id)

    def on_retry(self, _error, task_id, *_):
        note("on_retry", task_id=task_id)

    def after_return(self, _state, _value, task_id, *_):
        note("after_return", task_id=task_id)


@app.task(base=Hooked, bind=True, name="end")
def end(self, how, exits=False):
    if how == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if how == "replace":
        return self.replace(traced.si())
    if how == "die":
        os.kill(os.getpid(), os_signal.SIGKILL)
    if how == "unprocessable":
        self.request.children = Unreadable([None])
    if how == "hang":
        time.sleep(600)
    if how == "fail":
        raise KeyError("k")
    logger.info("ending")
    return object() if how == "unencodable" else trace.get()


@app.task(name="traced")
def traced(*_):
    return trace.get()


@app.task(name="atraced")
async def atraced():
    return trace.get()
