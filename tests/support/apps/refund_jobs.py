"""The example of the manual's home page, with a payment and an email that take a moment. Its first email kills the process."""

import os
import signal
import time
from pathlib import Path

from celeriac import Celeriac, durable

app = Celeriac("shop", set_as_current=False)

# A worker whose clocks are behind leaves a job that has begun days ago.
if offset_s := float(os.environ.get("CLOCK_OFFSET_S", "0")):
    real_time = time.time
    time.time = lambda: real_time() + offset_s
    app._celeriac.times.wall = time.time


def pay_back(order):
    time.sleep(1.2)
    return f"refund-{order}"


def email(order):
    time.sleep(0.7)
    if not Path("emailed").exists():
        Path("emailed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="shop.refund", durable=True, fair_by="tenant")
def refund(tenant: str, order: int):
    if durable.wait_for("approved", bool):
        durable.step("pay", pay_back, order)
        durable.step("tell", email, order)
