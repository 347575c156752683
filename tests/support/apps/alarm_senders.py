"""Tasks that send tasks once the file `send.go` exists. Starts go to the file `starts`, and children's runs to `children`."""

import asyncio
import os
import time
from pathlib import Path

from celeriac import Celeriac, group

app = Celeriac("alarm_senders", broker_connection_timeout=float(os.environ["TIMEOUT_S"]), broker_heartbeat=2)
app.conf.worker_shutdown_grace_s = 1


def note(file, name):
    with Path(file).open("a") as lines:
        lines.write(f"{name}\n")


def await_go(name):
    note("starts", name)
    while not Path("send.go").exists():
        time.sleep(0.02)


@app.task(ignore_result=True)
def child(name, _padding=""):
    note("children", name)


def send_batch(name):
    with app.batch():
        for number in range(1100):
            child.apply_async((f"{name}-{number}",), queue="unread")


SENDS = {
    "delay": child.delay,
    "countdown": lambda name: child.apply_async((name,), countdown=2),
    "group": lambda name: group(child.s(f"{name}-1"), child.s(f"{name}-2")).delay(),
    "large": lambda name: child.apply_async((name, "x" * (12 << 20)), argsrepr="large"),
    "batch": send_batch,
}


@app.task
def parent(name, how="delay"):
    await_go(name)
    SENDS[how](name)


@app.task
async def async_parent(name):
    await asyncio.to_thread(await_go, name)
    await child.adelay(name)
