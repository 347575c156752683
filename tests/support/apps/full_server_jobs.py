"""A task for each feature that writes to the store while it runs."""

import time
from pathlib import Path

from celeriac import Celeriac, durable, emit, group

app = Celeriac("full_server_jobs", set_as_current=False, worker_task_history=True)


@app.task
def note(text):
    with Path("notes").open("a") as file:
        file.write(f"{text}\n")
    return text


@app.task
def fail(text):
    note(text)
    raise ValueError(text)


@app.task(bind=True)
def retried(self):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    note("retried")


@app.task
def total(parts):
    note(f"chord of {len(parts)}")


@app.task(bind=True, unique_for=600, unique_until="finished")
def replaced(self):
    return self.replace(group(note.s("replacement") for _ in range(2)) | total.s())


@app.task(durable=True)
def sleeper():
    durable.sleep("pause", 0.5)
    durable.step("end", note, "slept")


@app.task(durable=True)
def listener():
    first = durable.wait_for("sent", timeout=600)
    try:
        durable.wait_for("never sent", timeout=0.5)
    except durable.WaitTimeout:
        durable.step("end", note, first)


@app.task(durable=True)
def caller():
    durable.call("one", note.s("called"))
    durable.call("many", group(note.s("called") for _ in range(2)))
    durable.step("end", note, "has called")


@app.task(durable=True)
def undone():
    with durable.undo("book", note.si("undone")):
        durable.sleep("pause", 0.1)
        durable.cancel("no seats")


@app.task(durable=True)
def debtor():
    with durable.undo("book", note.si("never undone")):
        raise ValueError("no seats")


@app.task(bind=True)
def reporter(self):
    emit("value")
    self.progress(1, 2)
    self.update_state(state="HALFWAY")
    note("reported")


@app.task(durable=True)
def durable_reporter():
    durable.step("emit", emit, "value")
    durable.sleep("pause", 0.1)
    durable.step("end", note, "reported durably")


@app.batch_task(size=2, wait=0.1)
def batch(items):
    return [note(item) for item in items]


@app.task(bind=True, track_started=True)
def tracked(self):
    give_up_at = time.monotonic() + 20
    while (state := self.AsyncResult(self.request.id).state) == "PENDING" and time.monotonic() < give_up_at:
        time.sleep(0.01)
    note(state)


OPTIONS = {
    "exclusive": {"max_concurrency": 1},
    "keyed": {"max_concurrency": 1, "limit_by": "text"},
    "paced": {"rate_limit": "20/s", "rate_scope": "global"},
    "fair": {"fair_by": "text"},
    "ordered": {"ordered_by": "text"},
    "unique": {"unique_for": 600, "unique_until": "finished"},
    "debounced": {"debounce": 0.1},
    "once": {"acks_late": False},
}
for name, options in OPTIONS.items():
    app.task(name=f"full_server_jobs.{name}", shared=False, **options)(lambda text: note(text))  # noqa: PLW0108
