"""Tasks for the tests of repeated starts. Each run appends ``name attempt retries`` to the file ``runs``."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import Reject

app = Celeriac("repeat_jobs", broker=os.environ["REPEAT_BROKER"], backend=os.environ["REPEAT_BACKEND"])
app.conf.update(
    task_default_queue_type=os.environ["REPEAT_QUEUE_TYPE"],
    # The tests end leases by hand. On RabbitMQ this only says how often a worker checks what it still holds.
    worker_lease_s=1 if os.environ["REPEAT_BROKER"].startswith("amqp") else 600,
)


def started(task, name):
    assert task.request.delivery_info["redelivered"] == (task.request.attempt > 1)
    with Path("runs").open("a") as file:
        file.write(f"{name} {task.request.attempt} {task.request.retries}\n")
    # No run ends before this many have started.
    while Path("runs").read_text().count("\n") < int(os.environ.get("REPEAT_TOGETHER", "0")):
        time.sleep(0.01)


def hold_first_run(task, name):
    """Block in the first run until the file `name`.end exists."""
    started(task, name)
    while task.request.attempt == 1 and not Path(f"{name}.end").exists():
        time.sleep(0.01)
    return task.request.attempt


hold = app.task(bind=True, name="hold")(hold_first_run)
hold_once = app.task(bind=True, name="hold_once", acks_late=False)(hold_first_run)


@app.task(bind=True, name="step")
def step(self, name):
    started(self, name)
    return self.request.attempt


@app.task(bind=True, name="limited", rate_limit="10/s")
def limited(self, name):
    started(self, name)
    return self.request.delivery_info["redelivered"]


@app.task(bind=True, name="die")
def die(self, name, times=1):
    started(self, name)
    if self.request.attempt <= times:
        os.kill(os.getpid(), signal.SIGKILL)
    return self.request.attempt


@app.task(bind=True, name="die_once", acks_late=False)
def die_once(self, name):
    started(self, name)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(bind=True, name="die_then_retry")
def die_then_retry(self, name):
    started(self, name)
    if not self.request.retries:
        if self.request.attempt == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        raise self.retry(countdown=0)


@app.task(bind=True, name="requeue")
def requeue(self, name):
    started(self, name)
    if self.request.attempt == 1:
        raise Reject("later", requeue=True)
    return self.request.attempt


@app.task(bind=True, name="stubborn", time_limit=0.1)
def stubborn(self, name):
    """Ignore the time limit, so that the process must be killed."""
    started(self, name)
    while True:
        try:
            while True:
                time.sleep(0.01)
        except BaseException:
            continue


@app.task(bind=True, name="retry")
def retry(self, name):
    started(self, name)
    if not self.request.retries:
        raise self.retry(countdown=0)


@app.task(bind=True, name="fail")
def fail(self, name):
    started(self, name)
    raise ValueError(name)


if os.environ.get("REPEAT_COROUTINE"):  # the worker then has two pools

    @app.task(name="coroutine")
    async def coroutine():
        return "found"


@app.task(bind=True, name="take_one", autoretry_for=(OSError,), default_retry_delay=0)
def take_one(self, how, items):
    if self.request.retries:
        return items
    if how != "keep":
        items.pop()
    if how == "pass on":
        raise self.retry(args=(how, items))
    raise OSError(how)


@app.task(bind=True, name="take_one_async")
async def take_one_async(self, *, order):
    if self.request.retries:
        return order
    order["items"].pop()
    raise self.retry(countdown=0)
