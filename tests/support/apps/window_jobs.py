"""Functions and coroutines that record their starts in the file `starts`."""

import asyncio
import os
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import Reject

app = Celeriac("window_jobs")
app.conf.worker_prefetch_multiplier = int(os.environ["MULTIPLIER"]) if "MULTIPLIER" in os.environ else None


def note_start(name, request):
    with Path("starts").open("a") as starts:
        starts.write(f"{name} again\n" if request.delivery_info["redelivered"] else f"{name}\n")


@app.task(bind=True)
def function(self, name, duration_s=0.0):
    note_start(name, self.request)
    time.sleep(duration_s)


@app.task(bind=True)
def gated(self, name, rejects=False):
    note_start(name, self.request)
    while not Path(f"{name}.go").exists():
        time.sleep(0.02)
    if rejects:
        raise Reject(requeue=False)


@app.task(bind=True)
async def coroutine(self, name, duration_s=0.0):
    note_start(name, self.request)
    await asyncio.sleep(duration_s)


@app.task
def double(number):
    return 2 * number


@app.task
async def awaits_function(number):
    result = await double.adelay(number)
    return await result.aget(timeout=120)
