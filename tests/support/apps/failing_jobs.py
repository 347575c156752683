"""Tasks that fail in every way until the file ``fixed`` exists. The tests find the raising lines by their comments."""

import asyncio
import json
import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import Reject

app = Celeriac("failing_jobs")
app.conf.update(json.loads(os.environ.get("FAILING_SETTINGS", "{}")))


def look_up():
    return {}["tenant"]  # raise


def spin():
    while True: time.sleep(0.01)  # soft  # fmt: skip  # noqa: E701 - one line, wherever it is interrupted


def fail(task, how):
    if Path("fixed").exists():
        return how
    if how in {"raise", "throws"}:
        look_up()
    elif how == "library":
        json.loads("{")  # library
    elif how == "retries":
        task.retry(countdown=0, max_retries=1)  # retries
    elif how == "reject":
        raise Reject("no")  # reject
    elif how == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif how in {"soft", "hard"}:
        spin()
    return object()


async def fail_async(task, how):
    if how in {"soft", "hard"}:
        await asyncio.Event().wait()  # soft async
    return fail(task, how)


OPTIONS = {
    "late": {},
    "early": {"acks_late": False},
    "unacked": {"acks_on_failure": False},
    "unkept": {"keep_failures": False},
    "expecting": {"throws": (KeyError,)},
}
for name, options in OPTIONS.items():
    app.task(name=name, bind=True, **options)(fail)
    app.task(name=f"{name}_async", bind=True, **options)(fail_async)


@app.task(name="refund")
def refund(task_id):
    return task_id
