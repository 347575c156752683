"""Tasks that act on the process that runs them. Broker and result store come from the environment."""

import asyncio
import builtins
import contextvars
import ctypes
import os
import sys
import threading
from pathlib import Path

from celeriac import Celeriac, Task, current_task

app = Celeriac("process_jobs")


def note(name, text="run"):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


@app.task
def add(x, y):
    return x + y


@app.task
async def add_async(x, y):
    await asyncio.sleep(0)
    return x + y
