"""Orders whose undos run until the file `gate.go` exists. Each task notes its start in the file `runs`."""

import time
from pathlib import Path

from celeriac import Celeriac, durable

app = Celeriac("undo_jobs", task_blob_bytes_min=100_000, task_blob_store=str(Path("blobs").resolve()))


@app.task
def hold(name, _padding=""):
    with Path("runs").open("a") as runs:
        runs.write(f"{name}\n")
    while not Path("gate.go").exists():
        time.sleep(0.02)
    with Path("ends").open("a") as ends:
        ends.write(f"{name}\n")


@app.task(durable=True)
def hold_in_step(name):
    durable.step("hold", hold.run, name)


@app.task(durable=True)
def hold_in_call(name):
    durable.call("hold", hold.si(name))


@app.task(durable=True)
def order(undo, *args):
    with durable.undo("charge", app.signature(f"undo_jobs.{undo}", args, immutable=True)):
        durable.step("charge", Path(f"charged-{args[0]}").touch)
        durable.wait_for("approval")
