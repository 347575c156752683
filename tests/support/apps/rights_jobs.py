"""An app that uses each right which `celeriac schema` lists."""

import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import Reject

app = Celeriac("rights_jobs")
app.conf.broker_transport_options = {"amqp_relay_s": 5}


@app.task
def total(values):
    return sum(values)


@app.task(bind=True)
def retried(self):
    if not self.request.retries:
        raise self.retry(countdown=2)
    return "retried"


@app.task
def charge():
    with Path("charged").open("a") as file:
        file.write("charged\n")
    return 1


@app.task
def double(value):
    return 2 * value


@app.task
def broken():
    if not Path("repair.go").exists():
        raise ValueError("not repaired")
    return "repaired"


@app.task
def rejected():
    raise Reject("as requested", requeue=False)


@app.task
def slow():
    while not Path("slow.go").exists():
        time.sleep(0.05)
    return "slow"
