"""Tasks with nested arguments, in an app whose worker shows nothing unless its command line or variables ask for it."""

import os
import time
from pathlib import Path

from celeriac import Celeriac, signals

app = Celeriac("nested_jobs", worker_task_history=False, result_extended=True)


@app.task(bind=True)
def texts(self, order, **options):
    order["added"] = True
    return [self.request.argsrepr, self.request.kwargsrepr]


@app.task
def accept(order, **options): ...


@app.task
def refuse(order, password):
    raise ConnectionError


@app.task
def hold(order, password=None):
    Path("holding").write_text("1\n")
    while not Path("hold.go").exists():
        time.sleep(0.02)


if os.environ.get("OBSERVED"):
    app.conf.worker_task_history = True

    @signals.task_received.connect
    def note(request, **_):
        with Path("received").open("a") as file:
            file.write(f"{request!r}\n")
