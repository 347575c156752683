"""The app of workers with a gevent or eventlet pool."""

from __future__ import annotations

import asyncio
import os
import selectors
import socket
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path

from asgiref.sync import async_to_sync
from greenlet import greenlet

from celeriac import Celeriac, current_task, signals
from celeriac.exceptions import SoftTimeLimitExceeded

SLEEP_AT_IMPORT = time.sleep.__module__

app = Celeriac("green_jobs")

_BOUND_S = 60.0
_arrived: list[int] = []


def note(name: str, text: object = "") -> None:
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def _compute(seconds: float) -> None:
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at:
        os.sched_yield()


def _on_pool_signal(signal, sender, **kwargs):
    note("signals", f"{signal.name} {type(sender).__name__} {' '.join(sorted(kwargs))}".strip())


for _name in ("started", "apply", "preshutdown", "postshutdown"):
    getattr(signals, f"eventlet_pool_{_name}").connect(_on_pool_signal)


@signals.task_received.connect
def _in_the_node(**_):
    with selectors.PollSelector() as polling, selectors.SelectSelector() as selecting:
        note("node-selectors", f"{type(polling._selector).__module__} {selecting._select.__module__}")
    with ssl.create_default_context(ssl.Purpose.SERVER_AUTH).wrap_socket(
        socket.socket(), server_hostname="localhost"
    ) as sock:
        note("node-socket", " ".join(cls.__module__ for cls in type(sock).__mro__))


@app.task
def patched_by():
    return [SLEEP_AT_IMPORT.partition(".")[0], time.sleep.__module__.partition(".")[0]]


@app.task(bind=True)
def meet(self, count):
    """Wait until `count` tasks run at once."""
    own = self.request.id
    _arrived.append(1)
    while len(_arrived) < count:
        time.sleep(0.05)
    return [threading.get_native_id(), current_task.request.id == own]


async def _hold_loop(name, blocks):
    """Wait for a file. Return whether the loop and its state are still its own, also in a further greenlet."""

    def state():
        return asyncio.get_running_loop(), asyncio.current_task(), sys.get_asyncgen_hooks()

    before = state()
    note(name)
    while not await asyncio.to_thread(Path(f"{name}.go").exists):
        if blocks:
            time.sleep(0.05)  # noqa: ASYNC251 - switches to the hub in the middle of a step
        else:
            await asyncio.sleep(0.05)
    return before == state() == greenlet(state).switch()


@app.task
def run_loop(name, how):
    if how == "async_to_sync":
        return async_to_sync(_hold_loop)(name, blocks=False)
    return asyncio.run(_hold_loop(name, blocks=how == "blocks"))


@app.task
def sleep_on_loop():
    asyncio.run(asyncio.sleep(_BOUND_S))


@app.task
def get_loop():
    asyncio.get_running_loop()


@app.task
def linger(name, how):
    """Wait or compute until interrupted."""
    note(name, os.getpid())
    try:
        (time.sleep if how == "waits" else _compute)(_BOUND_S)
    except SoftTimeLimitExceeded:
        return "soft limit"
    finally:
        note(name, "unwound")
    return "not interrupted"


@app.task
def pid():
    return os.getpid()


@app.task
def hold(name):
    """Wait until the test creates a file."""
    note(name, os.getpid())
    while not Path(f"{name}.go").exists():
        time.sleep(0.02)
    return os.getpid()


@app.task
def block_hub(seconds):
    note("blocked")
    _compute(seconds)


@app.task
def run_program():
    return subprocess.run([sys.executable, "-Sc", "print(6 * 7)"], capture_output=True, text=True, check=True).stdout


@app.task
def ask():
    return pid.delay().get(timeout=_BOUND_S, disable_sync_subtasks=False)


@app.task
async def coroutine():
    await asyncio.sleep(0.01)
    return os.getpid()
