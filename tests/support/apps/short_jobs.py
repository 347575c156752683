"""One short task, of which single calls do something else."""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import time
import uuid
from functools import cache
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("short_jobs")
app.conf.worker_task_history = False  # it needs a summary of each run, which is sent at once


@cache
def process_name() -> str:
    """Return a name for this child. Unlike a process id, it is never used again."""
    return uuid.uuid4().hex


@app.task(ignore_result=True)
def step(number: int, action: str = "") -> int:
    with Path("runs").open("a") as runs:
        runs.write(f"{number} {process_name()}\n")
    if action and not Path("acted").exists():
        act(number, action)
    return number


def act(number: int, action: str) -> None:
    Path("acted").touch()
    if action == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "exit":
        os._exit(1)
    elif action == "segfault":
        ctypes.string_at(0)
    elif action == "get":
        assert app.AsyncResult(f"step-{number - 1}").get(disable_sync_subtasks=False) == number - 1
    elif action == "poll":
        while not app.AsyncResult(f"step-{number - 1}").ready():
            time.sleep(0.01)
    elif action == "fork":
        if pid := os.fork():
            os.waitpid(pid, 0)
    elif action == "hold_gil":
        with Path("lock").open() as lock:
            ctypes.PyDLL(None).flock(lock.fileno(), fcntl.LOCK_EX)
    else:
        while not Path("step.go").exists():
            time.sleep(0.01)
