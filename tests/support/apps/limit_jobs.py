"""Tasks with limits. The addresses come from the environment."""

import asyncio
import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit

app = Celeriac("limit_jobs")


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


@app.task
def free():
    return "free"


@app.task(rate_limit="1/h")
def hourly(n):
    note("hourly", n)


@app.task(rate_limit="1/h", rate_scope="global", limit_by="user")
async def per_user(user):
    await asyncio.sleep(0)
    note("per_user", user)


@app.task(rate_limit="50/s", rate_scope="global", ignore_result=True)
def paced():
    note("paced", time.time())


@app.task(rate_limit="20/s", ignore_result=True)
def local():
    note("local", time.time())


@app.task(max_concurrency=2)
def gated(gate):
    note("gated", f"+ {os.getppid()}")
    while not Path(gate).exists():
        time.sleep(0.01)
    note("gated", "-")


@app.task(max_concurrency=1, limit_by="user", ignore_result=True)
async def one_each(user, is_long=False):
    note("one_each", user)
    if is_long:
        await asyncio.sleep(3600)


@app.task(limits=[Limit("provider", rate="4/s"), Limit("lock", max_concurrency=1, by="account")], ignore_result=True)
def sync(account, name):
    note("sync", name)


@app.task(unique_for=3600)
def unique(n):
    note("unique", n)
    return n


@app.task(max_concurrency=12, ignore_result=True)
def roomy(name, gate=None):
    note("roomy", f"+ {name}")
    while gate and not Path(gate).exists():
        time.sleep(0.01)
    note("roomy", f"- {name}")
