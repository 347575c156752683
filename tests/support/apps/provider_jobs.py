"""Tasks in two pools that share named limits. The addresses come from the environment."""

import asyncio
import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit

app = Celeriac("provider_jobs")

provider = Limit("provider", rate="200/s", max_concurrency=2)
per_customer = Limit("per customer", rate="1/h", by="customer")


def note(sign):
    with Path("runs").open("a") as file:
        file.write(f"{sign} {os.getppid()}\n")


@app.task(limits=[provider])
def summarize(until_file):
    note("+")
    while not Path(until_file).exists():
        time.sleep(0.01)
    note("-")


@app.task(limits=[per_customer])
def invoice(customer):
    note("+")


@app.task(limits=[provider, per_customer])
async def translate(customer):
    note("+")
    await asyncio.sleep(0.01)
    note("-")
    return customer
