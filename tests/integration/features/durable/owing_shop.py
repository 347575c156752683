"""Orders that fail after their charge, and whose failures are not kept."""

import time
from pathlib import Path

from celeriac import Celeriac, durable

app = Celeriac("owing_shop")


@app.task(name="note")
def note(line):
    with Path("effects").open("a") as file:
        file.write(f"{line}\n")


def ship(name):
    if name == "hanging":
        time.sleep(600)
    raise LookupError("no such address")


@app.task(name="order", durable=True, keep_failures=False)
def order(name):
    with durable.undo("charge", note.s(f"refund {name}")):
        durable.step("charge", str, name)
        for _ in range(10):  # so that the note of the block is in a page
            durable.step("pack", int)
        durable.step("ship", ship, name)
