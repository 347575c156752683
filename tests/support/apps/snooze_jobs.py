"""Tasks that snooze, and tasks under a burst. The addresses come from the environment."""

import time
from pathlib import Path

from celeriac import Celeriac, Limit

app = Celeriac("snooze_jobs")
app.conf.update(
    accept_content=["json", "encrypted"],
    encryption_keys=["cGFpcnMtb2YtZmVhdHVyZXMtdGVzdC1rZXktMDAwMDA="],
    task_blob_store=str(Path(__file__).with_name("blobs")),
    task_blob_bytes_min=10_000,
    task_queue_max_priority=5,
    worker_task_history=True,
)

IS_RABBITMQ = app.conf.broker_url.startswith("amqp")
"""A worker refuses to start there with an ordered task."""

daily = Limit("daily", rate="24/d", burst=30)


def note(name, text):
    with Path(__file__).with_name(name).open("a") as file:
        file.write(f"{text}\n")


@app.task(bind=True, max_retries=0)
def sync(self, page, payload=""):
    note("pages", page)
    self.progress(page, 4)
    while page == 2 and not Path("open").exists():
        time.sleep(0.01)
    if page == 4:
        return len(payload), self.request.delivery_info["priority"]
    return self.snooze(page % 2 / 10, kwargs={"page": page + 1, "payload": payload + "x" * 6000})


@app.task
def finish(value):
    note("finished", value)
    return value


@app.task(bind=True, ordered_by=None if IS_RABBITMQ else "account")
def post(self, account, name, moves_to=None, snoozes=0):
    note("posts", f"{account} {name}")
    if snoozes:
        return self.snooze(0.2, kwargs={"account": moves_to or account, "snoozes": snoozes - 1})
    return name


@app.task(limits=[daily], ignore_result=True)
def look_up():
    note("requests", "task")


@app.task
async def look_up_several(count):
    for _ in range(count):
        await daily.aacquire()
        note("requests", "aacquire")
