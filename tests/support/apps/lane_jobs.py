"""Tasks with lanes. The addresses come from the environment."""

import asyncio
import os
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("lane_jobs")
app.conf.task_default_priority = os.environ.get("LANE_PRIORITY")


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def wait_for(gate):
    while not Path(gate).exists():
        time.sleep(0.01)


@app.task(ordered_by="account")
def post(account, n, gate="."):
    note(account, f"+{n}")
    wait_for(gate)
    note(account, f"-{n}")


async def post_later(account, n):
    note(account, f"+{n}")
    await asyncio.sleep(0.002)
    note(account, f"-{n}")


async def greet(tenant):
    return tenant


if os.environ["LANE_POOLS"] == "two pools":
    post_later = app.task(ordered_by="account")(post_later)
    greet = app.task(greet)
else:
    post_later = post


@app.task(ordered_by="account", autoretry_for=(OSError,), retry_backoff=1, retry_backoff_max=1, max_retries=None)
def flaky(account, gate):
    note(account, "tried")
    note(account, Path(gate).read_text())


@app.task(ordered_by="account", time_limit=0.5)
def slow(account):
    note(account, "+slow")
    try:
        wait_for("never")
    finally:
        note(account, "-slow")


@app.task
def plain():
    pass


@app.task(fair_by="tenant")
def export(tenant, gate="."):
    note("export", tenant)
    wait_for(gate)


@app.task
def record(text):
    note("record", text)


@app.task(max_concurrency=1, limit_by="tenant")
def sync(tenant, gate):
    note("sync", tenant)
    wait_for(gate)


def work(text):
    note("work", text)
    time.sleep(0.02)


plain_work = app.task(name="plain_work")(work)
locked_work = app.task(name="locked_work", max_concurrency=1, limit_by="text")(work)


@app.task(rate_limit="20/s")
def mail(tenant):
    note("mail", tenant)
