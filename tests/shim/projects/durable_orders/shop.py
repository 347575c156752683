"""A project with Celery's defaults, which keep no failures and acknowledge early, and one durable task."""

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


if __name__ == "__main__":
    result = order.delay()
    result.notify("go", 21)
    print(repr(result.get(60, propagate=False)))
    print(app.operations.failures.retry(result.id).count)
    ends_at = time.monotonic() + 60
    while not app.AsyncResult(result.id).successful() and time.monotonic() < ends_at:
        time.sleep(0.02)
    print(app.AsyncResult(result.id).result, *Path("steps").read_text().split())
