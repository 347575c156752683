"""An app with work of every kind, in the two releases that the variable RELEASE selects."""

import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit, chord, durable

app = Celeriac("moving_shop", worker_lease_s=3 * float(os.environ.get("CELERIAC_TEST_SCALE", "1")))
IS_NEW = os.environ.get("RELEASE") == "new"


def effect(name):
    with Path("effects").open("a") as file:
        file.write(f"{name}\n")
    return name


note = app.task(name="moving_shop.note")(effect)


@app.task(unique_for=86400)
def unique(name):
    effect(name)


@app.task(ordered_by="account")
def book(account, name):
    effect(name)


@app.task(fair_by="tenant")
def export(tenant):
    effect(f"export {tenant}")


@app.task(limits=[Limit("provider", rate="10/m")])
def limited():
    effect("limited")


@app.task
def repaired():
    assert IS_NEW
    return effect("repaired")


@app.task
def interrupted():
    Path("running").touch()
    while not IS_NEW:
        time.sleep(0.05)
    effect("interrupted")


@app.task
def join(names):
    return effect("+".join(names))


@app.task(durable=True)
def order():
    durable.step("charge", effect, "charge")
    approver = durable.wait_for("approval", str)
    if IS_NEW:
        durable.step("invoice", effect, "invoice")
    address = durable.wait_for("address", str)
    durable.wait_for("pickup", str)
    return durable.step("ship", effect, f"ship {approver} {address}")


if IS_NEW:

    @app.task
    def added():
        effect("added")


@app.task
def send_repeatable():
    order.apply_async(task_id="order")
    return unique.apply_async(["unique"], queue="held").id


@app.task
def send_the_rest():
    chord([note.s("left"), note.s("right").set(queue="held")], join.s()).delay()
    chord([note.s("intact"), repaired.s().set(task_id="repaired")], join.s()).delay()
    export.delay("acme")
    limited.apply_async(queue="held")
    for number in range(3):
        book.apply_async(["ann", f"booking {number}"], queue="held")
