"""Tasks for the tests of bundles. With the variable KILL_POINT, the first process to get there kills itself."""

import json
import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac, durable, group
from celeriac._features.bundles.ledger import Ledger

app = Celeriac("bundle_jobs")
app.conf.update(json.loads(os.environ.get("BUNDLE_SETTINGS", "{}")))


def append(name, value):
    with Path(name).open("a") as file:
        file.write(f"{json.dumps(value)}\n")


@app.task(ignore_result=True)
def send(value=None):
    append("sent", value)


@app.task(bind=True, ignore_result=True)
def send_twice(self):
    append("sent", self.request.retries)
    if not self.request.retries:
        raise self.retry(countdown=0)


@app.task
def fail():
    raise ValueError("no such address")


@app.task(ignore_result=True)
def hold(name):
    append("held", name)
    while not Path(f"{name}.go").exists():
        time.sleep(0.02)


@app.task(acks_late=False)
def hold_at_most_once(name):
    hold(name)


@app.task
def undo_booking():
    hold("undo")
    append("sent", "undone")


@app.task(durable=True)
def book_and_fail():
    with durable.undo("booking", undo_booking.si()):
        durable.step("book", int)
        raise ValueError("no such address")


if os.environ.get("CELERY_BROKER_URL", "").startswith("postgres"):

    @app.task(atomic=True)
    def add_atomically(name, depth):
        append("sent", depth)
        if depth:
            with app.bundle(name):
                add_atomically.apply_async((name, depth - 1), countdown=0.2)


@app.task
def add_two(name):
    with app.bundle(name):
        send.delay_many([("added",)] * 2)


@app.task
def report(counts):
    sent = Path("sent").read_text().splitlines() if Path("sent").exists() else []
    append("reports", {**counts, "sent": len(sent)})


def fill():
    """Send a chain whose second step is a group, which makes three calls in all."""
    with app.bundle("campaign", on_end=report.s()):
        (send.si("first") | group(send.si("left"), send.si("right"))).delay()


def _kill_once():
    try:
        Path("killed").touch(exist_ok=False)
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


def _kill_at(method, *, is_before=False, when=lambda _: True):
    original = getattr(Ledger, method)

    def killing(*args, **kwargs):
        if is_before:
            _kill_once()
        result = original(*args, **kwargs)
        if when(result):
            _kill_once()
        return result

    setattr(Ledger, method, killing)


_POINTS = {
    "after reserving": lambda: _kill_at("reserve"),
    "after publishing": lambda: _kill_at("mark_sent", is_before=True),
    "at a fan-out": lambda: _kill_at("reserve"),
    "after the last count": lambda: _kill_at("has_waiting", when=lambda has_waiting: not has_waiting),
    "after the end of the root": lambda: _kill_at("end"),
}
if point := os.environ.get("KILL_POINT"):
    _POINTS[point]()
