"""Tasks whose calls end without running, one for each path through the worker."""

from __future__ import annotations

import os

from celeriac import Celeriac, durable

app = Celeriac("discarded_jobs", set_as_current=False)
app.conf.update(task_unknown=os.environ.get("TASK_UNKNOWN", "park"), task_unfit_wait_s=1e-6)


def nothing() -> None:
    pass


for name in ("plain", "linked", "periodic", "malformed"):
    app.task(name=name, shared=False)(nothing)
app.task(name="debounced", debounce=60, shared=False)(nothing)
app.task(name="durable", durable=True, shared=False)(nothing)


@app.task(name="coroutine", shared=False)
async def coroutine() -> None:
    pass


@app.task(name="begun", durable=True, shared=False)
def begun() -> None:
    durable.sleep("pause", 3600)
