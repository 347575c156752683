"""Durable tasks. The addresses come from the environment, and the steps note their work in files."""

import asyncio
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from pathlib import Path

from celeriac import Celeriac, Limit, current_task, durable, group
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("durable_jobs")
app.conf.update(state_backend=os.environ.get("STATE_BACKEND"), task_keep_failures=False)
if "SIGNING_SETTINGS" in os.environ:
    app.conf.update(json.loads(os.environ["SIGNING_SETTINGS"]))
    app.setup_security()


def note(file, text):
    with Path(file).open("a") as opened:
        opened.write(f"{text}\n")
    return text


def is_first(name):
    try:
        Path(name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def die_once(file):
    note(file, "dies")
    if is_first(f"{file}.died"):
        os.kill(os.getpid(), signal.SIGKILL)


def fail_once(file):
    note(file, "fails")
    if is_first(f"{file}.failed"):
        raise KeyError(file)


def gate(file):
    note(file, "gate")
    while not Path(f"{file}.open").exists():
        time.sleep(0.01)


@app.task(keep_failures=True)
def charge_at(attempt, file):
    note(file, "attempt")
    if Path(file).read_text().count("attempt") < attempt:
        raise ConnectionError
    note(file, "charged")


@app.task(durable=True, autoretry_for=(ConnectionError,), max_retries=1, default_retry_delay=0)
def pays_at(attempt, file):
    durable.call("charge", charge_at.s(attempt, file))
    durable.step("ship", note, file, "shipped")


@app.task
def write(value, file):
    return note(file, value)


@app.task(durable=True)
def order(file):
    durable.step("first", note, file, "first")
    durable.step("dies", die_once, file)
    answer = durable.wait_for("approval", str, timeout=3600)
    durable.sleep("nap", 0.1)
    labels = durable.call("labels", group(write.s("label", file) for _ in range(2)))
    durable.step("fails", fail_once, file)
    return f"{answer} {len(labels)}"


@app.task(durable=True)
async def async_order(file):
    await durable.astep("first", asyncio.to_thread, note, file, "first")
    await durable.astep("dies", asyncio.to_thread, die_once, file)
    answer = await durable.await_for("approval", str, timeout=3600)
    await durable.asleep("nap", 0.1)
    labels = await durable.acall("labels", group(write.s("label", file) for _ in range(2)))
    await durable.astep("fails", asyncio.to_thread, fail_once, file)
    return f"{answer} {len(labels)}"


@app.task(durable=True)
def gated(file):
    durable.step("first", note, file, "first")
    durable.step("gate", gate, file)
    return durable.step("last", note, file, "last")


@app.task(durable=True, bind=True)
def items(self, file):
    def each(last):
        for number in range(last or 0, 4):
            note(file, number)
            while number == 1 and not self.request.is_stopping:
                time.sleep(0.01)
            yield number + 1

    durable.loop("items", each)


@app.task(durable=True, soft_time_limit=0.3, time_limit=60)
def slow(file):
    try:
        durable.step("gate", gate, file)
    except Exception as error:
        durable.sleep("nap", 0.5)
        return type(error).__name__


@app.task(durable=True)
def caller(signature):
    try:
        return durable.call("child", app.signature(signature))
    except Exception as error:
        return type(error).__name__


@app.task(durable=True, max_concurrency=1, fair_by="file")
def limited(file):
    durable.step("first", note, file, "first")
    return durable.wait_for("go")


@app.task(durable=True)
def courier(file):
    """Treats every error of the first courier as a reason to book the second."""
    try:
        durable.step("first", gate, file)
    except Exception:
        durable.step("second", note, file, "second")
    finally:
        durable.step("report", note, file, "report")


@app.task(durable=True)
async def async_courier(file):
    async def wait():
        note(file, "gate")
        await asyncio.Event().wait()

    try:
        await durable.astep("first", wait)
    except Exception:
        await durable.astep("second", asyncio.to_thread, note, file, "second")
    finally:
        await durable.astep("report", asyncio.to_thread, note, file, "report")


@app.task(durable=True)
def refund(file):
    durable.sleep("for the bank", 0.1)
    durable.step("refund", note, file, "refund")


@app.task(durable=True)
def saga(file, work):
    with durable.undo("charge", refund.s(file)):
        durable.step("charge", note, file, "charge")
        if work == "step":
            durable.step("gate", gate, file)
        elif work == "call":
            durable.call("child", saga.s(f"{file}.child", "event"))
        else:
            durable.wait_for("go")
        durable.step("ship", note, file, "ship")


@app.task(durable=True)
def booking(file, depth, awaits_approval=False):
    """Fails in the innermost of `depth` called tasks: once in a step, or by a timeout."""
    with durable.undo("hold", write.s(f"release {depth}", file)):
        durable.step("hold", note, file, f"hold {depth}")
        if depth:
            durable.call("inner", booking.s(file, depth - 1, awaits_approval))
        elif awaits_approval:
            durable.wait_for("approval", timeout=0.01)
        else:
            durable.step("confirm", fail_once, file)


@app.task
def unreliable_refund(file):
    fail_once(file)
    note(file, "refund")


@app.task(durable=True)
def abandons(file, ending):
    """Undoes its seat and then its charge, whose undo fails at first."""
    with suppress(durable.WaitTimeout), durable.undo("charge", unreliable_refund.s(file)):
        durable.step("charge", note, file, "charge")
        with durable.undo("seat", write.s("release", file)):
            durable.step("seat", note, file, "seat")
            if ending in ("reason", "error"):
                durable.cancel("sold out" if ending == "reason" else ValueError("sold out"))
            durable.wait_for("approval", timeout=0 if ending == "timeout" else None)
    return durable.step("mail", note, file, "mail")


@app.task(durable=True)
def hangs_in_block(file):
    with durable.undo("hold", write.s("release", file)):
        durable.step("hold", note, file, "hold")
    with durable.undo("charge", write.s("refund", file)):
        durable.step("charge", note, file, "charge")
        with durable.undo("ship", write.s("recall", file)):
            durable.step("ship", gate, file)


@app.task(durable=True)
async def async_hangs_in_block(file):
    async def wait():
        note(file, "gate")
        await asyncio.Event().wait()

    with durable.undo("hold", write.s("release", file)):
        await durable.astep("hold", asyncio.to_thread, note, file, "hold")
    with durable.undo("charge", write.s("refund", file)):
        await durable.astep("charge", asyncio.to_thread, note, file, "charge")
        with durable.undo("ship", write.s("recall", file)):
            await durable.astep("ship", wait)


def book(item):
    note("trip", f"booking {item}")
    while not Path(f"{item}.open").exists() and not (item == "car" and current_task.request.is_stopping):
        time.sleep(0.01)
    note("trip", f"booked {item}")


@app.task(durable=True)
def trip(items):
    """Books and confirms its items concurrently. A booking ends once ``ITEM.open`` exists, or for a car at a stop."""

    def arrange(item):
        durable.step(f"book {item}", book, item)
        durable.step(f"confirm {item}", note, "trip", f"confirmed {item}")

    with durable.undo("bookings", write.s("undone", "trip")), ThreadPoolExecutor(len(items)) as pool:
        for future in [pool.submit(copy_context().run, arrange, item) for item in items]:
            future.result()


@app.task(durable=True)
async def async_trip(items):
    async def arrange(item):
        await durable.astep(f"book {item}", asyncio.to_thread, book, item)
        await durable.astep(f"confirm {item}", asyncio.to_thread, note, "trip", f"confirmed {item}")

    with durable.undo("bookings", write.s("undone", "trip")):
        await asyncio.gather(*map(arrange, items))


SLOW = durable.Step(
    "gate", soft_time_limit=0.2, autoretry_for=(SoftTimeLimitExceeded,), default_retry_delay=0, max_retries=1
)


@app.task(durable=True)
def slow_step(file):
    try:
        durable.step(SLOW, gate, file)
    except SoftTimeLimitExceeded:
        return "limited"


@app.task(durable=True)
async def async_slow_step(file):
    async def wait():
        note(file, "gate")
        await asyncio.Event().wait()

    try:
        await durable.astep(SLOW, wait)
    except SoftTimeLimitExceeded:
        return "limited"


@app.task(durable=True, bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
def subscription(self, file, first_month=0):
    """Runs for ever. The file `release` stands for a deploy that adds a fee."""
    release = Path("release").read_text()
    with durable.undo("open", write.s("close", file)):
        durable.step("open", fail_once, f"{file}.opened")
        for month in range(first_month, first_month + 3):
            if release == "unguarded" or (release == "guarded" and durable.changed("fee")):
                durable.step("fee", note, file, f"fee {month}")
            durable.step("charge", note, file, f"charge {month}")
            durable.wait_for("renewal")
    return self.replace(subscription.s(file, first_month + 3))


def hold_until_stopped(task, file):
    """End when the worker is stopping or, for the file `outlasts`, only when the next worker repeats the step."""
    note(file, "holds")
    if is_first(f"{file}.held"):
        while file == "outlasts" or not task.request.is_stopping:
            time.sleep(0.01)


def die_twice(file):
    gate(file)
    if is_first(f"{file}.died") or is_first(f"{file}.died again"):
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(bind=True, durable=True, limits=[Limit("account", max_concurrency=1, by="account")])
def deposit(self, account, trouble=None):
    durable.step("read", note, account, "read")
    if trouble == "dies":
        durable.step("trouble", die_twice, trouble)
    elif trouble:
        durable.step("trouble", hold_until_stopped, self, trouble)
    durable.step("write", note, account, "write")
