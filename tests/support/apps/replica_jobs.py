"""The app for the tests of Redis with replicas. Its tasks wait for files, so that a test decides when they write."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit, durable, emit

app = Celeriac("replica_jobs")
app.conf.update(json.loads(os.environ.get("REPLICA_SETTINGS", "{}")))

_BOUND_S = 120.0


def note(name: str, text: object = "") -> None:
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def await_release(name: str) -> None:
    note("begun", name)
    deadline = time.monotonic() + _BOUND_S
    while not Path(f"{name}.go").exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    note("ended", name)


@app.task
def part(name: str) -> str:
    await_release(name)
    return name


@app.task
def total(names: list[str]) -> list[str]:
    note("total")
    return names


@app.task(durable=True)
def fulfil(name: str) -> None:
    durable.step("charge", await_release, name)
    durable.wait_for("packed")
    durable.step("ship", note, "shipped", name)


@app.task(limits=[Limit("one at a time", max_concurrency=1)])
def exclusive(name: str) -> None:
    await_release(name)


@app.task(unique_for=600)
def once(name: str) -> None:
    await_release(name)


provider = Limit("provider", rate="100/s")


@app.task(limits=[provider])
def answer(name: str) -> None:
    await_release(name)
    for number in range(3):
        emit(number)
        time.sleep(0.3)  # each value gets a write of its own
    provider.cooldown(3600)
    note("answered")
