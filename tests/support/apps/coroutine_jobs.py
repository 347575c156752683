"""An app whose tasks are all coroutines."""

import asyncio
import os
import signal
from pathlib import Path

from celeriac import Celeriac, durable
from celeriac.signals import worker_process_init

if os.environ.get("WITH_SHIM"):
    from celery import Celery as Celeriac

app = Celeriac("coroutine_jobs")
initialized = []


@worker_process_init.connect
def note_start(**_):
    initialized.append(os.getpid())


@app.task
async def echo(value):
    assert initialized == [os.getpid()]
    return value


@app.task(durable=True)
async def call_echo(value):
    await durable.asleep("pause", 0.01)
    return await durable.acall("echo", echo.s(value))


@app.task
async def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
async def note_failure(*_):
    await asyncio.to_thread(Path("failed").touch)


@app.task(name="celeriac.plain")
def plain():
    """Stands for a built-in task that runs in the default pool."""
    return initialized == [os.getpid()]
