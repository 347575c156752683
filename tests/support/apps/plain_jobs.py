"""Short tasks with every kind of outcome, which note the signals and hooks that they meet."""

import json
import os
from pathlib import Path

from celeriac import Celeriac, Task, signals
from celeriac._core.engine import plain
from celeriac.exceptions import Ignore, Reject

app = Celeriac("plain_jobs")

if os.environ["PLAIN_JOBS"] == "off":
    plain.is_plain_task = lambda task: False


def note(task_id, *values):
    with Path("notes").open("a") as file:
        file.write(json.dumps([task_id, *values], default=repr) + "\n")


def act(self, how, value=None):
    request = self.request
    seen = [request.args, request.kwargs, request.headers, request.group, request.root_id, request.timelimit]
    note(request.id, "ran", request.retries, request.ignore_result, *seen)
    if how == "raise":
        raise KeyError(value)
    if how == "retry" and not request.retries:
        raise self.retry(countdown=0)
    if how == "ignore":
        raise Ignore
    if how == "reject":
        raise Reject("no", requeue=False)
    return ... if how == "unencodable" else value


class Hooked(Task):
    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        note(task_id, "after_return", status)


app.task(name="plain_jobs.stored", bind=True)(act)
app.task(name="plain_jobs.ignored", bind=True, ignore_result=True)(act)
app.task(name="plain_jobs.hooked", bind=True, base=Hooked)(act)


@app.task(bind=True)
async def awaited(self, how, value=None):
    return act(self, how, value)


def on_signal(signal, sender, **fields):
    note(fields.get("task_id") or sender.request.id, signal.name)


if os.environ["RECEIVERS"]:
    for name in ("prerun", "success", "failure", "retry", "postrun"):
        getattr(signals, f"task_{name}").connect(on_signal)
