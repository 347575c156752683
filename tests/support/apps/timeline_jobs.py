"""The jobs of the tests of timelines. They fail until a file is created in the working directory."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac, durable, group

PASSWORD = "secret-password"


def wait_for_file(name):
    while not Path(f"{name}.go").exists():
        time.sleep(0.02)


def parse_row(row):
    return json.loads(row)


def download(upload, duration_s):
    print(f"downloading {upload}")
    time.sleep(duration_s)
    return f"/uploads/{upload}"


def is_first_time(name):
    is_first = not Path(name).exists()
    Path(name).touch()
    return is_first


def reserve():
    if is_first_time("reserved"):
        os.kill(os.getpid(), signal.SIGKILL)


def charge():
    if is_first_time("charged"):
        raise ConnectionError("the provider is down")
    return "receipt"


def make_app(**settings) -> Celeriac:
    app = Celeriac("contacts", set_as_current=False, **settings)

    @app.task(name="contacts.tasks.import_chunk")
    def import_chunk(upload, chunk):
        is_invalid = chunk % 100 == 17 and not Path("repaired.go").exists()
        return parse_row("Bob,no address" if is_invalid else "500")

    @app.task(name="contacts.tasks.import_file", durable=True)
    def import_file(upload, chunk_count=20, *, undo=False, download_s=0.0):
        durable.step("download", download, upload, download_s)
        chunks = group(import_chunk.s(upload, chunk) for chunk in range(chunk_count))
        if not undo:
            return sum(durable.call("chunks", chunks))

        try:
            return sum(durable.call("chunks", chunks))
        except Exception:
            durable.step("undo", str, upload)
            raise

    @app.task(name="contacts.tasks.import_all", durable=True)
    def import_all():
        return durable.call("first file", import_file.s("a.csv"))

    @app.task(name="contacts.tasks.import_or_explain", durable=True)
    def import_or_explain():
        try:
            durable.call("one chunk", import_chunk.s("a.csv", 17))
        except ValueError as error:
            raise LookupError("ask the customer") from error

    @app.task(name="contacts.tasks.give_up", durable=True)
    def give_up(how):
        durable.step("charge", str, "receipt")
        if how == "timeout":
            durable.wait_for("approved", timeout=0.01)
        elif how == "nested":
            durable.call("file", import_file.s("a.csv", undo=True))
        elif how == "returned":
            (error,) = durable.call("chunks", group(import_chunk.s("a.csv", 17)), propagate=False)
            durable.step("refund", str, "receipt")
            raise error

        try:
            if how == "wrapped":
                durable.step("ship", parse_row, "no address")
            durable.wait_for("approved", timeout=0.01)
        except Exception as error:
            durable.step("refund", str, "receipt")
            if how == "wrapped":
                raise RuntimeError("the order is off") from error
            raise

    @app.task(name="contacts.tasks.log_in")
    def log_in(user, password):
        if user == "bob":
            raise PermissionError("locked")
        return {"access_token": "secret-token"}

    @app.task(name="contacts.tasks.log_in_all", durable=True)
    def log_in_all():
        durable.call("first", log_in.s("ann", PASSWORD))
        durable.call("others", log_in.chunks([("bob", PASSWORD)], 1))

    @app.task(name="contacts.tasks.hold")
    def hold(name):
        wait_for_file(name)

    @app.task(name="contacts.tasks.export", durable=True)
    def export():
        durable.step("prepare", wait_for_file, "prepare")
        durable.call("parts", group(import_chunk.s("b.csv", 1), hold.s("part"), hold.s("never").set(queue="unserved")))

    @app.task(name="contacts.tasks.order", durable=True)
    def order():
        durable.step("reserve", reserve)
        durable.step(durable.Step("charge", autoretry_for=(ConnectionError,), default_retry_delay=0.1), charge)
        return durable.wait_for("approved", bool, timeout=3 * 86400)

    @app.task(name="contacts.tasks.count", durable=True)
    def count(step_count):
        for number in range(step_count):
            durable.step("add", int, number)

    @app.task(name="contacts.tasks.two_calls", durable=True)
    def two_calls():
        durable.step("announce", lambda: import_chunk.delay("announcement", 0).id)
        durable.call("first", group(import_chunk.s("a.csv", 1), import_chunk.s("a.csv", 2)))
        durable.call("second", import_chunk.s("b.csv", 3))

    return app


if "TIMELINE_SETTINGS" in os.environ:
    app = make_app(**json.loads(os.environ["TIMELINE_SETTINGS"]))
