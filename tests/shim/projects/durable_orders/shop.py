"""A project with Celery's defaults, which keep no failures and acknowledge early, and three durable tasks."""

import time
from pathlib import Path

from celery import Celery

from celeriac import durable

app = Celery("shop")


def work(name):
    with Path("steps").open("a") as file:
        file.write(f"{name}\n")
    if Path("steps").read_text().split() == ["charge", "ship"]:
        raise KeyError(name)


@app.task
def double(number):
    return 2 * number


@app.task(durable=True, name="order")
def order():
    durable.step("charge", work, "charge")
    value = durable.call("double", app.signature("shop.double", [durable.wait_for("go", int)]))
    durable.step("ship", work, "ship")
    return value


@app.task(name="release")
def release():
    work("release")


@app.task(durable=True, name="booking")
def booking():
    with durable.undo("hold", release.s()):
        durable.step("hold", work, "hold")
        durable.wait_for("confirmation")


@app.task(durable=True, name="sold_out")
def sold_out():
    with durable.undo("hold", app.signature("release")):
        durable.step("hold", work, "hold")
        durable.cancel(ValueError("sold out"))


def wait_until(has_happened):
    ends_at = time.monotonic() + 60
    while not has_happened() and time.monotonic() < ends_at:
        time.sleep(0.02)


if __name__ == "__main__":
    result = order.delay()
    result.notify("go", 21)
    print(repr(result.get(60, propagate=False)))
    print(app.operations.failures.retry(result.id).count)
    wait_until(lambda: app.AsyncResult(result.id).successful())
    print(app.AsyncResult(result.id).result, *Path("steps").read_text().split())

    Path("steps").write_text("")
    for _ in range(2):
        result = booking.apply_async(task_id="booking-1")
    wait_until(Path("steps").read_text)
    result.revoke()
    result.get(60, propagate=False)
    print(result.state, *Path("steps").read_text().split())

    Path("steps").write_text("")
    print(repr(sold_out.delay().get(60, propagate=False)), *Path("steps").read_text().split())
