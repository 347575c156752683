"""Tasks that need nothing of a particular operating system. Broker and result store come from the environment."""

import asyncio
import ctypes
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from celeriac import Celeriac, bootsteps
from celeriac.exceptions import SoftTimeLimitExceeded
from celeriac.signals import worker_init

app = Celeriac("portable_jobs")


def note(name, *words):
    with Path(name).open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")


class NoteNode(bootsteps.StartStopStep):
    def start(self, worker):
        note("nodes", os.getpid(), os.getppid())


app.steps["worker"].add(NoteNode)


@app.task
def echo(value):
    return value


@app.task
def setting(name):
    return app.conf[name]


@app.task
def run_once(name):
    note(name, os.getpid())


def _begin(name, starts_program):
    program = "import time; time.sleep(600)"
    pids = [subprocess.Popen([sys.executable, "-c", program]).pid] if starts_program else []
    print(f"{name} has begun")
    note(name, os.getpid(), *pids)


@app.task
def wait(name, starts_program=False, step_s=0.02):
    """Wait for the file NAME.go."""
    try:
        _begin(name, starts_program)
        while not Path(f"{name}.go").exists():
            time.sleep(step_s)
    except SoftTimeLimitExceeded:
        return "soft limit"
    finally:
        note(f"{name}.finally")
    return "done"


@app.task
async def wait_async(name, starts_program=False, step_s=0.02):
    try:
        _begin(name, starts_program)
        while not Path(f"{name}.go").exists():  # noqa: ASYNC240 - it waits for another process
            time.sleep(step_s)  # noqa: ASYNC251 - a limit must reach a coroutine that blocks its loop
            await asyncio.sleep(0)
    except SoftTimeLimitExceeded:
        return "soft limit"
    finally:
        note(f"{name}.finally")
    return "done"


@app.task(on_failure=lambda *_: note("failures", os.getpid()))
def hold_gil():
    if sys.platform == "win32":
        ctypes.PyDLL("kernel32").Sleep(600_000)
    else:
        while True:
            ctypes.PyDLL(None).sleep(600)


@app.task
def exit_process():
    os._exit(3)


def _press_keys():
    """Send Ctrl-C or Ctrl-Break to all processes of the console, once there is a file of that name."""
    while not (events := [event for event, key in enumerate(("Ctrl-C", "Ctrl-Break")) if Path(key).exists()]):
        time.sleep(0.2)
    if events[0] and hasattr(ctypes.windll.ntdll, "wine_get_version"):
        ctypes.windll.kernelbase.CtrlRoutine(events[0])  # Wine sends no Ctrl-Break; this is what would receive it
    else:
        ctypes.windll.kernel32.GenerateConsoleCtrlEvent(events[0], 0)


@worker_init.connect
def watch_keys(**_):
    if sys.platform == "win32":
        threading.Thread(target=_press_keys, daemon=True).start()
