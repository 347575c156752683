"""The app of the scheduler's tests. Its tasks and receivers note what happens in files."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.beat import Scheduler
from celeriac.signals import after_task_publish, beat_embedded_init, beat_init, celeryd_after_setup

app = Celeriac("beat_jobs", beat_lease_s=float(os.environ.get("LEASE_S", "60")))


def note(file: str, text: object) -> None:
    with Path(file).open("a") as out:
        out.write(f"{text}\n")


@app.task(bind=True, name="tick")
def tick(self, file):
    note(file, f"{self.request.id} {time.time()}")


if "WITH_UNIQUE" in os.environ:  # without a state store, no worker would start with it

    @app.task(bind=True, name="unique_tick", unique_for=600)
    def unique_tick(self, file):
        note(file, self.request.id)


@app.task(bind=True, name="hold")
def hold(self, file):
    note("pids", os.getpid())
    note(file, self.request.id)
    while not Path(f"{file}.go").exists():
        time.sleep(0.02)
    if self.request.retries == 0:
        raise self.retry(countdown=0)


@app.task(bind=True, name="hold_async")
async def hold_async(self, file):
    await asyncio.to_thread(note, file, self.request.id)
    while not await asyncio.to_thread(Path(f"{file}.go").exists):  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@app.task(bind=True, name="bill", ignore_result=True, max_retries=1)
def bill(self, file, delay_s):
    note(file, self.request.due_at.isoformat())
    raise self.retry(countdown=delay_s)


@app.on_after_configure.connect
def declare(sender, **_):
    if "EVERY_S" in os.environ:
        sender.add_periodic_task(float(os.environ["EVERY_S"]), tick.s("ticks"), name="ticks")


@beat_init.connect
@beat_embedded_init.connect
def started(signal, **_):
    note("signals", f"{signal.name} {os.getpid()}")


@after_task_publish.connect
def published(headers, **_):
    if "DIES_AFTER_SENDING" in os.environ:
        note("sent", headers["id"])
        os.kill(os.getpid(), signal.SIGKILL)


class Failing(Scheduler):
    def tick(self):
        raise RuntimeError("no such table")


@celeryd_after_setup.connect
def refuse_to_start(**_):
    if "EXITS_WITH" in os.environ:
        raise SystemExit(os.environ["EXITS_WITH"])
